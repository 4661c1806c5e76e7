//! Publishes this member's name and client URLs to the cluster.
//!
//! The server accepts clients only afterwards, because a successful proposal proves that a leader and a quorum exist.

use std::sync::Arc;

use etched_apply::error::Error;
use etched_apply::raft_request::RequestKind;
use etched_authentication::NoCredentials;
use etched_proto::MemberId;
use etched_proto::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use etched_settings::Config;
use prost::Message;

use crate::auth::{exposure, root_user};
use crate::lifecycle::Transition;
use crate::state::member::MemberState;

/// The name and the client URLs of this member.
pub fn attributes(config: &Config, member_id: MemberId) -> ClusterMemberAttrSetRequest {
    ClusterMemberAttrSetRequest {
        member_id: member_id.get(),
        member_attributes: Some(Attributes {
            name: config.name.clone(),
            client_urls: config.advertise_client_urls.clone(),
        }),
    }
}

/// Returns whether an unpublished member may serve requests from its local data. It may not while it is still joining,
/// or while the root user has yet to be created.
pub fn may_serve_without_quorum(member: &MemberState) -> bool {
    member.cluster.read().member(member.member_id).is_some()
        && !root_user::is_missing(member)
        && exposure::refusal(member).is_none()
}

/// Proposes this member's attributes, retrying until the proposal succeeds or the server stops. Then creates the root
/// user if it is missing.
pub async fn run(member: Arc<MemberState>) {
    let request = attributes(&member.config, member.member_id).encode_to_vec();
    // Wait until an entry from a leader has been applied. A member that served clients before that would later look as
    // if it had been restored.
    while member.repair.history.lock().last() == (0, 0) {
        tokio::time::sleep(member.config.heartbeat_interval / 4).await;
    }
    loop {
        let published = member
            .proposals
            .submit(NoCredentials, RequestKind::ClusterMemberAttrSet, &request)
            .await;
        match published.and_then(|outcome| outcome.result) {
            Ok(_) => break,
            Err(Error::Stopped) => return,
            Err(error) => tracing::warn!(
                "local-member-id" = %format!("{:x}", member.member_id),
                "publish-timeout" = ?member.config.request_timeout(),
                error = error.status().1,
                "failed to publish local member to cluster through raft"
            ),
        }
    }
    if !root_user::create(&member).await {
        return;
    }
    if let Some(reason) = exposure::refusal(&member) {
        return member.fail(&reason);
    }
    member.lifecycle.advance(Transition::Published);
}

//! `etcdserverpb.Cluster`.

use std::sync::Arc;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_auth_store::Action;
use etched_authentication::Credentials;
use etched_cluster::member::Member;
use etched_cluster::peer_urls;
use etched_member::cluster::member_changes;
use etched_member::repair::running::promote;
use etched_proto::etcdserverpb as pb;
use tonic::Status;

use super::reply::reply;
use crate::state::Api;
use etched_net::grpc::Framed;

pub(super) async fn member_list(
    shared: Arc<Api>,
    request: pb::MemberListRequest,
    _: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    if request.linearizable {
        shared.wait_for_linearizable_read().await?;
        shared.require(&credentials, Action::SignedIn)?;
    }
    let members = shared.cluster().members.values().map(Member::to_proto).collect();
    // The answers of this service have no revision.
    reply(&pb::MemberListResponse { header: Some(shared.header(0)), members })
}

pub(super) async fn member_add(
    shared: Arc<Api>,
    request: pb::MemberAddRequest,
    _: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    let urls = peer_urls::peer_urls(&request.peer_ur_ls).ok_or(Error::MemberBadUrls)?;
    shared.require(&credentials, Action::Admin)?;
    // Without a quorum, this gives its reason at once.
    member_changes::check_add(&shared, request.is_learner)?;
    shared.require_current(&credentials, Action::Admin).await?;
    let (member, members) = member_changes::add(&shared, urls, request.is_learner).await?;
    reply(&pb::MemberAddResponse {
        header: Some(shared.header(0)),
        member: Some(member.to_proto()),
        members: protos(&members),
    })
}

pub(super) async fn member_remove(
    shared: Arc<Api>,
    request: pb::MemberRemoveRequest,
    _: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    shared.require(&credentials, Action::Admin)?;
    // Without a quorum, this gives its reason at once.
    member_changes::check_remove(&shared, request.id)?;
    shared.require_current(&credentials, Action::Admin).await?;
    let members = protos(&member_changes::remove(&shared, request.id).await?);
    reply(&pb::MemberRemoveResponse { header: Some(shared.header(0)), members })
}

pub(super) async fn member_update(
    shared: Arc<Api>,
    request: pb::MemberUpdateRequest,
    _: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    shared.require_current(&credentials, Action::Admin).await?;
    // etcd does not check the URLs here, and its other members crash on invalid ones.
    peer_urls::peer_urls(&request.peer_ur_ls).ok_or(Error::MemberBadUrls)?;
    let members = member_changes::update(&shared, request.id, request.peer_ur_ls).await?;
    reply(&pb::MemberUpdateResponse { header: Some(shared.header(0)), members: protos(&members) })
}

pub(super) async fn member_promote(
    shared: Arc<Api>,
    request: pb::MemberPromoteRequest,
    _: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    // A follower passes the token on, and the leader checks it again.
    if shared.is_leader() {
        shared.catch_up_for_proposal().await?;
    }
    shared.require(&credentials, Action::Admin)?;
    let members = promote::for_client(&shared, request.id, credentials.into_token()).await?;
    let members = protos(&members);
    reply(&pb::MemberPromoteResponse { header: Some(shared.header(0)), members })
}

fn protos(members: &[Member]) -> Vec<pb::Member> {
    members.iter().map(Member::to_proto).collect()
}

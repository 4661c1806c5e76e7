//! With the `AutoJoin` gate, a learner requests its own promotion once it has caught up. This module both sends and
//! handles that request.
//!
//! ```text
//! learner ── POST promote ──> voter: does the process at the learner's URL have AutoJoin enabled? ──> leader
//! ```

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use etched_apply::error::Error;
use etched_cluster::member::Member;
use etched_proto::etcdserverpb as pb;
use etched_settings::Gate;
use http::HeaderValue;

use super::{admit, sender};
use crate::cluster::leader;
use crate::cluster::member_changes;
use crate::repair::protocol::refusal::Refusal;
use crate::repair::protocol::{self, ClusterView, PROMOTE, Status};
use crate::state::member::MemberState;

/// Initial backoff between a learner's promotion requests.
const BACKOFF_MIN: Duration = Duration::from_millis(200);

/// Promotes a learner on behalf of a client with this token. Tools retry the call until it succeeds, so it also
/// succeeds if the learner has already promoted itself.
///
/// # Errors
/// Fails if the member could not be promoted, or was never a learner.
pub async fn for_client(
    member: &MemberState,
    id: u64,
    token: Option<HeaderValue>,
) -> Result<Vec<Member>, Error> {
    let promoted = promote_via_leader(member, id, token).await;
    if promoted == Err(Error::MemberNotLearner)
        && member.config.has(Gate::AutoJoin)
        && fetch_view(member, id).await.is_ok_and(|view| view.promotes_itself)
    {
        member.reads.wait_for_linearizable_read().await?;
        return Ok(member.cluster.members());
    }
    promoted
}

/// Promotes a learner without authentication. Anyone can send this request, so the learner must confirm that it wants
/// to be promoted.
pub(super) async fn for_learner(member: &MemberState, id: u64) -> Result<(), Refusal> {
    if !fetch_view(member, id).await?.admits {
        return Err(Error::PermissionDenied.into());
    }
    promote_via_leader(member, id, None).await?;
    admit::audit(member, "MemberPromote", &pb::MemberPromoteRequest { id }, &());
    Ok(())
}

async fn promote_via_leader(
    member: &MemberState,
    id: u64,
    token: Option<HeaderValue>,
) -> Result<Vec<Member>, Error> {
    match member_changes::promote(member, id).await {
        Err(Error::NotLeader) => leader::promote(member, id, token).await,
        promoted => promoted,
    }
}

async fn fetch_view(member: &MemberState, id: u64) -> Result<ClusterView, Refusal> {
    let urls = member.cluster.peer_urls(id).ok_or(Refusal::NoMember(id))?;
    match sender::fetch_status(member, &urls).await? {
        Status::Running(view) if view.member_id == id => Ok(view),
        _ => Err(Refusal::OtherProcess(urls.join(","))),
    }
}

/// If the local member is a learner, requests its promotion as soon as it has caught up.
pub(crate) async fn run(state: Arc<MemberState>) {
    let caller = state.identity.as_caller();
    let mut backoff = BACKOFF_MIN;
    let timeout = state.config.request_timeout();
    while state.config.has(Gate::AutoJoin) {
        tokio::time::sleep(backoff).await;
        if !state.lifecycle.is_published()
            || state.reads.wait_for_linearizable_read().await.is_err()
        {
            continue;
        }
        if !state.raft.is_learner() {
            return;
        }
        state.repair.promotes_itself.store(true, Ordering::Relaxed);
        let mut voters = state.cluster.members();
        voters.retain(|member| !member.is_learner);
        voters
            .sort_by_key(|member| state.raft.leader().is_none_or(|leader| !member.has_id(leader)));
        let mut refusals = Vec::new();
        for voter in &voters {
            let client = state.identity.client_for(voter.id);
            match protocol::call::<()>(&client, &voter.peer_urls, PROMOTE, &caller, timeout).await {
                Ok(()) => return tracing::info!("this learner has caught up, and was promoted"),
                Err(error) => refusals.push(format!("{}: {error}", voter.name)),
            }
        }
        let advice = format!(
            "if this persists, run ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl member promote {:x}",
            state.member_id
        );
        tracing::warn!(?refusals, "what-to-do" = advice, "this learner is not promoted yet");
        backoff = (2 * backoff).min(timeout);
    }
}

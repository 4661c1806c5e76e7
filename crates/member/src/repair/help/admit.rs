//! Admits a process without a usable WAL as a learner with a new id.
//!
//! ```text
//! joiner ── POST join ──> helper: same cluster? ──> joiner owns its URLs? ──> quorum? ──> earlier removals?
//!                                 ──> remove the member that had these URLs ──> add a learner
//! ```
//! These are ordinary membership changes, which etcd understands. A member is removed only on behalf of the process
//! that now listens at its peer URLs, never because it is unresponsive.

use etched_audit::{Origin, Outcome};
use etched_cluster::id;
use etched_cluster::member::Member;
use etched_proto::etcdserverpb as pb;
use etched_settings::Config;
use etched_transport::peer_urls;
use prost::Message;

use super::{donor, sender};
use crate::cluster::member_changes;
use crate::repair::detect::monitor;
use crate::repair::evidence::removed_members::Replaced;
use crate::repair::evidence::repair_state::RepairState;
use crate::repair::protocol::refusal::Refusal;
use crate::repair::protocol::survey;
use crate::repair::protocol::{JoinRequest, Joined};
use crate::state::member::MemberState;

/// The hash of the cluster's token.
pub(crate) fn token_hash(config: &Config) -> u64 {
    id::member_id(&[], &config.initial_cluster_token)
}

/// Handles a join request. The sender may safely retry after any step.
pub(super) async fn handle(state: &MemberState, request: JoinRequest) -> Result<Joined, Refusal> {
    let malformed = || Refusal::Malformed("the peer URLs are not valid".to_owned());
    let urls =
        peer_urls(&request.peer_urls).filter(|urls| !urls.is_empty()).ok_or_else(malformed)?;
    check_sender(state, &request, &urls).await?;
    let _permit = state.repair.join_permit.try_acquire().map_err(|_| Refusal::Busy)?;
    monitor::learn_from_peers(state).await.map_err(Refusal::NoQuorum)?;
    donor::check_no_corrupt_alarm(&state.cluster, state.member_id)?;
    let members = state.cluster.members();
    let old = survey::find_by_urls(&members, &urls);
    let former = request.former.map(|caller| caller.member_id);
    let joined = |member_id, members| Joined { cluster_id: state.cluster_id, member_id, members };
    if let Some(old) = old.filter(|old| old.client_urls.is_empty() && Some(old.id) != former) {
        // This member was already added, and has never served clients.
        return Ok(joined(old.id, members.clone()));
    }
    let replaced =
        Replaced { time: state.lifecycle.unix_time().as_secs(), without_log: !request.has_log };
    check_members(state, &request, &members, old)?;
    check_removals(&state.repair, &request, &urls, &members, replaced.time)?;
    if let Some(old) = old {
        assert_ne!(old.id, state.member_id.get(), "a running member is never replaced");
        tracing::warn!("removed-member-id" = %format!("{:x}", old.id), name = request.name, "replacing a member that has lost its data");
        let context = serde_json::to_vec(&replaced).expect("numbers always serialize");
        member_changes::remove_with_context(state, old.id, context.into()).await?;
        audit(state, "MemberRemove", &pb::MemberRemoveRequest { id: old.id }, &());
    }
    let add = pb::MemberAddRequest { peer_urls: urls.clone(), is_learner: true };
    let (added, members) = member_changes::add(state, urls, true).await?;
    let member = Some(pb::Member { id: added.id, ..pb::Member::default() });
    audit(state, "MemberAdd", &add, &pb::MemberAddResponse { member, ..Default::default() });
    tracing::info!("added-member-id" = %format!("{:x}", added.id), name = request.name, "added a learner that has asked to join");
    Ok(joined(added.id, members))
}

/// Checks that the sender belongs to this cluster, and that it is the process listening at each of `urls`.
async fn check_sender(
    member: &MemberState,
    request: &JoinRequest,
    urls: &[String],
) -> Result<(), Refusal> {
    let secret = member.repair.secret.as_ref();
    if secret.is_some_and(|secret| !secret.accepts(&request.peer_urls, &request.proof)) {
        return Err(Refusal::OtherSecret);
    }
    // A member added by an operator does not know the cluster token, so its former cluster id and member id are
    // accepted instead. Ids are not secret, so this exception applies only to peer URLs that the cluster knows.
    let is_listed = survey::find_by_urls(&member.cluster.members(), urls).is_some();
    let is_known = is_listed || member.repair.removals.lock().expects_rejoin(urls);
    match request.former {
        Some(former) if former.cluster_id != member.cluster_id => {
            return Err(Refusal::OtherCluster);
        }
        Some(_) if is_known => {}
        _ if request.token != token_hash(&member.config) => return Err(Refusal::OtherToken),
        _ => {}
    }
    for url in urls.chunks(1) {
        if sender::check_ticket(member, url, request.ticket).await?.nonce != request.nonce {
            return Err(Refusal::OtherProcess(url[0].clone()));
        }
    }
    Ok(())
}

/// Rejects the request before any member is removed, if adding the learner would fail afterwards.
fn check_members(
    state: &MemberState,
    request: &JoinRequest,
    members: &[Member],
    old: Option<&Member>,
) -> Result<(), Refusal> {
    let others = || members.iter().filter(|member| Some(*member) != old);
    let is_same = |member: &&Member| {
        member.name == request.name
            || request.former.is_some_and(|former| former.member_id == member.id)
    };
    if let Some(Member { id, name, peer_urls, .. }) = others().find(is_same) {
        return Err(Refusal::OtherUrls { id: *id, name: name.clone(), urls: peer_urls.join(",") });
    }
    if let Some(old) =
        old.filter(|old| old.has_id(state.member_id) || state.peers.active_since(old.id).is_some())
    {
        return Err(Refusal::StillConnected(old.id));
    }
    if others().filter(|member| member.is_learner).count() >= state.config.max_learners {
        return Err(Refusal::TooManyLearners);
    }
    Ok(())
}

fn check_removals(
    repair: &RepairState,
    request: &JoinRequest,
    urls: &[String],
    members: &[Member],
    now: u64,
) -> Result<(), Refusal> {
    let removals = repair.removals.lock();
    let Some(old) = survey::find_by_urls(members, urls) else {
        return if request.always { Ok(()) } else { removals.check_rejoin(urls) };
    };
    removals.check_replacement_limit(old.id, urls, now)?;
    if request.has_log || request.always || old.is_learner {
        return Ok(());
    }
    let others = members.iter().filter(|member| !member.is_learner && member.id != old.id);
    removals.check_quorum(
        old.id,
        &others.map(|member| &member.peer_urls[..]).collect::<Vec<_>>(),
        now,
    )
}

/// Writes a membership change to the audit log as the equivalent gRPC call.
pub(super) fn audit(
    member: &MemberState,
    call: &str,
    request: &impl Message,
    response: &impl Message,
) {
    if let Some(audit) = member.audit.as_ref() {
        let request = request.encode_to_vec().into();
        let response = response.encode_to_vec().into();
        let method = format!("etcdserverpb.Cluster/{call}");
        audit.on_call_end(&Origin::default(), &method, Some(&request), Outcome::Done(&response));
    }
}

//! Gives a member without data a new id as a learner, and promotes it when it has caught up.
//!
//! ```text
//! joiner ── POST join ──> helper: same cluster? ──> does the joiner listen at its URLs? ──> quorum?
//!                                 ──> remove the member that had these URLs ──> add a learner
//! learner, caught up ── POST promote ──> helper ──> leader
//! ```
//! These are ordinary changes of the members, which etcd understands. A member is removed only for the process that now
//! listens at its peer URLs, and never because it is silent.

use std::sync::Arc;
use std::time::Duration;

use etched_apply::error::Error;
use etched_audit::{Origin, Outcome};
use etched_cluster::id;
use etched_cluster::member::Member;
use etched_cluster::peer_urls::peer_urls;
use etched_proto::etcdserverpb as pb;
use prost::Message;
use tokio::sync::watch;

use super::files::{REPAIRS_MAX, REPAIRS_WITHIN};
use super::protocol::{self, Caller, JoinRequest, Joined, PROMOTE, STATUS, Status, StatusRequest};
use super::{AUTO_JOIN, store, survey};
use crate::config::Config;
use crate::member_state::MemberState;
use crate::peers::leader;
use crate::version_monitor::wait_unless_stopped;
use crate::{clock, member_changes};

/// The pause between two attempts of a learner to be promoted.
const PROMOTE_INTERVAL: Duration = Duration::from_millis(200);

/// The hash of the cluster's token.
pub fn token(config: &Config) -> u64 {
    id::member_id(&[], &config.initial_cluster_token)
}

/// Answers a member that wants to join. It may ask again after any step.
///
/// # Errors
/// Why it cannot join now.
pub async fn admit(shared: &MemberState, request: JoinRequest) -> Result<Joined, String> {
    let urls = peer_urls(&request.peer_urls).ok_or("the peer URLs are not valid")?;
    let mut replaced =
        shared.repair.replaced.try_lock().map_err(|_| "another member is joining")?;
    check_sender(shared, &request, &urls).await?;
    store::confirm_quorum(shared).await?;
    let members: Vec<Member> = shared.cluster.read().members.values().cloned().collect();
    let (old, former) = (survey::at(&members, &urls), request.former.map(|of| of.member_id));
    let joined = |member_id, members| Joined { cluster_id: shared.cluster_id, member_id, members };
    if let Some(old) = old.filter(|old| old.client_urls.is_empty() && Some(old.id) != former) {
        // It was added, and has never served.
        return Ok(joined(old.id, members.clone()));
    }
    check_members(shared, &request, &members, old)?;
    let refused = |error: Error| error.status().1.to_owned();
    if let Some(old) = old {
        replaced.retain(|(_, at)| clock::since(*at) < REPAIRS_WITHIN);
        if replaced.iter().filter(|(of, _)| *of == urls).count() >= REPAIRS_MAX {
            return Err(format!(
                "this member was replaced {REPAIRS_MAX} times within a day. Check that its volume keeps its data, and \
                 then run etcdctl member remove {:x}",
                old.id
            ));
        }
        tracing::warn!("removed-member-id" = %format!("{:x}", old.id), name = request.name, "replacing a member that has lost its data");
        member_changes::remove(shared, old.id).await.map_err(refused)?;
        audit(shared, "MemberRemove", &pb::MemberRemoveRequest { id: old.id }, &());
        replaced.push((urls.clone(), clock::now()));
    }
    let add = pb::MemberAddRequest { peer_ur_ls: urls.clone(), is_learner: true };
    let (added, members) = member_changes::add(shared, urls, true).await.map_err(refused)?;
    let member = Some(pb::Member { id: added.id, ..pb::Member::default() });
    audit(shared, "MemberAdd", &add, &pb::MemberAddResponse { member, ..Default::default() });
    tracing::info!("added-member-id" = %format!("{:x}", added.id), name = request.name, "added a learner that has asked to join");
    Ok(joined(added.id, members))
}

/// The sender must belong to this cluster, and be the process that the members reach at each of its URLs.
async fn check_sender(
    shared: &MemberState,
    request: &JoinRequest,
    urls: &[String],
) -> Result<(), String> {
    match request.former {
        Some(former) if former.cluster_id != shared.cluster_id => {
            return Err("the data directory is that of another cluster".to_owned());
        }
        None if request.token != token(&shared.config) => {
            return Err(
                "--initial-cluster-token differs from that of the running members".to_owned()
            );
        }
        _ => {}
    }
    let (ask, wait) = (StatusRequest::default(), shared.config.request_timeout());
    for url in urls.chunks(1) {
        match protocol::call(&shared.peer_client, url, STATUS, &ask, wait).await {
            Ok(Status::Standby { nonce, .. }) if nonce == request.nonce => {}
            Ok(_) => return Err(format!("another process answers at {}", url[0])),
            Err(error) => return Err(format!("the members cannot reach {}: {error}", url[0])),
        }
    }
    Ok(())
}

/// Refuses before anything is removed, if the learner could not be added afterwards.
fn check_members(
    shared: &MemberState,
    request: &JoinRequest,
    members: &[Member],
    old: Option<&Member>,
) -> Result<(), String> {
    let others = || members.iter().filter(|member| Some(*member) != old);
    let is_same = |member: &&Member| {
        member.name == request.name || request.former.is_some_and(|of| of.member_id == member.id)
    };
    if let Some(Member { id, name, peer_urls, .. }) = others().find(is_same) {
        return Err(format!(
            "member {id:x} ({name}) has the peer URLs {}. If it is gone for good, run etcdctl member remove {id:x}",
            peer_urls.join(",")
        ));
    }
    if let Some(old) =
        old.filter(|old| old.id == shared.member_id || shared.active_since(old.id).is_some())
    {
        return Err(format!("a process of member {:x} is still connected", old.id));
    }
    if others().filter(|member| member.is_learner).count() >= shared.config.max_learners {
        return Err("another member is a learner, and --max-learners allows no more".to_owned());
    }
    Ok(())
}

/// Promotes a learner that has asked for it.
///
/// # Errors
/// Why it stays a learner.
pub async fn promote(shared: &MemberState, learner: Caller) -> Result<(), String> {
    let promoted = match member_changes::promote(shared, learner.member_id).await {
        Err(Error::NotLeader) => leader::promote(shared, learner.member_id, None).await,
        promoted => promoted,
    };
    promoted.map_err(|error| error.status().1.to_owned())?;
    audit(shared, "MemberPromote", &pb::MemberPromoteRequest { id: learner.member_id }, &());
    Ok(())
}

/// Logs a change of the members as the call that would have made it.
fn audit(shared: &MemberState, call: &str, request: &impl Message, answer: &impl Message) {
    if let Some(audit) = shared.audit.get() {
        let (request, answer) = (request.encode_to_vec().into(), answer.encode_to_vec().into());
        let method = format!("etcdserverpb.Cluster/{call}");
        audit.end(&Origin::default(), &method, Some(&request), Outcome::Done(&answer));
    }
}

/// Has this member promoted if it is a learner, as soon as it has caught up.
pub async fn promote_self(shared: Arc<MemberState>, mut stop: watch::Receiver<bool>) {
    let caller = Caller { cluster_id: shared.cluster_id, member_id: shared.member_id };
    let (mut pause, wait) = (PROMOTE_INTERVAL, shared.config.request_timeout());
    while shared.config.is_on(AUTO_JOIN) && wait_unless_stopped(pause, &mut stop).await {
        if !*shared.published.borrow() || shared.wait_for_linearizable_read().await.is_err() {
            continue;
        }
        if !shared.is_learner() {
            return;
        }
        let mut voters: Vec<Member> = shared.cluster.read().members.values().cloned().collect();
        voters.retain(|member| !member.is_learner);
        voters.sort_by_key(|member| member.id != shared.leader());
        let mut refusals = Vec::new();
        for voter in &voters {
            match protocol::call::<()>(
                &shared.peer_client,
                &voter.peer_urls,
                PROMOTE,
                &caller,
                wait,
            )
            .await
            {
                Ok(()) => return tracing::info!("this learner has caught up, and was promoted"),
                Err(error) => refusals.push(format!("{}: {error}", voter.name)),
            }
        }
        tracing::warn!(
            ?refusals,
            "what-to-do" =
                format!("if this goes on, run etcdctl member promote {:x}", shared.member_id),
            "this learner is not promoted yet"
        );
        pause = (2 * pause).min(wait);
    }
}

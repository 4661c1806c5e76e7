//! Adds, removes, updates and promotes members. A promotion first checks that the learner has caught up.
//!
//! ```text
//! MemberAdd ... ──> would the quorum be lost? ──> entry ──> apply: `etched_cluster::conf_change` ──> answer
//! ```
//! The check before the proposal uses this member's view of the cluster. It rejects unsafe changes early.
//! `--strict-reconfig-check=false` disables the check.

use std::time::Duration;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_apply::response::ApplyResponse;
use etched_cluster::conf_change::{self, ConfChangeError};
use etched_cluster::id;
use etched_cluster::member::Member;
use etched_cluster::state::Cluster;
use etched_consensus::{ConfChange, ConfChangeKind};
use etched_proto::MemberId;
use etched_settings::Config;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::network_thread::{self, deadlines};
use crate::peers;
use crate::raft::interface::event::{Event, Waiter};
use crate::state::clock;
use crate::state::cluster::SharedCluster;
use crate::state::member::MemberState;
use crate::state::reads::Reads;

/// A member counts as healthy after it has been connected for this long, as in etcd.
const HEALTHY_AFTER: Duration = Duration::from_secs(5);

/// Fraction of the leader's log that a learner must have replicated before it can be promoted, as in etcd.
const LEARNER_READY_RATIO: f64 = 0.9;

/// Adds a member. Returns the new member and the member list after the change.
///
/// # Errors
/// Why the change was not made.
pub async fn add(
    state: &MemberState,
    peer_urls: Vec<String>,
    is_learner: bool,
) -> Result<(Member, Vec<Member>), Error> {
    let now = state.lifecycle.unix_time().as_secs();
    // As in etcd, the id is derived from the current time. The initial members of a cluster use the cluster token
    // instead.
    let id = id::member_id(&peer_urls, &now.to_string());
    let member = Member { id, peer_urls, is_learner, ..Member::default() };
    check_add(state, is_learner)?;
    if is_learner {
        check_learner_limit(&state.config, &state.reads, &state.cluster, &member).await?;
    }
    let kind = if is_learner { ConfChangeKind::AddLearnerNode } else { ConfChangeKind::AddNode };
    let members = propose(state, kind, id, member.json()).await?;
    Ok((member, members))
}

/// Rejects the addition of a learner before it is proposed, if it would exceed the learner limit. A member with a
/// different limit would apply such an entry differently, even during a later replay.
async fn check_learner_limit(
    config: &Config,
    reads: &Reads,
    cluster: &SharedCluster,
    learner: &Member,
) -> Result<(), Error> {
    reads.wait_for_linearizable_read().await?;
    // etcd 3.5 has no --max-learners.
    let limit = config.max_learners;
    let limit = if cluster.allows_etcd_3_5() { limit.min(1) } else { limit };
    let kind = ConfChangeKind::AddLearnerNode;
    let change = ConfChange { id: 0, kind, node_id: learner.id, context: learner.json() };
    match cluster.read().validate(&change, limit) {
        Err(ConfChangeError::Refused(refusal)) => Err(refusal.into()),
        _ => Ok(()),
    }
}

/// Removes a member. Returns the other members. If this member removes itself, the list may be out of date.
///
/// # Errors
/// Why the change was not made.
pub async fn remove(member: &MemberState, id: u64) -> Result<Vec<Member>, Error> {
    remove_with_context(member, id, Bytes::new()).await
}

/// Like [`remove`], but stores `context` in the raft entry.
pub(crate) async fn remove_with_context(
    member: &MemberState,
    id: u64,
    context: Bytes,
) -> Result<Vec<Member>, Error> {
    check_remove(member, id)?;
    if let Some(leader) = member.raft.leader().filter(|leader| leader.get() == id)
        && let Some(next) = next_leader(member, leader)
    {
        // Transfer leadership before removing the leader. Otherwise writes would stall for an election timeout. If the
        // transfer fails, the leader is removed anyway.
        if peers::transfer_leadership(member, next, member.config.election_timeout).await {
            // A new leader that runs etcd drops membership changes until it has applied all entries of its log.
            let _ = member.reads.wait_for_linearizable_read().await;
        }
    }
    propose(member, ConfChangeKind::RemoveNode, id, context).await
}

/// Chooses the successor of a leader that is being removed: the local member, unless it is the one being removed.
fn next_leader(member: &MemberState, removed: MemberId) -> Option<MemberId> {
    let local_id = member.member_id;
    if local_id == removed {
        peers::longest_connected(&member.cluster, &member.peers)
    } else {
        Some(local_id)
    }
}

/// Changes the peer URLs of a member. Returns all members after the change.
///
/// # Errors
/// Why the change was not made.
pub async fn update(
    state: &MemberState,
    id: u64,
    peer_urls: Vec<String>,
) -> Result<Vec<Member>, Error> {
    // etcd before 3.5.31 and 3.6.12 also updates `is_learner` from the entry, so send the current value. Later releases
    // ignore the field.
    let is_learner = state.cluster.read().members.get(&id).is_some_and(|member| member.is_learner);
    let member = Member { id, peer_urls, is_learner, ..Member::default() };
    propose(state, ConfChangeKind::UpdateNode, id, member.json()).await
}

/// Makes a learner a voting member. Only the leader can do this. Returns all members after the change.
///
/// # Errors
/// [`Error::NotLeader`], because only the leader knows how much of the log a learner has; otherwise, why the change was
/// not made.
pub async fn promote(member: &MemberState, id: u64) -> Result<Vec<Member>, Error> {
    let promoted = promote_locally(member, id).await;
    match &promoted {
        Ok(_) => member.metrics.learner_promote_successes.inc(),
        // The caller forwards the request to the leader, which records the result in its own metrics.
        Err(Error::NotLeader) => {}
        Err(error) => {
            let failures = &member.metrics.learner_promote_failures;
            failures.with_label_values(&[error.peer_text()]).inc();
        }
    }
    promoted
}

async fn promote_locally(member: &MemberState, id: u64) -> Result<Vec<Member>, Error> {
    check_learner_is_ready(member, id).await?;
    if member.config.strict_reconfig_check {
        let voters = Voters::from_cluster(&member.cluster.read());
        // The learner counts as started.
        refuse_unless(voters.started + 1 >= quorum(voters.all + 1), "promote")?;
    }
    propose(member, ConfChangeKind::AddNode, id, conf_change::promotion_context(id)).await
}

/// Counts the voting members. A member counts as started if it has published a name.
struct Voters {
    all: usize,
    started: usize,
    ids: Vec<u64>,
}

impl Voters {
    fn from_cluster(cluster: &Cluster) -> Self {
        Self::without(cluster, None)
    }

    fn without(cluster: &Cluster, excluded: Option<u64>) -> Self {
        let voters = cluster.members.values().filter(|member| !member.is_learner);
        let voters: Vec<&Member> = voters.filter(|member| Some(member.id) != excluded).collect();
        let started = voters.iter().filter(|member| !member.name.is_empty()).count();
        let ids = voters.iter().map(|member| member.id).collect();
        Self { all: voters.len(), started, ids }
    }
}

fn quorum(members: usize) -> usize {
    members / 2 + 1
}

fn refuse_unless(has_quorum: bool, action: &str) -> Result<(), Error> {
    if has_quorum {
        return Ok(());
    }
    let error = Error::NotEnoughStarted.status().1;
    tracing::warn!(error, "rejecting member {action} request; not enough healthy members");
    Err(Error::NotEnoughStarted)
}

/// Applies `--strict-reconfig-check` to an addition.
///
/// # Errors
/// Too few members are started or connected.
pub fn check_add(member: &MemberState, is_learner: bool) -> Result<(), Error> {
    if !member.config.strict_reconfig_check {
        return Ok(());
    }
    let voters = Voters::from_cluster(&member.cluster.read());
    // A single-member cluster may always add a second member. Otherwise the cluster could never grow.
    let is_single_voter = voters.all == 1 && voters.started == 1;
    let has_quorum = is_learner || is_single_voter || voters.started >= quorum(voters.all + 1);
    refuse_unless(has_quorum, "add")?;
    if voters.all > 1 && count_connected(member, &voters.ids) < quorum(voters.all + 1) {
        let error = Error::Unhealthy.status().1;
        tracing::warn!(
            error,
            "rejecting member add request; local member has not been connected to majority peers, \
             reconfigure breaks active quorum"
        );
        return Err(Error::Unhealthy);
    }
    Ok(())
}

/// Applies `--strict-reconfig-check` to a removal.
///
/// # Errors
/// Too few members are started or connected.
pub fn check_remove(state: &MemberState, id: u64) -> Result<(), Error> {
    if !state.config.strict_reconfig_check {
        return Ok(());
    }
    let (voters, remaining) = {
        let cluster = state.cluster.read();
        if cluster.members.get(&id).is_some_and(|member| member.is_learner) {
            return Ok(());
        }
        (Voters::from_cluster(&cluster), Voters::without(&cluster, Some(id)))
    };
    refuse_unless(remaining.started >= quorum(remaining.all), "remove")?;
    // A member that is down may be removed, because the quorum works without it.
    if id != state.member_id.get() && state.peers.active_since(id).is_none() {
        return Ok(());
    }
    let active = count_connected(state, &voters.ids);
    if active.saturating_sub(1) < quorum(voters.all.saturating_sub(1)) {
        let error = Error::Unhealthy.status().1;
        tracing::warn!(
            error,
            "active-peers" = active,
            "rejecting member remove request; local member has not been connected to all peers, \
             reconfigure breaks active quorum"
        );
        return Err(Error::Unhealthy);
    }
    Ok(())
}

/// Counts the members in `ids` that have been connected long enough to be healthy. The local member always counts.
fn count_connected(member: &MemberState, ids: &[u64]) -> usize {
    let healthy = |id: &u64| {
        let since = member.peers.active_since(*id);
        *id == member.member_id.get()
            || since.is_some_and(|since| clock::since(since) > HEALTHY_AFTER)
    };
    ids.iter().filter(|id| healthy(id)).count()
}

async fn check_learner_is_ready(state: &MemberState, id: u64) -> Result<(), Error> {
    let (sender, matched) = oneshot::channel();
    state.raft.inbox.push(Event::Matched(sender));
    let matched = matched.await.map_err(|_| Error::Stopped)?.ok_or(Error::NotLeader)?;
    let match_index =
        |id: MemberId| matched.iter().find(|(member, _)| *member == id).map(|(_, index)| *index);
    let learner_index = MemberId::new(id).and_then(match_index).ok_or(Error::MemberNotFound)?;
    let leader_index = match_index(state.member_id).unwrap_or_default();
    let ratio = learner_index as f64 / leader_index as f64;
    if ratio < LEARNER_READY_RATIO {
        tracing::error!(
            "learner-ready-percent" = ratio,
            "ready-percent-threshold" = LEARNER_READY_RATIO,
            "rejecting promote learner: learner is not ready"
        );
        return Err(Error::LearnerNotReady);
    }
    Ok(())
}

async fn propose(
    member: &MemberState,
    kind: ConfChangeKind,
    node_id: u64,
    context: Bytes,
) -> Result<Vec<Member>, Error> {
    let change = ConfChange { id: member.raft.ids.next(), kind, node_id, context };
    let (sender, receiver) = oneshot::channel();
    let waiter = Waiter { thread: network_thread::current(), sender };
    member.raft.mailbox().send(Event::Reconfigure { change, waiter });
    let started = Instant::now();
    let deadline = started + member.config.request_timeout();
    let waited = deadlines::with_deadline(Some(deadline), receiver).await;
    let outcome = member.proposals.outcome(waited, started.into_std())?;
    let ApplyResponse::Members(members) = outcome.result? else { return Err(Error::Stopped) };
    tracing::info!(
        "local-member-id" = %format!("{:x}", member.member_id),
        "raft-conf-change" = ?kind,
        "raft-conf-change-node-id" = %format!("{node_id:x}"),
        "applied a configuration change through raft"
    );
    Ok(members)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_named_voters_count_as_started() {
        let mut cluster = Cluster::default();
        for (id, name, is_learner) in [(1, "a", false), (2, "", false), (3, "c", true)] {
            let name = name.to_owned();
            cluster.members.insert(id, Member { id, name, is_learner, ..Member::default() });
        }
        let voters = Voters::from_cluster(&cluster);
        assert_eq!((voters.all, voters.started, &voters.ids[..]), (2, 1, &[1, 2][..]));
        let remaining = Voters::without(&cluster, Some(1));
        assert_eq!((remaining.all, remaining.started), (1, 0));
        assert_eq!([1, 2, 3, 4, 5].map(quorum), [1, 2, 2, 3, 3]);
    }
}

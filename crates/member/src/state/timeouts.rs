//! Chooses among etcd's timeout errors. Clients use the error to decide whether to retry.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use etched_apply::error::Error;
use etched_proto::MemberId;
use etched_settings::Config;

use crate::lifecycle::Lifecycle;
use crate::peers::links::PeerHandles;
use crate::raft::interface::handle::RaftHandle;
use crate::state::cluster::SharedCluster;

/// Finds the likely cause of a timeout.
pub(crate) struct Timeouts {
    pub(super) member_id: MemberId,
    pub(super) config: Arc<Config>,
    pub(super) raft: Arc<RaftHandle>,
    pub(super) lifecycle: Arc<Lifecycle>,
    pub(super) cluster: SharedCluster,
    pub(super) peers: Arc<PeerHandles>,
}

impl Timeouts {
    /// Chooses the error for a proposal without an outcome: leader failure, lost connection, no leader, or a plain
    /// timeout.
    pub(crate) fn timeout_error(&self, started: Instant) -> Error {
        // See `RaftThread::end_wait_for_leader`.
        std::sync::atomic::fence(Ordering::SeqCst);
        let elected_after =
            Duration::from_nanos(self.raft.status.leader_elected_at.load(Ordering::Acquire));
        let elected = self.lifecycle.started + elected_after;
        let election_start = elected.checked_sub(2 * self.config.election_timeout);
        if election_start.is_none_or(|election_start| started > election_start) && started < elected
        {
            return Error::TimeoutLeaderFail;
        }
        let leader = self.raft.leader();
        if leader.is_none() && started > elected && !self.had_leader_since(started) {
            return Error::DeadlineExceeded;
        }
        let connected = |id| {
            id == self.member_id.get() || self.peers.active_since(id).is_some_and(|at| at < started)
        };
        let cluster = self.cluster.read();
        let is_connected = match leader {
            Some(leader) if leader != self.member_id => connected(leader.get()),
            _ => {
                let voters = cluster.members.values().filter(|member| !member.is_learner);
                let voters: Vec<u64> = voters.map(|member| member.id).collect();
                let count = voters.iter().filter(|id| connected(**id)).count();
                count > voters.len() / 2
            }
        };
        match is_connected {
            // The check above misses an election that took longer than two election timeouts.
            true if started < elected && self.had_leader_since(started) => Error::TimeoutLeaderFail,
            true => Error::Timeout,
            false => Error::TimeoutConnectionLost,
        }
    }

    /// Whether there was a leader at any time since `moment`.
    fn had_leader_since(&self, moment: Instant) -> bool {
        let leaderless_since =
            Duration::from_nanos(self.raft.status.leaderless_since.load(Ordering::Acquire));
        self.lifecycle.started + leaderless_since > moment
    }
}

//! Shuts down a member that has been removed from the cluster.
//!
//! A member that applies its own removal keeps running for a while. Its peers may not know yet that the removal is
//! committed, and may need its vote to find out. Its raft node informs them (`etched_consensus`). Once a voter rejects
//! this member as removed, that voter has persisted the removal. The member then responds to the pending removal
//! requests and stops ([`Lifecycle::stop_as_removed`](crate::lifecycle::Lifecycle::stop_as_removed)). It stops
//! after [`CONFIRMATION_TIMEOUT`] in any case.
//!
//! A member can also miss its removal: the leader closes its streams to a removed member, so the message with the
//! commit index can be lost. A voter's rejection proves that the removal is committed, so the requests get a response
//! in this case too. The response lists the remaining members as this member last knew them.

use std::time::{Duration, Instant};

use etched_apply::response::ApplyResponse;
use etched_consensus::{ConfChange, ConfChangeKind};
use etched_wal::disk::Disk;

use super::RaftThread;
use crate::lifecycle::StopReason;
use crate::state::clock;

/// Maximum time that a removed member waits for a peer to confirm the removal. The limit is raised to three election
/// timeouts if that is longer.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(30);

/// The progress of the local member's removal from the cluster.
#[derive(Debug, Default)]
pub(super) struct OwnRemoval {
    /// When this member applied its removal, if it has.
    pub(super) applied_at: Option<Instant>,
    /// The ids of the waiting requests to remove this member.
    pub(super) request_ids: Vec<u64>,
}

impl<D: Disk> RaftThread<D> {
    /// Whether `change` removes this member.
    pub(super) fn is_own_removal(&self, change: &ConfChange) -> bool {
        change.kind == ConfChangeKind::RemoveNode && change.node_id == self.member.member_id.get()
    }

    /// Stops a removed member once another member has confirmed the removal, or after a timeout.
    pub(super) fn finish_own_removal(&mut self) {
        let is_confirmed = self.member.lifecycle.phase().stop_reason() == Some(StopReason::Removed);
        let limit = CONFIRMATION_TIMEOUT.max(3 * self.member.config.election_timeout);
        let is_overdue = self.own_removal.applied_at.is_some_and(|at| clock::since(at) >= limit);
        if !is_confirmed && !is_overdue {
            self.own_removal.request_ids.retain(|id| self.waiters.contains(*id));
            return;
        }
        if !is_confirmed {
            tracing::warn!(
                "this member was removed, but no other member has confirmed the removal; exiting anyway"
            );
        }
        for id in std::mem::take(&mut self.own_removal).request_ids {
            let Some(waiter) = self.waiters.take(id) else { continue };
            let mut members = self.member.cluster.read().members.clone();
            members.remove(&self.member.member_id.get());
            self.respond(waiter, Ok(ApplyResponse::Members(members.into_values().collect())));
        }
        self.member.lifecycle.stop_as_removed();
    }
}

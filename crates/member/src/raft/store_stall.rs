//! Transfers leadership when the leader's store stalls.
//!
//! The WAL of such a leader still works, so no follower starts an election. However, the leader delays writes once its
//! memory is nearly full, and completes no writes while apply is blocked. The member remains the leader until another
//! member takes over, because the stores of all members may be stalled.

use std::time::{Duration, Instant};

use etched_consensus::DISK_STALL_MAX;
use etched_wal::disk::Disk;

use super::RaftThread;
use crate::leases::table::Leases;
use crate::lifecycle::Lifecycle;

/// The last observed progress of the leader's apply thread and flusher.
#[derive(Debug)]
pub(super) struct StoreStall {
    apply: Progress,
    flusher: Progress,
    /// Number of leadership transfers that were attempted without success. Each attempt targets the next member.
    attempts: usize,
}

/// The progress of one stage.
#[derive(Debug)]
struct Progress {
    index: u64,
    /// The last time at which `index` advanced or was up to date.
    since: Instant,
}

impl Progress {
    /// Returns how long `index` has remained unchanged while below `target`.
    fn stalled_for(&mut self, index: u64, target: u64, now: Instant) -> Duration {
        if index != self.index || index == target {
            *self = Self { index, since: now };
        }
        now.saturating_duration_since(self.since)
    }
}

impl StoreStall {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            apply: Progress { index: 0, since: now },
            flusher: Progress { index: 0, since: now },
            attempts: 0,
        }
    }
}

impl<D: Disk> RaftThread<D> {
    /// Called at each tick of a leader.
    pub(super) fn transfer_if_store_stalls(&mut self, now: Instant) {
        let apply = self.store_stall.apply.stalled_for(self.applied, self.last_committed, now);
        let flusher = self.store_stall.flusher.stalled_for(self.stored, self.applied, now);
        let network = longest_network_stall(&self.member.leases, &self.member.lifecycle);
        // A single entry may take seconds to apply on every member, so allow apply the full request timeout.
        let timeout = self.member.config.request_timeout();
        let component = if apply >= timeout {
            "apply"
        } else if network >= timeout {
            // The thread is blocked on the database file, and no lease expires until it runs again.
            "a network thread"
        } else if flusher >= DISK_STALL_MAX && self.member.backlog.flusher_is_behind() {
            "the database disk"
        } else {
            return;
        };
        let attempts = self.store_stall.attempts;
        if !self.node.is_transferring_leadership() && self.node.transfer_to_successor(attempts) {
            let waited = apply.max(flusher).max(network);
            tracing::error!(
                "{component} has made no progress for {waited:?}: handing leadership to another member"
            );
            self.store_stall = StoreStall { attempts: attempts + 1, ..StoreStall::new(now) };
        }
    }
}

/// Returns how long a stalled network thread has prevented leases from expiring.
fn longest_network_stall(leases: &Leases, lifecycle: &Lifecycle) -> Duration {
    let limit = leases.expiry_limits.lock().iter().flatten().min().copied();
    limit.map_or(Duration::ZERO, |limit| lifecycle.now().saturating_sub(limit))
}

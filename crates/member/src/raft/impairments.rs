//! Detects that this member cannot serve requests, and sets the impairments of its phase.
//!
//! Wait times advance only on ticks, so a pause of the process does not count.

use std::sync::atomic::Ordering;
use std::time::Duration;

use etched_wal::disk::Disk;

use super::RaftThread;
use crate::lifecycle::{Impairment, Transition};

/// Ticks between read index probes. Each probe costs a round of heartbeats on links that may be overloaded.
const PROBE_TICKS: u64 = 3;
/// Minimum wait before a member counts as cut off. A probe needs two round trips, however short the election timeout
/// is.
const CUT_OFF_MIN: Duration = Duration::from_secs(2);

/// How long this member has been waiting for each kind of progress.
#[derive(Debug, Default)]
pub(super) struct Waits {
    ticks: u64,
    leader: Duration,
    /// Time spent waiting for a read index, measured from when a client of this follower first needed the leader.
    confirmation: Duration,
    /// Time spent waiting for any log entry to be applied. Reads still succeed while the disks of a quorum hang, so
    /// only this wait time reveals that writes are stuck.
    appended: Duration,
    /// Time spent waiting for a committed entry to be applied.
    committed: Duration,
    /// The last read index. It reveals commits that are missing from the local log.
    read_index: u64,
    /// After an impairment, the member counts as recovering until it has applied this index. The value is the first
    /// read index received after the impairment, or `u64::MAX` until that read index arrives.
    recovers_at: u64,
    /// Whether the impairments must be re-evaluated. Set on each tick, and while any impairment is active.
    needs_update: bool,
}

impl Waits {
    pub(super) const fn on_applied(&mut self) {
        self.appended = Duration::ZERO;
        self.committed = Duration::ZERO;
    }

    pub(super) const fn on_read_index(&mut self, index: u64) {
        self.confirmation = Duration::ZERO;
        self.read_index = index;
        if self.recovers_at == u64::MAX {
            self.recovers_at = index;
        }
    }

    pub(super) const fn on_new_leader(&mut self) {
        self.leader = Duration::ZERO;
        self.confirmation = Duration::ZERO;
    }
}

impl<D: Disk> RaftThread<D> {
    pub(super) fn tick_impairments(&mut self) {
        let member = &self.member;
        let waits = &mut self.waits;
        let update_wait = |wait: &mut Duration, is_waiting: bool| {
            *wait =
                if is_waiting { *wait + member.config.heartbeat_interval } else { Duration::ZERO };
        };
        let is_probing = waits.confirmation >= member.config.election_timeout / 2;
        let needs_leader = is_probing
            || waits.recovers_at == u64::MAX
            || member.raft.status.pending.load(Ordering::Relaxed) > 0
            || self.reads.next_attempt().is_some()
            || member.leases.renewals.lock().tasks > 0;
        let is_follower = self.node.leader().is_some_and(|leader| leader != member.member_id);
        update_wait(&mut waits.leader, self.node.leader().is_none());
        update_wait(&mut waits.confirmation, is_follower && needs_leader);
        update_wait(&mut waits.appended, self.applied < self.node.last_index());
        let is_behind = self.applied < self.node.commit().max(waits.read_index);
        update_wait(&mut waits.committed, is_behind && !self.node.is_sole_voter());
        waits.ticks += 1;
        if (is_probing || waits.recovers_at == u64::MAX) && waits.ticks.is_multiple_of(PROBE_TICKS)
        {
            // Probe the leader with a read index request. Incoming heartbeats and entries prove nothing, because the
            // link may work only in the inbound direction.
            self.node.read_index();
        }
        self.waits.needs_update = true;
    }

    /// Called after each batch of events.
    pub(super) fn update_impairments(&mut self) {
        if !std::mem::take(&mut self.waits.needs_update) {
            return;
        }
        let config = &self.member.config;
        let lifecycle = &self.member.lifecycle;
        let election_timeout = config.election_timeout;
        let is_electing = self.waits.leader >= 3 * election_timeout / 2;
        // A follower gives up on a silent leader within two election timeouts.
        let is_cut_off = self.waits.confirmation >= CUT_OFF_MIN.max(2 * election_timeout);
        let is_behind = self.waits.committed >= election_timeout;
        if self.node.is_sole_voter() {
            self.waits.recovers_at = 0;
        } else if (is_electing || is_cut_off || is_behind) && lifecycle.is_published() {
            self.waits.recovers_at = u64::MAX;
        }
        for (impairment, is_set) in [
            // etcd ends the streams that require a leader after two to three election timeouts.
            (Impairment::NoLeader, self.waits.leader >= 3 * election_timeout),
            (Impairment::Stalled, self.waits.appended >= config.request_timeout()),
            (Impairment::Electing, is_electing),
            (Impairment::CutOff, is_cut_off),
            (Impairment::Behind, is_behind),
            (Impairment::Recovering, self.applied < self.waits.recovers_at),
        ] {
            self.waits.needs_update |= is_set;
            let has_begun = lifecycle.advance(Transition::Set(impairment, is_set)) && is_set;
            if has_begun && !matches!(impairment, Impairment::NoLeader | Impairment::Recovering) {
                tracing::warn!(
                    "applied-index" = self.applied,
                    "commit-index" = self.node.commit(),
                    "last-index" = self.node.last_index(),
                    "own-sync-waits" = ?self.node.disk_wait_time(),
                    "{}", lifecycle.phase()
                );
            }
        }
    }
}

//! Decides which applied entries to retain in the log for followers that are slow, offline or receiving a snapshot.

use std::time::Duration;

use etched_proto::MemberId;
use etched_wal::SnapshotMark;

use super::Node;
use crate::CATCH_UP_ENTRIES;
use crate::log::RetainedEntries;
use crate::spilled_entries::Spill;

/// Minimum time for which the entries after a snapshot are retained once the peer has received the snapshot, because
/// the peer needs time to install it. etcd uses the same value.
const HOLD_AFTER_SNAPSHOT: Duration = Duration::from_secs(30);

/// Maximum size of the entries kept in memory for a follower that is receiving a snapshot. Older entries move to the
/// [`Spill`]. If spilling fails, the follower needs another snapshot, for which the limit doubles.
const HOLD_BYTES: usize = 512 << 20;
/// Upper bound for the doubling of `HOLD_BYTES`.
const HOLD_BYTES_MAX: usize = 2 << 30;
/// Maximum number and size of the entries that a leader retains because they are not in the database file yet.
const UNSTORED_MAX: u64 = 1 << 20;
const UNSTORED_BYTES_MAX: usize = 320 << 20;
/// Time after which a peer's doubled limit is reset.
const HOLD_LIMIT_TTL: Duration = Duration::from_secs(600);

/// The entries retained for a follower that is receiving a snapshot.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SnapshotHold {
    retained: RetainedEntries,
    since: Duration,
    until: Duration,
    /// How long the entries are retained while the follower makes no progress.
    timeout: Duration,
}

impl Node {
    /// Sets where a leader stores the entries after a snapshot when they exceed the memory limit.
    pub fn set_spill(&mut self, spill: Box<dyn Spill>) {
        self.raw.mut_store().spilled.spill = Some(spill);
    }

    /// Reports that `index` is the highest index at which a snapshot can be created. A leader retains the entries after
    /// `index`, because a follower needs them after installing such a snapshot. If this method is never called, the
    /// applied index is used instead.
    pub fn set_stored(&mut self, index: u64) {
        debug_assert!(self.stored <= Some(index), "the stored index went back to {index}");
        self.stored = Some(index);
    }

    /// Lets a leader retain all entries that a follower lacks, even more than [`crate::Config::catch_up_entries`], as
    /// long as the in-memory log does not exceed `bytes_max` bytes.
    pub fn set_backlog_bytes_max(&mut self, bytes_max: usize) {
        self.raw.mut_store().backlog_bytes_max = bytes_max;
    }

    /// Raises the size limit for the newest [`crate::Config::catch_up_entries`] entries to `bytes_max`, unless all
    /// members are known to have them. This also applies to a follower, because it may be the next leader. The
    /// `bytes_for_snapshot` limit of [`Self::limit_memory`] also applies.
    pub fn set_catch_up_bytes_max(&mut self, bytes_max: usize) {
        self.raw.mut_store().catch_up_bytes_max = bytes_max;
    }

    /// Reports that the store has applied everything up to `index`. Entries that no follower needs are removed from
    /// memory, see [`crate::Config::catch_up_entries`].
    pub fn applied(&mut self, index: u64) {
        debug_assert!(self.stored <= Some(index), "the database is ahead of applied entry {index}");
        self.raw.advance_apply_to(index);
        self.advance_holds(index);
        let keep = if self.is_alone() { 0 } else { self.config.catch_up_entries };
        let unstored = self.stored.filter(|_| self.is_leader() && !self.is_alone()).map(|stored| {
            let above = stored.max(index.saturating_sub(UNSTORED_MAX));
            RetainedEntries { above, bytes_max: UNSTORED_BYTES_MAX }
        });
        let now = self.now;
        let progress = self.raw.raft.prs();
        // Stop retaining entries for followers that have left the cluster, or that were not sent a snapshot after all.
        let is_waiting = |peer: u64, until: Duration| {
            progress
                .get(peer)
                .is_some_and(|peer_progress| peer_progress.pending_snapshot != 0 || now < until)
        };
        self.snapshot_holds.retain(|peer, hold| is_waiting(*peer, hold.until + HOLD_LIMIT_TTL));
        let followers =
            progress.iter().filter(|(id, _)| self.is_leader() && **id != self.config.id.get());
        // A new leader knows nothing about a silent follower, except what the previous leader announced.
        let log = self.raw.store();
        let backlog = followers.filter_map(|(_, peer_progress)| {
            log.backlog_after(peer_progress.matched)
                .or_else(|| log.backlog_after(peer_progress.matched.max(self.replicated)))
        });
        let backlog = backlog.min_by_key(|backlog| backlog.above);
        let active =
            self.snapshot_holds.iter().filter(|(peer, hold)| is_waiting(**peer, hold.until));
        let active = active.map(|(_, hold)| hold.retained);
        let is_in_log = |above: &u64| above + 1 >= self.raw.raft.raft_log.first_index();
        let spill_above = active.clone().map(|retained| retained.above).filter(is_in_log).min();
        let holds = || active.clone().chain(unstored).chain(backlog);
        let retained = holds().map(|retained| retained.above).min().map(|above| RetainedEntries {
            above,
            bytes_max: holds().map(|retained| retained.bytes_max).max().unwrap_or_default(),
        });
        self.raw.mut_store().set_spill_above(spill_above);
        self.raw.mut_store().replicated = self.replicated_index();
        self.raw.mut_store().trim(index, keep, retained);
        self.free_replicated_entries(index);
    }

    /// Reports whether the snapshot for `peer` has arrived.
    pub fn report_snapshot(&mut self, peer: MemberId, delivered: bool) {
        let peer = peer.get();
        let status =
            if delivered { raft::SnapshotStatus::Finish } else { raft::SnapshotStatus::Failure };
        self.raw.report_snapshot(peer, status);
        if let Some(hold) = self.snapshot_holds.get_mut(&peer) {
            // Installing the snapshot is expected to take no longer than sending it.
            hold.timeout = self.now.saturating_sub(hold.since).max(HOLD_AFTER_SNAPSHOT);
            hold.until = if delivered { self.now + hold.timeout } else { self.now };
        }
    }

    /// Offers a snapshot at `mark` for `peer`. The `MsgSnap` is sent immediately, or later if the peer is inactive. The
    /// caller must keep the snapshot until then.
    ///
    /// Returns false if the peer no longer needs the snapshot, or if the log starts after it. The caller can then drop
    /// the snapshot.
    ///
    /// A later offer replaces an earlier one. A `MsgSnap` for the earlier offer may still be pending, so the caller
    /// must check its index.
    #[must_use]
    pub fn offer_snapshot(&mut self, peer: MemberId, mark: &SnapshotMark) -> bool {
        let peer = peer.get();
        if !self.is_leader()
            || peer == self.config.id.get()
            || self.raw.raft.prs().get(peer).is_none()
        {
            return false;
        }
        self.raw.mut_store().set_snapshot(peer, crate::convert::mark_to_raft(mark));
        self.raw.raft.send_append(peer);
        let progress = self.raw.raft.prs().get(peer).expect("the peer's progress was found above");
        let is_sent = progress.pending_snapshot == mark.index;
        let log = &self.raw.raft.raft_log;
        let log_reaches = progress.next_idx >= log.first_index();
        let is_kept = !is_sent && !log_reaches && self.raw.store().has_snapshot(peer);
        if is_sent || is_kept {
            let until = self.now + HOLD_AFTER_SNAPSHOT;
            let bytes_max = self.snapshot_holds.get(&peer).map_or(HOLD_BYTES, |before| {
                let is_retry = before.retained.above < mark.index;
                (before.retained.bytes_max << usize::from(is_retry)).min(HOLD_BYTES_MAX)
            });
            let retained = RetainedEntries { above: mark.index, bytes_max };
            self.snapshot_holds.insert(
                peer,
                SnapshotHold { retained, since: self.now, until, timeout: HOLD_AFTER_SNAPSHOT },
            );
        } else {
            self.raw.mut_store().remove_snapshot(peer);
        }
        is_sent || is_kept
    }

    /// Frees spilled entries that no follower needs, even when no entries are being applied.
    pub(super) fn tick_spill(&mut self) {
        if self.raw.store().spilled.first().is_some() {
            self.applied(self.raw.raft.raft_log.applied());
        }
    }

    /// For each follower that is catching up after a snapshot, releases the retained entries up to the follower's
    /// matched index, and extends the deadline for retaining the rest.
    fn advance_holds(&mut self, applied: u64) {
        for (peer, hold) in &mut self.snapshot_holds {
            let matched = self.raw.raft.prs().get(*peer).map_or(0, |progress| progress.matched);
            let is_lagging = applied.saturating_sub(matched) > CATCH_UP_ENTRIES as u64;
            if matched > hold.retained.above && (is_lagging || self.raw.store().is_oversized()) {
                hold.retained.above = matched;
                hold.until = self.now + hold.timeout;
            }
        }
    }
}

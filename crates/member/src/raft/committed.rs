//! Submits committed entries to apply, and reports the progress of apply and of the database file to raft.
//!
//! A membership change also affects the raft node, so the raft thread applies it itself once all earlier entries are
//! applied. This needs no disk reads. Later entries wait until then.

use std::sync::atomic::Ordering;

use etched_cluster::conf_change;
use etched_consensus::{Entry, EntryKind};
use etched_wal::disk::Disk;

use super::{Fatal, RaftThread};
use crate::apply::thread::Job;
use crate::cluster::report;
use crate::state::clock;

/// For a member that lags by more than `--snapshot-catchup-entries`, the leader retains entries up to twice the size of
/// the store, or up to this many bytes if that is more. Beyond that limit, a snapshot costs the member less time and
/// space than the entries.
const BACKLOG_BYTES_MIN: usize = 16 << 20;

impl<D: Disk> RaftThread<D> {
    /// Queues `entries` for apply, after any pending ones. Returns whether any entries were submitted.
    pub(super) fn submit_to_apply(&mut self, entries: Vec<Entry>) -> Result<bool, Fatal> {
        if let Some(last) = entries.last() {
            assert_eq!(entries[0].index, self.last_committed + 1, "committed entries have a gap");
            self.last_committed = last.index;
            let bytes = entries.iter().map(|entry| entry.data.len()).sum();
            self.member.raft.status.unapplied_bytes.fetch_add(bytes, Ordering::AcqRel);
            // A Status request that follows a response must report at least the index of that response's entry.
            self.update_status();
            crate::store::database::removals::append(&mut self.committed, entries);
        }
        let queued_before = self.committed.len();
        // Stop while a snapshot is being installed, because its membership is newer than any pending change.
        while !self.committed.is_empty() && !self.node.is_installing() {
            let is_request = |entry: &&Entry| entry.kind == EntryKind::Normal;
            match self.committed.iter().take_while(is_request).count() {
                0 if self.committed[0].index > self.applied + 1 => break,
                0 => {
                    let entry = self.committed.remove(0);
                    self.apply_conf_change(&entry)?;
                }
                count => {
                    let later = self.committed.split_off(count);
                    let requests = std::mem::replace(&mut self.committed, later);
                    self.apply_requests(requests)?;
                }
            }
            self.sync_apply_progress();
        }
        debug_assert!(
            self.committed.first().is_none_or(|first| first.index > self.applied),
            "an entry was applied before it was submitted"
        );
        debug_assert!(
            self.committed.last().is_none_or(|last| last.index == self.last_committed),
            "an entry overtook a membership change"
        );
        Ok(self.committed.len() < queued_before)
    }

    fn apply_requests(&self, entries: Vec<Entry>) -> Result<(), Fatal> {
        if self.starting || self.node.syncs_inline() {
            return self.apply.drain()?.apply.apply(&entries, || false);
        }
        if let Some(last) = entries.last() {
            self.member.timings.committed(last.index);
        }
        self.apply.push(Job::Entries(entries));
        Ok(())
    }

    fn apply_conf_change(&mut self, entry: &Entry) -> Result<(), Fatal> {
        let change = conf_change::decode(entry)?;
        let node = &mut self.node;
        let apply_in_raft = || node.apply_conf_change(&change);
        let result = self.apply.lock().apply.apply_conf_change(entry, &change, apply_in_raft)?;
        // Update the status now. Reads must see that this is no longer a single-member cluster before a new member can
        // acknowledge a write.
        self.update_status();
        // Wake the apply thread. If this was a single-member cluster until now, that thread is unaware of any
        // compaction in progress.
        self.apply.push(Job::Sweep);
        match &result {
            Ok((applied_change, _)) if entry.index <= self.member.raft.replayed => {
                report::without_logging(|| self.update_connections(applied_change));
            }
            Ok((applied_change, _)) => self.update_connections(applied_change),
            Err(_) => {}
        }
        if self.is_own_removal(&change) && result.is_ok() {
            // The client gets its response in `finish_own_removal`.
            self.own_removal.applied_at = Some(clock::now());
        } else if let Some(waiter) = self.waiters.take(change.id) {
            self.respond(waiter, result.map(|(_, response)| response));
        }
        Ok(())
    }

    /// Reports the applied index and the index of the database file to raft.
    pub(super) fn sync_apply_progress(&mut self) {
        let status = &self.member.raft.status;
        let stored = status.stored.load(Ordering::Acquire);
        let applied = status.applied.load(Ordering::Acquire);
        if (stored, applied) == (self.stored, self.applied) {
            return;
        }
        assert!(stored <= applied, "entry {stored} is stored but not applied");
        assert!(
            (self.applied..=self.last_committed).contains(&applied),
            "entry {applied} is applied after {}, with {} committed",
            self.applied,
            self.last_committed
        );
        debug_assert!(
            stored >= self.stored,
            "the stored index decreased from {} to {stored}",
            self.stored
        );
        if applied > self.applied {
            self.waits.on_applied();
        }
        let has_stored_more = stored != self.stored;
        self.wants_commit &= !has_stored_more;
        self.stored = stored;
        self.applied = applied;
        self.node.set_stored(stored);
        if has_stored_more {
            let useful_bytes = usize::try_from(2 * self.member.store.live_bytes())
                .unwrap_or(usize::MAX)
                .max(BACKLOG_BYTES_MIN);
            self.node
                .set_backlog_bytes_max(self.member.config.backlog_bytes_max().min(useful_bytes));
        }
        self.node.applied(applied);
        // A leader retains every entry that is not in the database file yet. Request a commit to stay within the
        // configured limit.
        let exceeds_catch_up =
            applied - stored > self.member.config.snapshot_catch_up_entries as u64;
        if exceeds_catch_up
            && self.node.is_leader()
            && !self.node.is_sole_leader()
            && !self.wants_commit
        {
            self.wants_commit = true;
            self.member.store.flush.commit_soon();
        }
    }
}

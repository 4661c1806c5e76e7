//! Decides which committed entries may be applied, and when the commit index needs a separate WAL write.
//!
//! ```text
//! committed entries ──> add ──> Output::committed
//!                        └── a membership change, and all later entries, wait until the commit index on disk covers it
//! ```
//! The commit index usually reaches the disk with the next entries, because a separate write would cost an extra fsync
//! per batch. There are two exceptions:
//!
//! 1. A membership change is applied only once the commit index on disk covers it. A restarted member therefore never
//!    reverts to an older membership than the one whose votes it has counted. Otherwise the survivor of a two-member
//!    cluster would wait forever for the removed member's vote.
//! 2. An idle member writes the commit index on the second tick after its last entries, because `--force-new-cluster`
//!    discards all entries above that index. A single-member cluster does not tick and does not need this: every entry
//!    in a sole voter's log is committed.

use std::collections::VecDeque;

use etched_wal::{Entry, EntryKind};

/// The commit index on disk, and the committed entries that wait for it.
#[derive(Debug, Default)]
pub(crate) struct Commits {
    /// The commit index on disk.
    saved: u64,
    /// The commit index in the last append that was handed to the caller. Invariant: `saved <= returned`.
    returned: u64,
    /// Index of the last entry that was added, or that the store already contains.
    last: u64,
    /// Index of the last membership change that had to wait.
    last_conf_change: u64,
    /// The committed entries that are held back. They are consecutive, begin with a membership change, and end at index
    /// `last`.
    waiting: VecDeque<Entry>,
    /// Ticks since the last append.
    idle_ticks: u32,
}

impl Commits {
    /// Creates the tracker. `saved` is the commit index in the WAL, and `applied` is the database's applied index.
    pub(crate) fn new(saved: u64, applied: u64) -> Self {
        debug_assert!(applied <= saved, "entry {applied} is applied, but only {saved} committed");
        Self { saved, returned: saved, last: applied, ..Self::default() }
    }

    /// Adds newly committed `entries`, and moves those that can be applied now to `out`.
    pub(crate) fn add(
        &mut self,
        entries: impl ExactSizeIterator<Item = Entry>,
        out: &mut Vec<Entry>,
    ) {
        out.reserve(entries.len());
        for entry in entries {
            assert_eq!(entry.index, self.last + 1, "each entry is applied once, in order");
            self.last = entry.index;
            if self.waiting.is_empty() && self.covers(&entry) {
                out.push(entry);
                continue;
            }
            if entry.kind != EntryKind::Normal {
                self.last_conf_change = entry.index;
            }
            self.waiting.push_back(entry);
        }
    }

    /// Moves the entries that no longer have to wait to `out`.
    pub(crate) fn release(&mut self, out: &mut Vec<Entry>) {
        debug_assert!(
            self.waiting.back().is_none_or(|entry| entry.index == self.last),
            "no entry overtakes a waiting membership change"
        );
        while self.waiting.front().is_some_and(|entry| self.covers(entry)) {
            out.extend(self.waiting.pop_front());
        }
    }

    fn covers(&self, entry: &Entry) -> bool {
        entry.kind == EntryKind::Normal || entry.index <= self.saved
    }

    /// Whether a membership change is waiting and no issued append carries a commit index that covers it.
    pub(crate) fn needs_append(&self) -> bool {
        self.last_conf_change > self.returned
    }

    /// Returns the membership change for which [`Self::needs_append`] is true.
    pub(crate) fn unrecorded_change(&self) -> Option<&Entry> {
        if !self.needs_append() {
            return None;
        }
        self.waiting.iter().find(|entry| entry.index == self.last_conf_change)
    }

    /// Whether `commit` should be written although there are no entries to write.
    pub(crate) fn is_due(&self, commit: u64) -> bool {
        self.needs_append() || self.idle_ticks > 1 && commit > self.returned
    }

    /// Called once for each heartbeat interval.
    pub(crate) fn tick(&mut self) {
        self.idle_ticks = self.idle_ticks.saturating_add(1);
    }

    /// Records that an append with this commit index was handed to the caller.
    pub(crate) fn append_returned(&mut self, commit: u64) {
        assert!(commit >= self.returned, "commit index {commit} follows {}", self.returned);
        self.returned = commit;
        self.idle_ticks = 0;
    }

    /// Records that an append with this commit index has reached the disk.
    pub(crate) fn append_saved(&mut self, commit: u64) {
        debug_assert!(commit <= self.returned, "an append is returned before it is saved");
        self.saved = self.saved.max(commit);
    }

    /// Discards the waiting entries, because the snapshot at `index` replaces them.
    pub(crate) fn restart_after(&mut self, index: u64) {
        assert!(index >= self.last, "snapshot {index} is older than committed entry {}", self.last);
        self.last = index;
        self.waiting.clear();
        self.last_conf_change = 0;
    }
}

//! Applied entries that a follower needs after its snapshot, but that do not fit in memory.
//!
//! Without these entries the follower would need another snapshot, which takes just as long, so the follower would
//! never catch up. [`SpilledEntries`] tracks the indexes and terms of the entries. The payloads are stored behind the
//! [`Spill`] trait, because this crate has no threads.

use std::fmt::Debug;
use std::task::Poll;

use etched_wal::Entry;

/// Stores consecutive entries outside of memory. No method may block on disk I/O.
pub trait Spill: Debug + Send {
    /// Appends an entry. Returns false if the spill has failed, or has no space.
    fn push(&mut self, entry: Entry) -> bool;

    /// Returns the previously pushed entry at `index` and some of its successors, or `None` if the spill has failed.
    /// The caller must poll again while the read is pending.
    fn read(&self, index: u64) -> Poll<Option<Vec<Entry>>>;

    /// Drops all entries, and resets any failure state.
    fn clear(&mut self);
}

/// The spilled entries, which directly precede those in memory.
#[derive(Debug, Default)]
pub(crate) struct SpilledEntries {
    pub(crate) spill: Option<Box<dyn Spill>>,
    /// The index and term of the entry that precedes the first spilled entry, followed by those of each entry that
    /// begins a new term. Empty if nothing is spilled.
    terms: Vec<(u64, u64)>,
}

impl SpilledEntries {
    pub(crate) fn first(&self) -> Option<u64> {
        self.terms.first().map(|(index, _)| index + 1)
    }

    pub(crate) fn term(&self, index: u64) -> Option<u64> {
        self.terms.iter().rev().find(|(from, _)| *from <= index).map(|(_, term)| *term)
    }

    pub(crate) fn read(&self, index: u64) -> Poll<Option<Vec<Entry>>> {
        let has_index = self.first().is_some_and(|first| first <= index);
        self.spill
            .as_ref()
            .filter(|_| has_index)
            .map_or(Poll::Ready(None), |spill| spill.read(index))
    }

    /// Appends `entry`, whose predecessor has term `prev_term`. On failure, drops all entries and returns false.
    pub(crate) fn push(&mut self, prev_term: u64, entry: Entry) -> bool {
        if self.terms.is_empty() {
            self.terms.push((entry.index - 1, prev_term));
        }
        if entry.term != prev_term {
            self.terms.push((entry.index, entry.term));
        }
        let is_kept = self.spill.as_mut().is_some_and(|spill| spill.push(entry));
        if !is_kept {
            self.clear();
        }
        is_kept
    }

    pub(crate) fn clear(&mut self) {
        if let Some(spill) = self.spill.as_mut().filter(|_| !self.terms.is_empty()) {
            spill.clear();
        }
        self.terms.clear();
    }
}

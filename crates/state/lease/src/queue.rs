//! A queue of leases, ordered by the time at which something is due.
//!
//! The caller remembers the time under which a lease is queued, so moving it takes O(log n) without a second map. Times
//! are nanoseconds since the caller's start. Leases with equal times are ordered by id.

use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub(crate) struct DueQueue {
    entries: BTreeSet<(u64, i64)>,
}

impl DueQueue {
    pub(crate) fn insert(&mut self, at: u64, id: i64) {
        let is_new = self.entries.insert((at, id));
        debug_assert!(is_new, "lease {id:x} is queued twice");
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn remove(&mut self, at: u64, id: i64) {
        self.entries.remove(&(at, id));
    }

    pub(crate) fn clear(&mut self) {
        self.entries.clear();
    }

    /// The earliest time that something is due.
    pub(crate) fn next_due(&self) -> Option<u64> {
        self.entries.first().map(|(at, _)| *at)
    }

    /// Removes and returns the earliest entry if it is due at `now`.
    pub(crate) fn pop_due(&mut self, now: u64) -> Option<i64> {
        if self.next_due()? > now {
            return None;
        }
        self.entries.pop_first().map(|(_, id)| id)
    }
}

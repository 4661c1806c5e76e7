//! An inner node's cache of key counts at old revisions.
//!
//! Counting keys at an old revision visits every leaf in which a key has since been created or deleted. A client that
//! paginates a list requests nearly the same count for each page. Caching the counts of whole subtrees leaves only the
//! two ends of the range to recount.
//!
//! Neither writes nor pruning change the count at an old revision, so the cache is cleared only when keys move between
//! nodes.

use parking_lot::Mutex;

use crate::limit;

/// Counts are cached for this many revisions, one for each paginated list that clients are reading. When the cache is
/// full, a new entry replaces the oldest entry.
const REVISIONS_MAX: usize = limit(4, 2);

/// A main revision (never 0) and the number of keys at that revision.
type Count = (i64, u64);

#[derive(Debug, Default)]
pub(super) struct CountCache(Mutex<[Count; REVISIONS_MAX]>);

impl CountCache {
    /// Returns the cached count at `main`, which must precede the last change to the node's keys.
    pub(super) fn get(&self, main: i64) -> Option<usize> {
        let counts = self.0.lock();
        counts.iter().find(|(at, _)| *at == main && main > 0).map(|&(_, count)| count as usize)
    }

    pub(super) fn insert(&self, main: i64, count: usize) {
        let mut counts = self.0.lock();
        if counts.iter().all(|(at, _)| *at != main) {
            counts.rotate_right(1);
            counts[0] = (main, count as u64);
        }
    }

    /// Called when keys have moved between this node and another one.
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }
}

/// A cloned node holds the same keys, so the cached counts remain valid.
impl Clone for CountCache {
    fn clone(&self) -> Self {
        Self(Mutex::new(*self.0.lock()))
    }
}

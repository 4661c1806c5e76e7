//! Counts that an inner node remembers for old revisions.
//!
//! To count keys at an old revision, the index looks into every leaf in which a key appeared or vanished since. A
//! client that reads a list page by page asks for nearly the same count each time. With remembered counts of whole
//! subtrees, only the two ends of the range are counted again.
//!
//! Writes do not change the count at an old revision, and neither does pruning. So a count is dropped only when keys
//! move between nodes.

use parking_lot::Mutex;

use crate::limit;

/// Counts are cached for this many revisions, one for each paginated list that clients are reading. A further revision
/// replaces the oldest.
const REVISIONS_MAX: usize = limit(4, 2);

/// A main revision, which is never 0, and the number of keys at it.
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

/// A copy of a node has the same keys.
impl Clone for CountCache {
    fn clone(&self) -> Self {
        Self(Mutex::new(*self.0.lock()))
    }
}

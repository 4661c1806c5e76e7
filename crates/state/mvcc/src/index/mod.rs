//! The key index: an ordered tree that maps each key to its changes, with subtree counts.
//!
//! ```text
//! Tree ── Child{node, sums} ── Inner{separators, children} ── Leaf{keys, latest, older}
//! ```
//! Clones of a tree share reference-counted nodes, which are copied on write. A clone therefore costs O(1), and writers
//! copy nodes only while a clone exists.
//!
//! Invariants:
//! - A key's changes are in ascending order. The latest is in the leaf itself, and older ones are in the leaf's
//!   history.
//! - A child's `sums` summarize its subtree: the number of live keys, the number of keys with something to prune, the
//!   sizes of keys and values, and the latest revision that created or deleted a key. Counting keys at an old revision
//!   descends only into subtrees in which a key has been created or deleted since.
//! - An inner node caches its counts at old revisions (see `counts`) until a key moves into or out of it. A repeated
//!   count at such a revision visits only the two ends of the range.
//! - Only the root can be empty. Small adjacent nodes are merged during pruning.
//!
//! The index stores keys and metadata, but no records.

mod build;
mod counts;
mod entries;
mod entry;
mod history;
mod keys;
mod leaf;
mod node;
mod saved;
#[cfg(test)]
mod shape_tests;
#[cfg(test)]
mod tests;

use std::ops::ControlFlow;

use crate::record::Revision;

pub(crate) use build::{Builder, BuiltIndex};
pub(crate) use entry::Entry;
pub(crate) use leaf::Usage;
pub use saved::SavedIndex;
pub(crate) use saved::{LEASE_BYTES, encode_change};

use leaf::Leaf;
use node::{Child, Inner, Node, Span};

/// The keys that a request covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyRange<'a> {
    /// One key.
    One(&'a [u8]),
    /// All keys from `from` on, and below `until` if there is one.
    Range { from: &'a [u8], until: Option<&'a [u8]> },
}

impl<'a> KeyRange<'a> {
    /// Creates a range from the `key` and `range_end` fields of a request. An empty `range_end` selects a single key,
    /// and `\0` means that there is no upper bound.
    pub(crate) fn new(key: &'a [u8], range_end: &'a [u8]) -> Self {
        match range_end {
            [] => Self::One(key),
            [0] => Self::Range { from: key, until: None },
            _ => Self::Range { from: key, until: Some(range_end) },
        }
    }

    pub(crate) const ALL: Self = Self::Range { from: &[], until: None };

    fn span(self) -> Span<'a> {
        let Self::Range { from, until } = self else { unreachable!("only a key range has a span") };
        Span { from: Some(from).filter(|from| !from.is_empty()), until }
    }
}

/// The highest possible main revision. A read at this revision sees the current keys.
pub(crate) const LATEST: i64 = i64::MAX;

#[derive(Debug, Clone)]
pub(crate) struct Tree {
    root: Child,
}

impl Default for Tree {
    fn default() -> Self {
        Self { root: Child::new(Node::Leaf(Leaf::default())) }
    }
}

impl Tree {
    /// Number of keys that exist now.
    pub(crate) fn live_keys(&self) -> usize {
        self.root.sums.live
    }

    /// See [`Reader::key_bytes`](crate::Reader::key_bytes).
    pub(crate) fn key_bytes(&self) -> usize {
        self.root.sums.key_bytes
    }

    /// Returns the change of `key` that is visible at main revision `main`, or `None` if the key did not exist then.
    pub(crate) fn at(&self, key: &[u8], main: i64) -> Option<Entry> {
        self.root.find(key).and_then(|(leaf, slot)| leaf.at(slot, main))
    }

    /// Whether the key was deleted and then put again within the main revision of `entry`.
    pub(crate) fn is_recreated(&self, key: &[u8], entry: Entry) -> bool {
        let Some((leaf, slot)) = self.root.find(key) else { return false };
        std::iter::successors(Some(entry), |later| leaf.before(slot, *later))
            .take_while(|change| change.main() == entry.main())
            .any(|change| !change.is_live())
    }

    /// Records a change, which must be the newest in the store. `put` is the `tail` size of the new record (see
    /// [`Entry`]), or `None` for a deletion. Returns the key's previous change, which may be a tombstone.
    pub(crate) fn write(
        &mut self,
        key: &[u8],
        revision: Revision,
        put: Option<u32>,
    ) -> Option<Entry> {
        let (before, split) = self.root.write(key, revision, put);
        if let Some((separator, right)) = split {
            let left = self.root.clone();
            let separators = std::iter::once(separator.as_slice());
            let root = Inner::from_children(vec![left, right], separators);
            self.root = Child::new(Node::Inner(root));
        }
        before
    }

    /// Number of `keys` that exist at the main revision `main`.
    pub(crate) fn count(&self, keys: KeyRange<'_>, main: i64) -> usize {
        match keys {
            KeyRange::One(key) => usize::from(self.at(key, main).is_some()),
            KeyRange::Range { .. } => self.root.count(keys.span(), main),
        }
    }

    /// The space that a range of keys uses. This takes logarithmic time.
    pub(crate) fn usage(&self, keys: KeyRange<'_>) -> Usage {
        let mut sum = Usage::default();
        self.root.add_usage(keys.span(), &mut sum);
        sum
    }

    /// Offers a range to `accept` in runs, in order, each with its first key, its last key and its usage. A run that
    /// `accept` declines is offered again in smaller runs. It must accept a single key.
    pub(crate) fn visit_usage<'a>(
        &'a self,
        keys: KeyRange<'_>,
        mut accept: impl FnMut(&'a [u8], &'a [u8], Usage) -> bool,
    ) {
        self.root.visit_usage(keys.span(), &mut accept);
    }

    /// Calls `visit` for each of `keys` that exists at the main revision `main`, in order, until `visit` breaks.
    pub(crate) fn visit<'a>(
        &'a self,
        keys: KeyRange<'_>,
        main: i64,
        mut visit: impl FnMut(&'a [u8], Entry) -> ControlFlow<()>,
    ) {
        let _ = match keys {
            KeyRange::One(key) => {
                let found = self.root.find(key);
                let found = found.and_then(|(leaf, slot)| Some((leaf, slot, leaf.at(slot, main)?)));
                found.map_or(ControlFlow::Continue(()), |(leaf, slot, entry)| {
                    visit(leaf.key(slot), entry)
                })
            }
            KeyRange::Range { .. } => self.root.visit(keys.span(), main, &mut visit),
        };
    }

    /// Calls `visit` for each change, ordered by key and then revision, until it breaks. Starts at revision `from` of
    /// `key`.
    pub(crate) fn visit_changes<'a>(
        &'a self,
        key: &[u8],
        from: Revision,
        mut visit: impl FnMut(&'a [u8], Entry) -> ControlFlow<()>,
    ) {
        let _ = self.root.visit_changes((key, from), &mut visit);
    }

    /// Calls `visit` for each of `keys`, even if it is deleted, with its changes from the revision `from` on.
    pub(crate) fn visit_histories(
        &self,
        keys: KeyRange<'_>,
        from: Revision,
        mut visit: impl FnMut(&[u8], &mut dyn Iterator<Item = Entry>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        let mut visit = |leaf: &Leaf, slot| visit(leaf.key(slot), &mut leaf.changes(slot, from));
        match keys {
            KeyRange::One(key) => self
                .root
                .find(key)
                .map_or(ControlFlow::Continue(()), |(leaf, slot)| visit(leaf, slot)),
            KeyRange::Range { .. } => self.root.visit_slots(keys.span(), &mut visit),
        }
    }

    /// Removes the changes that are not visible at `compact_revision` or later, starting at key `from`.
    ///
    /// Each key keeps its newest change up to `compact_revision`, unless that is a tombstone below `compact_revision`.
    /// The removed revisions are appended to `dropped`, in ascending order for each key. Stops after about `budget`
    /// removed revisions and checked keys, and returns the key at which to resume.
    pub(crate) fn sweep(
        &mut self,
        from: &[u8],
        compact_revision: i64,
        mut budget: usize,
        dropped: &mut Vec<Revision>,
    ) -> Option<Vec<u8>> {
        let from = Some(from).filter(|from| !from.is_empty());
        let live = self.live_keys();
        let resume = self.root.sweep(from, compact_revision, &mut budget, dropped);
        while let Node::Inner(inner) = &*self.root.node {
            match inner.single_child() {
                Some(child) => self.root = child.clone(),
                None if self.root.sums.live + self.root.sums.dirty > 0 => break,
                None => *self = Self::default(),
            }
        }
        assert_eq!(self.live_keys(), live, "a compaction removes no key that exists");
        resume
    }
}

//! Finds the watchers of a key: a hash table for single keys and a tree for ranges.

use bytes::Bytes;
use rustc_hash::FxHashMap;

use super::interval::{Interval, IntervalTree};

/// The keys of a watcher.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Span {
    Key(Bytes),
    Range(Interval),
}

impl Span {
    /// Like [`Self::as_requested`], but borrows the keys.
    pub(super) fn as_slices(&self) -> (&[u8], &[u8]) {
        match self {
            Self::Key(key) => (key, b""),
            Self::Range(Interval { start, end }) => (start, end.as_deref().unwrap_or(b"\0")),
        }
    }

    /// Returns the key and the range end in the form that a request uses.
    pub(super) fn as_requested(&self) -> (Bytes, Bytes) {
        match self {
            Self::Key(key) => (key.clone(), Bytes::new()),
            Self::Range(Interval { start, end }) => {
                (start.clone(), end.clone().unwrap_or(Bytes::from_static(b"\0")))
            }
        }
    }
}

/// Maps each span to a list of items. An item is removed by its position in that list.
#[derive(Debug)]
pub(super) struct Index<T> {
    keys: FxHashMap<Bytes, Vec<T>>,
    ranges: IntervalTree<T>,
}

impl<T: Copy> Index<T> {
    pub(super) fn new() -> Self {
        Self { keys: FxHashMap::default(), ranges: IntervalTree::new() }
    }

    /// Adds an item and returns its position in the span's list.
    pub(super) fn insert(&mut self, span: &Span, item: T) -> usize {
        let items = match span {
            Span::Key(key) => self.keys.entry(key.clone()).or_default(),
            Span::Range(range) => self.ranges.entry(range),
        };
        if items.is_empty() {
            items.reserve_exact(1);
        }
        items.push(item);
        items.len() - 1
    }

    /// Removes the item at `position` in the span's list. If another item was moved into that position, returns the
    /// moved item.
    pub(super) fn remove(&mut self, span: &Span, position: usize) -> Option<T> {
        let items = match span {
            Span::Key(key) => self.keys.get_mut(key),
            Span::Range(range) => self.ranges.get_mut(range),
        };
        let items = items.expect("the span of an inserted item is in the index");
        items.swap_remove(position);
        let moved = items.get(position).copied();
        if items.is_empty() {
            match span {
                Span::Key(key) => drop(self.keys.remove(key)),
                Span::Range(range) => self.ranges.remove(range),
            }
        }
        moved
    }

    /// Calls `visit` for each item that watches `key`, once.
    pub(super) fn visit(&self, key: &[u8], visit: &mut (impl FnMut(T) + ?Sized)) {
        if let Some(items) = self.keys.get(key) {
            items.iter().for_each(|item| visit(*item));
        }
        self.ranges.visit(key, &mut |items| items.iter().for_each(|item| visit(*item)));
    }
}

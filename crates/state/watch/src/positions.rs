//! The events of one watcher, as indexes into a list that several watchers share.

use std::ops::Range;

/// Ascending indexes, stored as runs. A watcher's part of a range deletion is one run, however many keys it has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Positions {
    earlier: Vec<Range<usize>>,
    /// Kept apart, so that a single run needs no allocation.
    last: Range<usize>,
}

impl Positions {
    pub(super) const fn one(position: usize) -> Self {
        Self { earlier: Vec::new(), last: position..position + 1 }
    }

    pub(super) fn push(&mut self, position: usize) {
        if self.last.end != position {
            let run = std::mem::replace(&mut self.last, position..position);
            self.earlier.extend((!run.is_empty()).then_some(run));
        }
        self.last.end += 1;
    }

    /// Returns the index if there is exactly one.
    pub(super) fn single(&self) -> Option<usize> {
        (self.earlier.is_empty() && self.last.len() == 1).then_some(self.last.start)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = usize> {
        self.earlier.iter().cloned().flatten().chain(self.last.clone())
    }
}

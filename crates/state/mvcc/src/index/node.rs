//! Nodes of the index. A node is changed in place while it has one owner, and copied otherwise.

use std::ops::ControlFlow;
use std::sync::Arc;

use crate::limit;
use crate::record::Revision;

use super::Entry;
use super::counts::CountCache;
use super::keys::{KeyList, grow};
use super::leaf::{Leaf, SubtreeStats, Usage};

/// Maximum number of children of an inner node.
pub(super) const CHILDREN_MAX: usize = limit(64, 6);
/// An inner node is also split when its separators exceed this many bytes.
const SEPARATOR_BYTES_MAX: usize = 64 << 10;

#[derive(Debug, Clone)]
pub(super) enum Node {
    Leaf(Leaf),
    Inner(Inner),
}

/// A subtree and its aggregate statistics.
#[derive(Debug, Clone)]
pub(super) struct Child {
    pub(super) node: Arc<Node>,
    pub(super) sums: SubtreeStats,
}

/// An inner node. The keys of child `i` are at least separator `i - 1` and less than separator `i`.
#[derive(Debug, Clone, Default)]
pub(super) struct Inner {
    separators: KeyList,
    children: Vec<Child>,
    count_cache: CountCache,
}

/// The upper half of a split node, with the lower bound of its keys.
pub(super) type Split = (Vec<u8>, Child);

/// The key where an interrupted sweep continues.
pub(super) type ResumeKey = Vec<u8>;

/// The keys in `from..until`. A missing bound means that there is no limit.
#[derive(Debug, Clone, Copy)]
pub(super) struct Span<'a> {
    pub(super) from: Option<&'a [u8]>,
    pub(super) until: Option<&'a [u8]>,
}

impl Child {
    pub(super) fn new(node: Node) -> Self {
        let sums = node.sums();
        Self { node: Arc::new(node), sums }
    }

    /// See [`Leaf::write`].
    pub(super) fn write(
        &mut self,
        key: &[u8],
        revision: Revision,
        put: Option<u32>,
    ) -> (Option<Entry>, Option<Split>) {
        let node = Arc::make_mut(&mut self.node);
        let before = match node {
            Node::Leaf(leaf) => {
                let before = leaf.write(key, revision, put);
                self.sums = leaf.sums();
                before
            }
            Node::Inner(inner) => inner.write(key, revision, put, &mut self.sums),
        };
        let split = node.split_if_over_full();
        if split.is_some() {
            self.sums = node.sums();
        }
        (before, split)
    }

    pub(super) fn find(&self, key: &[u8]) -> Option<(&Leaf, usize)> {
        let mut node = &*self.node;
        loop {
            match node {
                Node::Leaf(leaf) => return leaf.find(key).map(|slot| (leaf, slot)),
                Node::Inner(inner) => node = &inner.children[inner.child_index(key)].node,
            }
        }
    }

    /// Returns the lowest key in the subtree. Must not be called on an empty root.
    fn first_key(&self) -> &[u8] {
        let mut node = &*self.node;
        loop {
            match node {
                Node::Leaf(leaf) => return leaf.key(0),
                Node::Inner(inner) => node = &inner.children[0].node,
            }
        }
    }

    /// Returns the highest key in the subtree. Must not be called on an empty root.
    fn last_key(&self) -> &[u8] {
        match &*self.node {
            Node::Leaf(leaf) => leaf.key(leaf.len() - 1),
            Node::Inner(inner) => inner.children[inner.children.len() - 1].last_key(),
        }
    }

    /// Adds the usage of the keys of the span to `sum`.
    pub(super) fn add_usage(&self, span: Span<'_>, sum: &mut Usage) {
        match &*self.node {
            _ if span.is_unbounded() => sum.add(self.sums.usage()),
            Node::Leaf(leaf) => {
                let slots = leaf.slots(span.from, span.until);
                leaf.usages()[slots].iter().for_each(|usage| sum.add(*usage));
            }
            Node::Inner(inner) => {
                inner.children_in(span).for_each(|(child, span)| child.add_usage(span, sum));
            }
        }
    }

    /// See [`Tree::visit_usage`](super::Tree::visit_usage).
    pub(super) fn visit_usage<'a>(
        &'a self,
        span: Span<'_>,
        accept: &mut impl FnMut(&'a [u8], &'a [u8], Usage) -> bool,
    ) {
        match &*self.node {
            Node::Leaf(leaf) => {
                let usages = leaf.usages();
                for slot in leaf.slots(span.from, span.until) {
                    accept(leaf.key(slot), leaf.key(slot), usages[slot]);
                }
            }
            Node::Inner(inner) => {
                for (child, span) in inner.children_in(span) {
                    let is_accepted = span.is_unbounded()
                        && accept(child.first_key(), child.last_key(), child.sums.usage());
                    if !is_accepted {
                        child.visit_usage(span, accept);
                    }
                }
            }
        }
    }

    /// Number of keys of the span that exist at the main revision `main`.
    pub(super) fn count(&self, span: Span<'_>, main: i64) -> usize {
        if self.sums.liveness_changed_at <= main && span.is_unbounded() {
            return self.sums.live;
        }
        match &*self.node {
            Node::Leaf(leaf) => {
                let slots = leaf.slots(span.from, span.until);
                slots.filter(|&slot| leaf.at(slot, main).is_some()).count()
            }
            Node::Inner(inner) if span.is_unbounded() => inner.cached_count(main),
            Node::Inner(inner) => inner.count(span, main),
        }
    }

    /// Returns whether the subtree statistics or cached counts show that no key exists at main revision `main`.
    fn is_known_empty(&self, main: i64) -> bool {
        match &*self.node {
            _ if self.sums.liveness_changed_at <= main => self.sums.live == 0,
            Node::Leaf(_) => false,
            Node::Inner(inner) => inner.count_cache.get(main) == Some(0),
        }
    }

    /// Calls `visit` for each key of the span that exists at main revision `main`, in order.
    pub(super) fn visit<'a>(
        &'a self,
        span: Span<'_>,
        main: i64,
        visit: &mut impl FnMut(&'a [u8], Entry) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        if self.is_known_empty(main) {
            return ControlFlow::Continue(());
        }
        match &*self.node {
            Node::Leaf(leaf) => {
                for slot in leaf.slots(span.from, span.until) {
                    if let Some(entry) = leaf.at(slot, main) {
                        visit(leaf.key(slot), entry)?;
                    }
                }
            }
            Node::Inner(inner) => {
                for (child, span) in inner.children_in(span) {
                    child.visit(span, main, visit)?;
                }
            }
        }
        ControlFlow::Continue(())
    }

    /// Calls `visit` with the leaf and the slot of each key of the span, even if the key is deleted.
    pub(super) fn visit_slots(
        &self,
        span: Span<'_>,
        visit: &mut impl FnMut(&Leaf, usize) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        match &*self.node {
            Node::Leaf(leaf) => {
                leaf.slots(span.from, span.until).try_for_each(|slot| visit(leaf, slot))
            }
            Node::Inner(inner) => {
                inner.children_in(span).try_for_each(|(child, span)| child.visit_slots(span, visit))
            }
        }
    }

    /// Calls `visit` for each change, ordered by key and then revision. Starts at revision `from` of `key`.
    pub(super) fn visit_changes<'a>(
        &'a self,
        (key, from): (&[u8], Revision),
        visit: &mut impl FnMut(&'a [u8], Entry) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        match &*self.node {
            Node::Leaf(leaf) => leaf.slots(Some(key), None).try_for_each(|slot| {
                let found = leaf.key(slot);
                let from = if found == key { from } else { Revision::default() };
                leaf.changes(slot, from).try_for_each(|entry| visit(found, entry))
            }),
            Node::Inner(inner) => inner.children[inner.child_index(key)..]
                .iter()
                .try_for_each(|child| child.visit_changes((key, from), visit)),
        }
    }

    /// Prunes from the key `from` on; see [`Tree::sweep`](super::Tree::sweep).
    pub(super) fn sweep(
        &mut self,
        from: Option<&[u8]>,
        compact_revision: i64,
        budget: &mut usize,
        dropped: &mut Vec<Revision>,
    ) -> Option<ResumeKey> {
        if self.sums.dirty == 0 {
            return None;
        }
        let node = Arc::make_mut(&mut self.node);
        let resume = match node {
            Node::Leaf(leaf) => {
                let done = leaf.prune(compact_revision, budget, dropped);
                (!done).then(|| leaf.key(0).to_vec())
            }
            Node::Inner(inner) => inner.sweep(from, compact_revision, budget, dropped),
        };
        self.sums = node.sums();
        resume
    }
}

impl Span<'_> {
    fn is_unbounded(&self) -> bool {
        self.from.is_none() && self.until.is_none()
    }
}

impl Node {
    fn sums(&self) -> SubtreeStats {
        match self {
            Self::Leaf(leaf) => leaf.sums(),
            Self::Inner(inner) => inner.sums(),
        }
    }

    fn split_if_over_full(&mut self) -> Option<Split> {
        match self {
            Self::Leaf(leaf) if leaf.is_over_full() => {
                let right = leaf.split();
                let separator = separator(leaf.key(leaf.len() - 1), right.key(0));
                Some((separator, Child::new(Self::Leaf(right))))
            }
            Self::Inner(inner) if inner.is_over_full() => {
                let (separator, right) = inner.split();
                Some((separator, Child::new(Self::Inner(right))))
            }
            _ => None,
        }
    }

    fn is_empty(&self) -> bool {
        match self {
            Self::Leaf(leaf) => leaf.len() == 0,
            Self::Inner(inner) => inner.children.is_empty(),
        }
    }

    /// Merges the right sibling into this node if both are small.
    fn try_merge(&mut self, right: &Self, separator: &[u8]) -> bool {
        match (self, right) {
            (Self::Leaf(left), Self::Leaf(right)) if left.can_merge_with(right) => {
                left.append(right)
            }
            (Self::Inner(left), Self::Inner(right)) if left.can_merge_with(right) => {
                left.append(right, separator);
            }
            _ => return false,
        }
        true
    }
}

impl Inner {
    /// Makes a node from sorted children, with the lowest key of each child except the first.
    pub(super) fn from_children<'a>(
        children: Vec<Child>,
        separators: impl Iterator<Item = &'a [u8]>,
    ) -> Self {
        let mut list = KeyList::default();
        separators.for_each(|separator| list.push(separator));
        assert_eq!(list.len() + 1, children.len(), "one separator between two children");
        Self { separators: list, children, count_cache: CountCache::default() }
    }

    #[cfg(test)]
    pub(super) fn children(&self) -> &[Child] {
        &self.children
    }

    /// If a root has a single child, returns it. The child then becomes the root.
    pub(super) fn single_child(&self) -> Option<&Child> {
        if let [child] = self.children.as_slice() { Some(child) } else { None }
    }

    /// Writes a change and updates `sums`, this node's subtree statistics.
    fn write(
        &mut self,
        key: &[u8],
        revision: Revision,
        put: Option<u32>,
        sums: &mut SubtreeStats,
    ) -> Option<Entry> {
        let child_index = self.child_index(key);
        let child = &mut self.children[child_index];
        sums.subtract(child.sums);
        let (before, split) = child.write(key, revision, put);
        sums.add(child.sums);
        if let Some((separator, right)) = split {
            sums.add(right.sums);
            self.separators.insert(child_index, &separator);
            grow(&mut self.children, 1);
            self.children.insert(child_index + 1, right);
        }
        before
    }

    fn sweep(
        &mut self,
        from: Option<&[u8]>,
        compact_revision: i64,
        budget: &mut usize,
        dropped: &mut Vec<Revision>,
    ) -> Option<ResumeKey> {
        let mut child_index = from.map_or(0, |key| self.child_index(key));
        let mut from = from;
        while child_index < self.children.len() {
            if *budget == 0 {
                return Some(self.children[child_index].first_key().to_vec());
            }
            if let Some(resume) =
                self.children[child_index].sweep(from, compact_revision, budget, dropped)
            {
                return Some(resume);
            }
            from = None;
            if !self.merge_or_remove_child(child_index) {
                child_index += 1;
            }
        }
        None
    }

    /// Removes the child if it is empty, or merges it into its left sibling if both are small. Returns whether the
    /// child was removed or merged.
    fn merge_or_remove_child(&mut self, child_index: usize) -> bool {
        if !self.children[child_index].node.is_empty() {
            if child_index == 0 {
                return false;
            }
            let (left, right) = self.children.split_at_mut(child_index);
            let left = &mut left[child_index - 1];
            let right = &right[0];
            if !left.node.can_merge_with(&right.node) {
                return false;
            }
            let node = Arc::make_mut(&mut left.node);
            let merged = node.try_merge(&right.node, self.separators.get(child_index - 1));
            assert!(merged, "two nodes of one level that fit");
            left.sums = node.sums();
        }
        self.children.remove(child_index);
        if self.separators.len() > 0 {
            self.separators.remove(child_index.saturating_sub(1));
        }
        true
    }

    fn is_over_full(&self) -> bool {
        self.children.len() > CHILDREN_MAX
            || (self.separators.byte_len() > SEPARATOR_BYTES_MAX && self.children.len() > 3)
    }

    fn split(&mut self) -> (Vec<u8>, Self) {
        let half = self.children.len() / 2;
        let separators = self.separators.split_off(half);
        let separator = self.separators.get(half - 1).to_vec();
        self.separators.remove(half - 1);
        let children = self.children.split_off(half);
        self.children.shrink_to_fit();
        self.count_cache.clear();
        (separator, Self { separators, children, count_cache: CountCache::default() })
    }

    fn append(&mut self, right: &Self, separator: &[u8]) {
        let child_index = self.children.len();
        self.separators.push(separator);
        self.separators.append(&right.separators);
        self.children.extend_from_slice(&right.children);
        self.count_cache.clear();
        self.merge_or_remove_child(child_index);
    }

    fn can_merge_with(&self, right: &Self) -> bool {
        self.children.len() + right.children.len() <= CHILDREN_MAX / 2
            && self.separators.byte_len() + right.separators.byte_len() <= SEPARATOR_BYTES_MAX / 2
    }

    fn sums(&self) -> SubtreeStats {
        let mut sums = SubtreeStats::default();
        self.children.iter().for_each(|child| sums.add(child.sums));
        sums
    }

    fn count(&self, span: Span<'_>, main: i64) -> usize {
        self.children_in(span).map(|(child, span)| child.count(span, main)).sum()
    }

    /// Returns the number of keys at main revision `main`. Used when keys were created or deleted after that revision.
    fn cached_count(&self, main: i64) -> usize {
        self.count_cache.get(main).unwrap_or_else(|| {
            let count = self.count(Span { from: None, until: None }, main);
            self.count_cache.insert(main, count);
            count
        })
    }

    /// Returns the index of the child that covers `key`.
    fn child_index(&self, key: &[u8]) -> usize {
        self.separators.partition_point(|separator| separator <= key)
    }

    /// Iterates over the children that overlap the span, each with the span bounds that fall within that child.
    fn children_in<'a, 's>(
        &'a self,
        span: Span<'s>,
    ) -> impl Iterator<Item = (&'a Child, Span<'s>)> {
        let first = span.from.map_or(0, |key| self.child_index(key));
        let last =
            span.until.map_or(self.children.len().saturating_sub(1), |key| self.child_index(key));
        let children = self.children.get(first..=last).unwrap_or_default();
        children.iter().enumerate().map(move |(nth, child)| {
            let from = span.from.filter(|_| nth == 0);
            let until = span.until.filter(|_| first + nth == last);
            (child, Span { from, until })
        })
    }
}

impl Node {
    fn can_merge_with(&self, right: &Self) -> bool {
        match (self, right) {
            (Self::Leaf(left), Self::Leaf(right)) => left.can_merge_with(right),
            (Self::Inner(left), Self::Inner(right)) => left.can_merge_with(right),
            _ => false,
        }
    }
}

/// Returns the shortest key such that `left < key <= right`.
pub(super) fn separator(left: &[u8], right: &[u8]) -> Vec<u8> {
    let common = left.iter().zip(right).take_while(|(a, b)| a == b).count();
    right[..common + 1].to_vec()
}

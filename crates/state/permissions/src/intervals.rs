//! Reproduces etcd's permission check for an inverted range, whose end is before its start.
//!
//! Such a range contains no keys, but all members must agree on whether to reject a transaction that uses one. etcd
//! searches a red-black tree of the user's permissions for a permission that contains the start of the range. The
//! search skips a node's subtrees if the node's permission starts at or after the end of the range, even if a subtree
//! holds a match. The result thus depends on the shape of the tree, so this module builds the same tree, node for node.

use bytes::Bytes;

/// The index for a missing node.
const NONE: usize = usize::MAX;
const LEFT: usize = 0;
const RIGHT: usize = 1;

/// The half-open key range `start..end`. An `end` of `None` means unbounded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) start: Bytes,
    pub(crate) end: Option<Bytes>,
}

impl Span {
    /// Whether the span ends after `key`.
    pub(crate) fn ends_after(&self, key: &[u8]) -> bool {
        self.end.as_ref().is_none_or(|end| key < &end[..])
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Node {
    span: Span,
    /// The greatest end of any span in this subtree, or `None` if one is unbounded.
    max_end: Option<Bytes>,
    children: [usize; 2],
    red: bool,
}

/// A user's permissions in the order in which they were granted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IntervalTree {
    nodes: Vec<Node>,
    root: usize,
}

impl Default for IntervalTree {
    fn default() -> Self {
        Self { nodes: Vec::new(), root: NONE }
    }
}

/// Whether `end` is greater than `other`, where `None` means unbounded.
fn is_later(end: Option<&Bytes>, other: Option<&Bytes>) -> bool {
    other.is_some_and(|other| end.is_none_or(|end| end > other))
}

impl IntervalTree {
    pub(crate) fn new(spans: &[Span]) -> Self {
        let mut tree = Self { nodes: Vec::with_capacity(spans.len()), root: NONE };
        for span in spans {
            tree.insert(span.clone());
        }
        tree.compute_max_end(tree.root);
        tree
    }

    /// Whether etcd finds a permission for the range from `key` to `end`, where `end` is not after `key`.
    pub(crate) fn intersects(&self, key: &[u8], end: &[u8]) -> bool {
        self.intersects_below(self.root, key, end)
    }

    fn intersects_below(&self, at: usize, key: &[u8], end: &[u8]) -> bool {
        let Some(node) = self.nodes.get(at) else { return false };
        let [left, right] = node.children;
        if key < &node.span.start[..] {
            return self.intersects_below(left, key, end);
        }
        if node.span.ends_after(key) {
            return true;
        }
        let may_intersect = node.max_end.as_ref().is_none_or(|last| &last[..] > key);
        may_intersect
            && &node.span.start[..] < end
            && (self.intersects_below(left, key, end) || self.intersects_below(right, key, end))
    }

    fn insert(&mut self, span: Span) {
        let mut path = Vec::new();
        let mut at = self.root;
        let mut side = LEFT;
        while let Some(node) = self.nodes.get(at) {
            let ends_first = || is_later(node.span.end.as_ref(), span.end.as_ref());
            let first =
                span.start < node.span.start || span.start == node.span.start && ends_first();
            side = if first { LEFT } else { RIGHT };
            path.push(at);
            at = node.children[side];
        }
        let new = self.nodes.len();
        self.nodes.push(Node { span, max_end: None, children: [NONE; 2], red: true });
        match path.last() {
            Some(&parent) => self.nodes[parent].children[side] = new,
            None => self.root = new,
        }
        path.push(new);
        self.balance(path);
    }

    /// Restores the colours on the path to a new node: no red node has a red child.
    fn balance(&mut self, mut path: Vec<usize>) {
        while let [.., grandparent, parent, node] = path[..]
            && self.nodes[parent].red
        {
            let side = usize::from(self.nodes[grandparent].children[RIGHT] == parent);
            let uncle = self.nodes[grandparent].children[1 - side];
            self.nodes[grandparent].red = true;
            if self.nodes.get(uncle).is_some_and(|uncle| uncle.red) {
                self.nodes[uncle].red = false;
                self.nodes[parent].red = false;
                path.truncate(path.len() - 2);
                continue;
            }
            if self.nodes[parent].children[1 - side] == node {
                self.nodes[grandparent].children[side] = self.rotate(parent, side);
            }
            let top = self.rotate(grandparent, 1 - side);
            self.nodes[top].red = false;
            match path.len().checked_sub(4).map(|index| path[index]) {
                None => self.root = top,
                Some(great_grandparent) => {
                    let side =
                        usize::from(self.nodes[great_grandparent].children[RIGHT] == grandparent);
                    self.nodes[great_grandparent].children[side] = top;
                }
            }
            break;
        }
        self.nodes[self.root].red = false;
    }

    /// Rotates `node` down in the direction `side`. Returns the child that takes its place.
    fn rotate(&mut self, node: usize, side: usize) -> usize {
        let child = self.nodes[node].children[1 - side];
        self.nodes[node].children[1 - side] = self.nodes[child].children[side];
        self.nodes[child].children[side] = node;
        child
    }

    fn compute_max_end(&mut self, at: usize) -> Option<Bytes> {
        let mut last = self.nodes.get(at)?.span.end.clone();
        for child in self.nodes[at].children {
            if child != NONE {
                let child_max_end = self.compute_max_end(child);
                if is_later(child_max_end.as_ref(), last.as_ref()) {
                    last = child_max_end;
                }
            }
        }
        self.nodes[at].max_end.clone_from(&last);
        last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: u8, end: u8) -> Span {
        let end = (end != 0).then(|| Bytes::copy_from_slice(&[end]));
        Span { start: Bytes::copy_from_slice(&[start]), end }
    }

    #[test]
    fn inverted_range_lookup_matches_etcd() {
        let tree = IntervalTree::new(&[span(b'c', b'd'), span(b'x', b'z')]);
        assert!(tree.intersects(b"y", b"cc"));
        assert!(
            !tree.intersects(b"y", b"b"),
            "the first interval starts after the end of the query"
        );
        assert!(tree.intersects(b"c", b"b"));
        let other = IntervalTree::new(&[span(b'x', b'z'), span(b'c', b'd')]);
        assert!(other.intersects(b"y", b"b"), "a different insertion order gives a different tree");
    }

    /// The expected sum comes from running etcd's tree (`go.etcd.io/etcd/pkg/v3/adt` 3.7.1) on the same input.
    #[test]
    fn intersects_matches_etcd_on_random_permission_sets() {
        let mut state = 1u32;
        let mut sum = 0u64;
        let mut next = |bound: u32| {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            ((state >> 16) % bound) as u8
        };
        for round in 0..2000u64 {
            let spans: Vec<Span> = (0..next(24))
                .map(|_| {
                    let start = 1 + next(60);
                    let length = next(12);
                    span(start, if length == 11 { 0 } else { start + 1 + length })
                })
                .collect();
            let tree = IntervalTree::new(&spans);
            for query in 0..20 {
                let key = 2 + next(70);
                let end = 1 + next(u32::from(key) - 1);
                if tree.intersects(&[key], &[end]) {
                    sum += (round + 1) * (query + 1);
                }
            }
        }
        assert_eq!(sum, 175263669);
    }
}

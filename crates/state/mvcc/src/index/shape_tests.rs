//! Tests of node sizes and of the work done per step. These affect time and memory, but not responses.
//!
//! In tests, a node has at most six keys or children, and a freshly built tree has four per node.

use super::counts::CountCache;
use super::keys::grow;
use super::leaf::Leaf;
use super::*;
use crate::tests::fake::FakeRecords;

fn at(main: usize) -> Revision {
    Revision::start_of(main as i64 + 2)
}

fn put(nth: usize) -> Entry {
    Entry::successor(None, at(nth), Some(1))
}

/// Returns the `nth` key of length `bytes`. Keys of one length differ only in their last byte.
fn key(nth: usize, bytes: usize) -> Vec<u8> {
    [vec![b'k'; bytes - 1], vec![u8::try_from(nth).unwrap()]].concat()
}

fn leaf(keys: usize, bytes: usize) -> Leaf {
    let mut leaf = Leaf::default();
    (0..keys).for_each(|nth| leaf.push(&key(nth, bytes), &[put(nth)]));
    leaf
}

fn build_tree(keys: usize, bytes: usize) -> Tree {
    let mut builder = Builder::default();
    (0..keys).for_each(|nth| builder.push(&key(nth, bytes), put(nth), 0));
    Builder::finish([builder], &FakeRecords::default()).tree
}

/// The numbers of keys in the leaves, and of children in the inner nodes.
#[derive(Debug, Default)]
struct Shape {
    leaves: Vec<usize>,
    inner: Vec<usize>,
}

impl Shape {
    fn from_tree(tree: &Tree) -> Self {
        let mut shape = Self::default();
        let mut left = vec![&tree.root];
        while let Some(child) = left.pop() {
            match &*child.node {
                Node::Leaf(leaf) => shape.leaves.push(leaf.len()),
                Node::Inner(inner) => {
                    shape.inner.push(inner.children().len());
                    left.extend(inner.children());
                }
            }
        }
        shape
    }
}

#[test]
fn leaf_splits_on_key_count_or_bytes_unless_single_key() {
    for (keys, bytes, is_split) in [
        (6, 1, false),
        (7, 1, true),
        (8, 1, true),
        (2, 16 << 10, false),
        (2, (16 << 10) + 1, true),
        (1, 1 << 20, false),
    ] {
        assert_eq!(leaf(keys, bytes).is_over_full(), is_split, "{keys} keys of {bytes} bytes");
    }
}

#[test]
fn leaves_merge_when_combined_size_is_at_most_half() {
    for (left, right, bytes, is_merged) in
        [(1, 2, 1, true), (1, 3, 1, false), (1, 1, 8 << 10, true), (1, 1, (8 << 10) + 1, false)]
    {
        let fits = leaf(left, bytes).can_merge_with(&leaf(right, bytes));
        assert_eq!(fits, is_merged, "{left} and {right} keys of {bytes} bytes");
    }
}

#[test]
fn inner_node_splits_on_child_count_or_separator_bytes() {
    for (bytes, max) in [(1, 6), (16 << 10, 5), (20_000, 4), (40_000, 3)] {
        let mut tree = Tree::default();
        let mut seen = Vec::new();
        for nth in 0..60 {
            tree.write(&key(nth, bytes), at(nth), Some(1));
            seen.extend(Shape::from_tree(&tree).inner);
        }
        let sizes = (seen.iter().min(), seen.iter().max());
        assert_eq!(sizes, (Some(&2), Some(&max)), "keys of {bytes} bytes");
    }
}

#[test]
fn compacted_tree_has_no_oversized_node_or_redundant_level() {
    for (kept, bytes) in [(0, 1), (1, 1), (2, 1), (3, 1), (30, 1), (90, 1), (30, 20_000)] {
        let mut tree = build_tree(180, bytes);
        for nth in (0..180).filter(|nth| kept == 0 || nth % (180 / kept) != 0) {
            tree.write(&key(nth, bytes), at(200 + nth), None);
        }
        tree.sweep(&[], 999, usize::MAX, &mut Vec::new());
        let Shape { leaves, inner } = Shape::from_tree(&tree);
        assert!(leaves.iter().chain(&inner).all(|size| *size <= 4), "{leaves:?} {inner:?}");
        assert!(kept == 0 || !leaves.contains(&0), "{leaves:?}");
        assert!(inner.first().is_none_or(|root| *root > 1), "{kept} keys: {inner:?}");
    }
}

#[test]
fn bulk_built_tree_has_spare_capacity_and_finds_every_key() {
    for (keys, bytes, max) in (1..90).map(|keys| (keys, 1, 4)).chain([(9, 8 << 10, 2)]) {
        let tree = build_tree(keys, bytes);
        let Shape { leaves, inner } = Shape::from_tree(&tree);
        assert_eq!(leaves.iter().max(), Some(&max.min(keys)), "{keys} keys");
        assert!(inner.iter().all(|children| (2..=4).contains(children)), "{keys}: {inner:?}");
        assert!((0..keys).all(|nth| tree.at(&key(nth, bytes), LATEST).is_some()), "{keys} keys");
    }
}

#[test]
fn root_counts_keys_with_prunable_history() {
    let mut tree = build_tree(20, 1);
    let mut main = 20;
    assert_eq!(tree.root.sums.dirty, 0);
    // From the first round on, every key has an older change. The last round seals those changes.
    for round in 0..4 {
        for (before, nth) in (0..20).map(|nth| nth * 7 % 20).enumerate() {
            main += 1;
            tree.write(&key(nth, 1), at(main), Some(1));
            assert_eq!(tree.root.sums.dirty, if round == 0 { before + 1 } else { 20 });
        }
    }
    tree.write(b"new", at(200), Some(1));
    assert_eq!(tree.root.sums.dirty, 20);
    tree.write(b"only a tombstone", at(201), None);
    assert_eq!(tree.root.sums.dirty, 21);
}

#[test]
fn long_key_history_is_compacted_one_chunk_at_a_time() {
    let mut written = Tree::default();
    let mut builder = Builder::default();
    for nth in 0..100 {
        written.write(b"key", at(nth), Some(1));
        builder.push(b"key", put(nth), 0);
    }
    for mut tree in [written, Builder::finish([builder], &FakeRecords::default()).tree] {
        let mut from = Some(Vec::new());
        let mut steps = Vec::new();
        while let Some(key) = from {
            let mut dropped = Vec::new();
            from = tree.sweep(&key, 999, 1, &mut dropped);
            steps.push(dropped.len());
        }
        assert_eq!((steps.iter().max(), steps.iter().sum()), (Some(&6), 99), "{steps:?}");
    }
}

#[test]
fn count_cache_and_its_clone_keep_latest_revisions() {
    let counts = CountCache::default();
    assert_eq!(counts.get(0), None);
    for main in [5, 6, 7, 7] {
        counts.insert(main, 10 * main as usize);
    }
    assert_eq!([5, 6, 7].map(|main| counts.clone().get(main)), [None, Some(60), Some(70)]);
}

#[test]
fn full_list_grows_by_one_eighth() {
    for (len, capacity) in [(79, 80), (80, 90)] {
        let mut list = Vec::with_capacity(80);
        list.resize(len, 0_u8);
        grow(&mut list, 1);
        assert_eq!(list.capacity(), capacity);
    }
}

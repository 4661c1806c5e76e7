//! Builds the index at startup, from records read by several threads and from a saved index.
//!
//! ```text
//! records ──push──> chunks of keys and changes ─┐
//! records ──push──> chunks of keys and changes ─┴─sort by key, two threads──> leaves ──> inner nodes
//! blocks of a saved index ──────────────────────────────────────────────────────┘
//! ```
//! Sorting takes most of the time. Keys are compared in eight-byte words, which are loaded once per recursion level.
//! Dereferencing the key bytes for every comparison would instead cause a million cache misses.

use std::ops::ControlFlow;

use bytes::Bytes;

use crate::limit;
use crate::parallel::map_pair;
use crate::record::{Records, RecordsError};

use super::Tree;
use super::entry::Entry;
use super::keys::common_prefix_len;
use super::leaf::Leaf;
use super::node::{Child, Inner, Node, separator};
use super::saved::{BlockReader, SavedIndex};

/// Nodes are built with this many children or keys, so that the first writes do not split all of them.
const FILL: usize = limit(56, 4);
/// Bytes of keys at which a leaf is full.
const FILL_BYTES: usize = 16 << 10;
/// For fewer changes, a second thread costs more than it saves.
const PARALLEL_MIN: usize = limit(50_000, 8);
/// Runs of equal words up to this length are sorted by comparing keys.
const SHORT_RUN: usize = limit(24, 1);
/// Maximum number of eight-byte words to sort by before falling back to comparing whole keys.
const LEVELS_MAX: usize = limit(8, 1);

/// Maximum number of changes in a chunk.
const CHUNK: usize = limit(4096, 4);
/// Bytes of keys at which a chunk is full.
const CHUNK_BYTES: usize = 4 << 20;

/// Collects changes and builds the tree from them.
#[derive(Debug, Default)]
pub(crate) struct Builder {
    chunks: Vec<Chunk>,
    /// The common prefix of all keys. None before the first key.
    prefix: Option<Vec<u8>>,
}

/// Changes in insertion order. Chunks are bounded because a single list would be copied repeatedly as it grows, and
/// could end up using twice the memory it needs.
#[derive(Debug, Default)]
struct Chunk {
    bytes: Vec<u8>,
    ends: Vec<u32>,
    changes: Vec<Entry>,
    /// The changes that carry a lease, by their slot.
    leases: Vec<(u32, i64)>,
}

/// The result of a [`Builder`].
#[derive(Debug)]
pub(crate) struct BuiltIndex {
    pub(crate) tree: Tree,
    /// Existing keys with a lease, and their leases, in key order.
    pub(crate) leases: Vec<(Bytes, i64)>,
    /// Number of changes in the tree, and their highest main revision.
    pub(crate) changes: u64,
    pub(crate) last: i64,
}

/// The sort key of a change: the next eight bytes of its key, their length (9 if more bytes follow), and its position.
/// The position packs a chunk and a slot into one number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SortItem {
    word: u64,
    len: u8,
    position: u32,
}

/// The leaves built for one range of keys. Keys must be added in order.
#[derive(Default)]
struct Part {
    leaves: Vec<Child>,
    /// The leaf that is being filled.
    open: Leaf,
    leases: Vec<(Bytes, i64)>,
    changes: u64,
    last: i64,
}

impl Part {
    /// Adds a key with all its changes, the oldest first, and the lease of the last one.
    fn push(&mut self, key: &[u8], changes: &[Entry], lease: i64) {
        self.open.push(key, changes);
        self.changes += changes.len() as u64;
        self.last = self.last.max(changes[changes.len() - 1].main());
        if lease != 0 {
            self.leases.push((Bytes::copy_from_slice(key), lease));
        }
        if self.open.len() == FILL || self.open.key_bytes() >= FILL_BYTES {
            self.close_leaf();
        }
    }

    fn close_leaf(&mut self) {
        if self.open.len() > 0 {
            self.leaves.push(Child::new(Node::Leaf(self.open.take())));
        }
    }
}

impl BuiltIndex {
    fn from_parts(parts: [Part; 2]) -> Self {
        let mut leaves = Vec::new();
        let mut leases = Vec::new();
        let mut changes = 0;
        let mut last = 0;
        for mut part in parts {
            part.close_leaf();
            leaves.append(&mut part.leaves);
            leases.append(&mut part.leases);
            changes += part.changes;
            last = last.max(part.last);
        }
        Self { tree: Tree { root: build_inner_nodes(leaves) }, leases, changes, last }
    }
}

impl Chunk {
    fn is_full(&self) -> bool {
        self.changes.len() == CHUNK || self.bytes.len() >= CHUNK_BYTES
    }

    fn key(&self, slot: usize) -> &[u8] {
        let start = if slot == 0 { 0 } else { self.ends[slot - 1] as usize };
        &self.bytes[start..self.ends[slot] as usize]
    }
}

impl Builder {
    /// Adds a change. The changes of a key may come in any order. They are sorted by revision.
    pub(crate) fn push(&mut self, key: &[u8], change: Entry, lease: i64) {
        let prefix = self.prefix.get_or_insert_with(|| key.to_vec());
        if !key.starts_with(prefix) {
            prefix.truncate(common_prefix_len(prefix, key));
        }
        if self.chunks.last().is_none_or(Chunk::is_full) {
            let ends = Vec::with_capacity(CHUNK);
            let changes = Vec::with_capacity(CHUNK);
            self.chunks.push(Chunk { ends, changes, ..Chunk::default() });
        }
        let chunk = self.chunks.last_mut().expect("a chunk was just added if there was none");
        if lease != 0 {
            chunk.leases.push((chunk.changes.len() as u32, lease));
        }
        chunk.bytes.extend_from_slice(key);
        let end = u32::try_from(chunk.bytes.len());
        chunk.ends.push(end.expect("a chunk's keys take less than 4 GiB"));
        chunk.changes.push(change);
    }

    /// Makes the tree from the changes of several builders. Each change must have been added once. `records`
    /// supplies the second thread.
    pub(crate) fn finish(
        builders: impl IntoIterator<Item = Self>,
        records: &dyn Records,
    ) -> BuiltIndex {
        let all = Self::merge(builders);
        let (items, middle) = all.sorted(records);
        let (low, high) = items.split_at(middle);
        BuiltIndex::from_parts(map_halves(records, middle > 0, [low, high], |items| {
            let mut part = Part::default();
            let mut changes = Vec::new();
            all.groups(items).for_each(|group| all.add(&mut part, group, &mut changes));
            part
        }))
    }

    /// Like [`Self::finish`], but also merges in the older changes from a saved index.
    pub(crate) fn finish_saved(
        builders: impl IntoIterator<Item = Self>,
        records: &dyn Records,
        saved: &dyn SavedIndex,
    ) -> Result<BuiltIndex, RecordsError> {
        let all = Self::merge(builders);
        let blocks = BlockReader::new(saved)?;
        let (items, _) = all.sorted(records);
        let (middle, pivot) = blocks.middle()?;
        let (low, high) =
            items.split_at(items.partition_point(|item| all.key(item.position) <= &*pivot));
        // The pivot key's changes may begin before the middle block, so the pivot key belongs to the lower half.
        let [low, high] = map_pair(
            records,
            [(low, 0, false), (high, middle, true)],
            |(items, first, is_high)| {
                let mut part = Part::default();
                let mut newer = Vec::new();
                let mut groups = all.groups(items).peekable();
                blocks.visit(first, &mut |key, changes, lease| {
                    match (key > &*pivot, is_high) {
                        (true, false) => return ControlFlow::Break(()),
                        (false, true) => return ControlFlow::Continue(()),
                        _ => {}
                    }
                    while let Some(group) = groups.next_if(|group| all.key(group[0].position) < key)
                    {
                        all.add(&mut part, group, &mut newer);
                    }
                    match groups.next_if(|group| all.key(group[0].position) == key) {
                        Some(group) => all.add(&mut part, group, changes),
                        None => part.push(key, changes, lease),
                    }
                    ControlFlow::Continue(())
                })?;
                groups.for_each(|group| all.add(&mut part, group, &mut newer));
                Ok(part)
            },
        );
        Ok(BuiltIndex::from_parts([low?, high?]))
    }

    fn merge(builders: impl IntoIterator<Item = Self>) -> Self {
        let mut all = Self::default();
        for builder in builders {
            all.prefix = match (all.prefix, builder.prefix) {
                (Some(one), Some(other)) => Some(one[..common_prefix_len(&one, &other)].to_vec()),
                (one, other) => one.or(other),
            };
            all.chunks.extend(builder.chunks);
        }
        all
    }

    /// Returns all changes sorted by key, and a key boundary near the middle. The boundary is 0 if there are too few
    /// changes to use two threads.
    fn sorted(&self, records: &dyn Records) -> (Vec<SortItem>, usize) {
        let depth = self.prefix.as_ref().map_or(0, Vec::len);
        let mut items: Vec<SortItem> = Vec::with_capacity(self.chunks.len() * CHUNK);
        for (nth, chunk) in self.chunks.iter().enumerate() {
            let slots = 0..chunk.changes.len();
            items.extend(
                slots.map(|slot| sort_item(&chunk.key(slot)[depth..], pack_position(nth, slot))),
            );
        }
        let middle = if items.len() < PARALLEL_MIN { 0 } else { partition(&mut items) };
        map_halves(records, middle > 0, items.split_at_mut(middle).into(), |half| {
            self.sort(half, depth, 0)
        });
        (items, middle)
    }

    fn chunk(&self, position: u32) -> (&Chunk, usize) {
        let position = position as usize;
        (&self.chunks[position / CHUNK], position % CHUNK)
    }

    fn key(&self, position: u32) -> &[u8] {
        let (chunk, slot) = self.chunk(position);
        chunk.key(slot)
    }

    fn change(&self, position: u32) -> Entry {
        let (chunk, slot) = self.chunk(position);
        chunk.changes[slot]
    }

    /// The lease of a change; 0 without one.
    fn lease(&self, position: u32) -> i64 {
        let (chunk, slot) = self.chunk(position);
        let found = chunk.leases.binary_search_by_key(&(slot as u32), |(slot, _)| *slot);
        found.map_or(0, |found| chunk.leases[found].1)
    }

    /// Whether two sorted neighbours have the same key. Equal keys were sorted together at every level, so their items
    /// have the same word.
    fn same_key(&self, a: SortItem, b: SortItem) -> bool {
        a.word == b.word && a.len == b.len && self.key(a.position) == self.key(b.position)
    }

    /// Sorts by key, then by position. All keys share their first `depth` bytes, and each item holds the word at that
    /// offset.
    fn sort(&self, items: &mut [SortItem], depth: usize, level: usize) {
        items.sort_unstable();
        for run in items.chunk_by_mut(|a, b| a.word == b.word && a.len == b.len) {
            if run.len() == 1 || run[0].len <= 8 {
                continue;
            }
            let depth = depth + 8;
            if run.len() <= SHORT_RUN || level == LEVELS_MAX {
                let rest = |item: &SortItem| &self.key(item.position)[depth..];
                run.sort_unstable_by(|a, b| rest(a).cmp(rest(b)).then(a.position.cmp(&b.position)));
            } else {
                run.iter_mut().for_each(|loaded| {
                    *loaded = sort_item(&self.key(loaded.position)[depth..], loaded.position);
                });
                self.sort(run, depth, level + 1);
            }
        }
    }

    /// Splits the sorted items into one group per key.
    fn groups<'i>(&self, items: &'i [SortItem]) -> impl Iterator<Item = &'i [SortItem]> {
        items.chunk_by(|a, b| self.same_key(*a, *b))
    }

    /// Adds a key to `part` with its older `changes`, followed by the changes in `group`. Clears `changes`.
    fn add(&self, part: &mut Part, group: &[SortItem], changes: &mut Vec<Entry>) {
        let older = changes.len();
        changes.extend(group.iter().map(|item| self.change(item.position)));
        let newest = (0..group.len()).max_by_key(|nth| changes[older + nth].revision());
        let newest = group[newest.expect("a group is never empty")].position;
        // The changes form a few ascending runs, which a stable sort merges efficiently.
        changes[older..].sort_by_key(|change| change.revision());
        part.push(self.key(newest), changes, self.lease(newest));
        changes.clear();
    }
}

/// Runs `work` on both halves, using two threads if `parallel` is set.
fn map_halves<H: Send, T: Send>(
    records: &dyn Records,
    parallel: bool,
    halves: [H; 2],
    work: impl Fn(H) -> T + Sync,
) -> [T; 2] {
    if parallel { map_pair(records, halves, work) } else { halves.map(work) }
}

/// Partitions the items around the median word of a sample. Returns the length of the lower part.
fn partition(items: &mut [SortItem]) -> usize {
    let mut sample: Vec<u64> =
        items.iter().step_by(items.len().div_ceil(500)).map(|i| i.word).collect();
    sample.sort_unstable();
    let pivot = sample[sample.len() / 2];
    let mut low = 0;
    for at in 0..items.len() {
        if items[at].word < pivot {
            items.swap(low, at);
            low += 1;
        }
    }
    low
}

/// Builds the inner nodes above the leaves, level by level, and returns the root.
fn build_inner_nodes(mut level: Vec<Child>) -> Child {
    let between = |pair: &[Child]| match (&*pair[0].node, &*pair[1].node) {
        (Node::Leaf(low), Node::Leaf(high)) => separator(low.key(low.len() - 1), high.key(0)),
        _ => unreachable!("the lowest level has only leaves"),
    };
    let mut separators: Vec<Vec<u8>> = level.windows(2).map(between).collect();
    while level.len() > 1 {
        let mut upper = Vec::new();
        let mut upper_separators = Vec::new();
        let mut children = level.into_iter();
        let mut start = 0;
        while children.len() > 0 {
            // The last node must not have a single child, because that level would be useless.
            let take = if children.len() == FILL + 1 { FILL / 2 } else { FILL };
            let group: Vec<Child> = children.by_ref().take(take).collect();
            let inside = start..start + group.len() - 1;
            upper_separators.extend(separators.get(inside.end).cloned());
            start = inside.end + 1;
            let inside = separators[inside].iter().map(Vec::as_slice);
            upper.push(Child::new(Node::Inner(Inner::from_children(group, inside))));
        }
        level = upper;
        separators = upper_separators;
    }
    level.pop().unwrap_or_else(|| Child::new(Node::Leaf(Leaf::default())))
}

/// Creates the sort item for the change at `position`. `rest` is the suffix of the key that has not been compared yet.
fn sort_item(rest: &[u8], position: u32) -> SortItem {
    let word = rest.first_chunk().copied().unwrap_or_else(|| {
        let mut word = [0; 8];
        word[..rest.len()].copy_from_slice(rest);
        word
    });
    SortItem { word: u64::from_be_bytes(word), len: rest.len().min(9) as u8, position }
}

fn pack_position(chunk: usize, slot: usize) -> u32 {
    u32::try_from(chunk * CHUNK + slot).expect("a store has fewer than 2^31 changes")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Revision;

    #[test]
    fn builder_chunk_is_limited_by_key_count_and_bytes() {
        let chunks = |key_bytes: usize| {
            let mut builder = Builder::default();
            let key = vec![0; key_bytes];
            for main in 2..2 + CHUNK as i64 {
                builder.push(&key, Entry::tombstone(Revision::start_of(main)), 0);
            }
            builder.chunks.len()
        };
        assert_eq!((chunks(1000), chunks(4 << 20)), (1, CHUNK));
    }
}

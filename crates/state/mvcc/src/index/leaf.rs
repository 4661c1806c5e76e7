//! A leaf of the index. It holds up to 64 keys, the latest change of each key, and the keys' older changes.

use crate::limit;
use crate::record::Revision;

use super::entries::EntryList;
use super::entry::Entry;
use super::history::{OlderChanges, Total, value_bytes};
use super::keys::KeyList;

/// Maximum number of keys in a leaf.
pub(super) const LEAF_KEYS_MAX: usize = limit(64, 6);
/// A leaf is also split when its keys exceed this size, because an insertion moves half of those bytes.
const LEAF_BYTES_MAX: usize = 32 << 10;

/// Checking this many keys costs as much as dropping one revision.
const KEYS_PER_BUDGET: usize = 4;

/// Aggregate statistics that a parent node stores for each subtree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct SubtreeStats {
    /// Keys that exist now.
    pub(super) live: usize,
    /// Keys that have something to prune after a compaction: older changes or a tombstone.
    pub(super) dirty: usize,
    /// The length of each key, multiplied by the number of its changes.
    pub(super) key_bytes: usize,
    /// The lengths of the values of all changes.
    value_bytes: usize,
    /// The lengths of the keys that exist now, and of their values.
    current_bytes: usize,
    /// No key was created or deleted after this revision. Pruning does not lower it.
    pub(super) liveness_changed_at: i64,
}

/// The space that some keys use, in bytes of uncompressed keys and values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Usage {
    /// Keys that exist now.
    pub(crate) keys: usize,
    pub(crate) current_bytes: usize,
    /// Older changes and tombstones.
    pub(crate) history_bytes: usize,
}

impl Usage {
    pub(crate) fn add(&mut self, other: Self) {
        self.keys += other.keys;
        self.current_bytes += other.current_bytes;
        self.history_bytes += other.history_bytes;
    }

    pub(crate) fn bytes(self) -> usize {
        self.current_bytes + self.history_bytes
    }
}

/// The current bytes of a key whose latest change is `latest`.
fn current_bytes(key: &[u8], latest: Entry) -> usize {
    if latest.is_live() { key.len() + latest.value_bytes() } else { 0 }
}

impl SubtreeStats {
    pub(super) fn usage(self) -> Usage {
        let history_bytes = self.key_bytes + self.value_bytes - self.current_bytes;
        Usage { keys: self.live, current_bytes: self.current_bytes, history_bytes }
    }

    pub(super) fn add(&mut self, other: Self) {
        self.live += other.live;
        self.dirty += other.dirty;
        self.key_bytes += other.key_bytes;
        self.value_bytes += other.value_bytes;
        self.current_bytes += other.current_bytes;
        self.liveness_changed_at = self.liveness_changed_at.max(other.liveness_changed_at);
    }

    /// Reverses [`SubtreeStats::add`], except for `liveness_changed_at`.
    pub(super) fn subtract(&mut self, other: Self) {
        self.live -= other.live;
        self.dirty -= other.dirty;
        self.key_bytes -= other.key_bytes;
        self.value_bytes -= other.value_bytes;
        self.current_bytes -= other.current_bytes;
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Leaf {
    keys: KeyList,
    latest: EntryList,
    older: OlderChanges,
    sums: SubtreeStats,
}

impl Leaf {
    /// Moves the contents into a new leaf with no spare capacity. `self` keeps its allocations for reuse.
    pub(super) fn take(&mut self) -> Self {
        let taken = self.clone();
        self.keys.clear();
        self.latest.clear();
        self.older.clear();
        self.sums = SubtreeStats::default();
        taken
    }

    /// Adds a key that is above all others, with all of its changes, the oldest first.
    pub(super) fn push(&mut self, key: &[u8], changes: &[Entry]) {
        let (&latest, older) = changes.split_last().expect("every key has at least one change");
        debug_assert!(self.len() == 0 || self.key(self.len() - 1) < key, "keys are in order");
        debug_assert!(changes.is_sorted_by_key(|entry| entry.revision()), "changes are in order");
        self.keys.push(key);
        self.latest.push(latest);
        self.older.push_run(self.latest.len() - 1, older);
        self.sums.live += usize::from(latest.is_live());
        self.sums.dirty += usize::from(!older.is_empty() || !latest.is_live());
        self.sums.key_bytes += key.len() * changes.len();
        self.sums.value_bytes += value_bytes(changes);
        self.sums.current_bytes += current_bytes(key, latest);
        let changed_at = changes.iter().map(|entry| entry.liveness_changed_at()).max().unwrap_or(0);
        self.sums.liveness_changed_at = self.sums.liveness_changed_at.max(changed_at);
    }

    /// Appends a change to `key`, which must be the newest change in the store. Returns the key's previous change.
    pub(super) fn write(
        &mut self,
        key: &[u8],
        revision: Revision,
        put: Option<u32>,
    ) -> Option<Entry> {
        self.sums.key_bytes += key.len();
        match self.keys.search(key) {
            Ok(slot) => Some(self.supersede(slot, revision, put)),
            Err(slot) => {
                self.insert(slot, key, Entry::successor(None, revision, put));
                None
            }
        }
    }

    fn supersede(&mut self, slot: usize, revision: Revision, put: Option<u32>) -> Entry {
        let before = self.latest.get(slot);
        assert!(before.revision() < revision, "{revision:?} is not the newest change of its key");
        let entry = Entry::successor(Some(before), revision, put);
        let was_clean = before.is_live() && !self.older.contains_slot(slot);
        self.latest.set(slot, entry);
        self.older.push(slot, before);
        self.sums.dirty += usize::from(was_clean);
        self.sums.live -= usize::from(before.is_live());
        self.sums.current_bytes -= current_bytes(self.keys.get(slot), before);
        self.account_for(slot, entry, before.is_live() != entry.is_live());
        before
    }

    fn insert(&mut self, slot: usize, key: &[u8], entry: Entry) {
        self.keys.insert(slot, key);
        self.latest.insert(slot, entry);
        self.older.insert_slot(slot);
        self.sums.dirty += usize::from(!entry.is_live());
        self.account_for(slot, entry, true);
    }

    fn account_for(&mut self, slot: usize, entry: Entry, changes_liveness: bool) {
        self.sums.value_bytes += entry.value_bytes();
        self.sums.current_bytes += current_bytes(self.keys.get(slot), entry);
        self.sums.live += usize::from(entry.is_live());
        if changes_liveness {
            self.sums.liveness_changed_at = self.sums.liveness_changed_at.max(entry.main());
        }
    }

    pub(super) fn is_over_full(&self) -> bool {
        self.len() > LEAF_KEYS_MAX || (self.keys.byte_len() > LEAF_BYTES_MAX && self.len() > 1)
    }

    /// Moves the upper half of the keys to a new leaf.
    pub(super) fn split(&mut self) -> Self {
        let slot = self.len().div_ceil(2);
        let mut right = Self {
            keys: self.keys.split_off(slot),
            latest: self.latest.split_off(slot),
            older: self.older.split_off(slot),
            sums: SubtreeStats::default(),
        };
        let live = self.sums.live;
        right.sums = right.recount(self.sums.liveness_changed_at);
        self.sums = self.recount(self.sums.liveness_changed_at);
        assert_eq!(self.sums.live + right.sums.live, live, "a split loses no key");
        right
    }

    pub(super) fn can_merge_with(&self, right: &Self) -> bool {
        self.len() + right.len() <= LEAF_KEYS_MAX / 2
            && self.keys.byte_len() + right.keys.byte_len() <= LEAF_BYTES_MAX / 2
    }

    pub(super) fn append(&mut self, right: &Self) {
        debug_assert!(
            self.len() == 0 || right.len() == 0 || self.key(self.len() - 1) < right.key(0),
            "the keys of the right leaf are higher"
        );
        self.older.append(&right.older, self.len());
        self.keys.append(&right.keys);
        right.latest.iter().for_each(|entry| self.latest.push(entry));
        self.sums.add(right.sums);
    }

    /// Prunes all keys; see [`Tree::sweep`](super::Tree::sweep). Returns false if the budget ran out. The whole leaf
    /// must then be pruned again, because a write before the next step may move recent changes into a sealed chunk.
    pub(super) fn prune(
        &mut self,
        compact_revision: i64,
        budget: &mut usize,
        dropped: &mut Vec<Revision>,
    ) -> bool {
        let cutoffs: Vec<Revision> =
            (0..self.len()).map(|slot| self.prune_cutoff(slot, compact_revision)).collect();
        for (slot, &cutoff) in cutoffs.iter().enumerate() {
            if !self.older.prune_sealed(slot, cutoff, budget, dropped) {
                return false;
            }
        }
        let before = dropped.len();
        self.older.prune_recent(&cutoffs, dropped);
        self.remove_dead(compact_revision, dropped);
        *budget =
            budget.saturating_sub(dropped.len() - before + 1 + cutoffs.len() / KEYS_PER_BUDGET);
        self.sums = self.recount(self.sums.liveness_changed_at);
        true
    }

    /// Returns the revision below which a compaction at `compact_revision` makes the key's changes unreadable.
    ///
    /// The key's newest change at or below the compact revision is kept if it is a put. A tombstone is kept only if it
    /// is exactly at the compact revision, for watchers that start there.
    fn prune_cutoff(&self, slot: usize, compact_revision: i64) -> Revision {
        let latest = self.latest.get(slot);
        if latest.main() <= compact_revision {
            return latest.revision();
        }
        match self.older.at(slot, compact_revision) {
            Some(entry) if entry.is_live() || entry.main() == compact_revision => entry.revision(),
            Some(entry) => {
                let Revision { main, sub } = entry.revision();
                Revision { main, sub: sub + 1 }
            }
            None => Revision::default(),
        }
    }

    /// Removes the keys whose latest change is a tombstone below the compact revision.
    fn remove_dead(&mut self, compact_revision: i64, dropped: &mut Vec<Revision>) {
        for slot in (0..self.len()).rev() {
            let latest = self.latest.get(slot);
            if !latest.is_live() && latest.main() < compact_revision {
                dropped.push(latest.revision());
                self.older.remove_slot(slot);
                self.latest.remove(slot);
                self.keys.remove(slot);
            }
        }
    }

    fn recount(&self, liveness_changed_at: i64) -> SubtreeStats {
        let mut sums = SubtreeStats { liveness_changed_at, ..SubtreeStats::default() };
        let mut dirty: Vec<bool> = self.latest.iter().map(|entry| !entry.is_live()).collect();
        for (slot, latest) in self.latest.iter().enumerate() {
            sums.live += usize::from(latest.is_live());
            sums.key_bytes += self.key(slot).len();
            sums.value_bytes += latest.value_bytes();
            sums.current_bytes += current_bytes(self.key(slot), latest);
        }
        for Total { slot, changes, value_bytes } in self.older.totals() {
            dirty[slot] = true;
            sums.key_bytes += self.key(slot).len() * changes;
            sums.value_bytes += value_bytes;
        }
        SubtreeStats { dirty: dirty.into_iter().filter(|dirty| *dirty).count(), ..sums }
    }

    /// The usage of each slot.
    pub(super) fn usages(&self) -> Vec<Usage> {
        let of_latest = |(slot, latest): (usize, Entry)| Usage {
            keys: usize::from(latest.is_live()),
            current_bytes: current_bytes(self.key(slot), latest),
            history_bytes: if latest.is_live() { 0 } else { self.key(slot).len() },
        };
        let mut usages: Vec<Usage> = self.latest.iter().enumerate().map(of_latest).collect();
        for Total { slot, changes, value_bytes } in self.older.totals() {
            usages[slot].history_bytes += self.key(slot).len() * changes + value_bytes;
        }
        usages
    }

    pub(super) fn len(&self) -> usize {
        self.latest.len()
    }

    pub(super) fn key_bytes(&self) -> usize {
        self.keys.byte_len()
    }

    pub(super) fn sums(&self) -> SubtreeStats {
        self.sums
    }

    pub(super) fn key(&self, slot: usize) -> &[u8] {
        self.keys.get(slot)
    }

    pub(super) fn find(&self, key: &[u8]) -> Option<usize> {
        self.keys.search(key).ok()
    }

    /// The slots of the keys in `from..until`. A missing bound means that there is no limit.
    pub(super) fn slots(
        &self,
        from: Option<&[u8]>,
        until: Option<&[u8]>,
    ) -> std::ops::Range<usize> {
        let position = |bound: &[u8]| self.keys.partition_point(|key| key < bound);
        let start = from.map_or(0, position);
        start..until.map_or(self.len(), position).max(start)
    }

    /// Returns the change that is visible at main revision `main`, or `None` if the key did not exist then.
    pub(super) fn at(&self, slot: usize, main: i64) -> Option<Entry> {
        let latest = self.latest.get(slot);
        let entry = if latest.main() <= main { Some(latest) } else { self.older.at(slot, main) };
        debug_assert!(
            entry.is_none_or(|entry| entry.main() <= main),
            "a read sees no later change"
        );
        entry.filter(|entry| entry.is_live())
    }

    /// The changes of the key at `slot` from the revision `from` on, the oldest first.
    pub(super) fn changes(&self, slot: usize, from: Revision) -> impl Iterator<Item = Entry> {
        let latest = Some(self.latest.get(slot)).filter(|latest| latest.revision() >= from);
        self.older.since(slot, from).chain(latest)
    }

    /// Returns the change that precedes `entry` in the history of the key at `slot`.
    pub(super) fn before(&self, slot: usize, entry: Entry) -> Option<Entry> {
        self.older.before(slot, entry.revision())
    }
}

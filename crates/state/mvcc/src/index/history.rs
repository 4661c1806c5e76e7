//! The older changes of a leaf's keys: all changes except the latest one of each key.
//!
//! ```text
//! key's changes, oldest first:  [sealed chunk][sealed chunk]..[recent run] | latest (in the leaf)
//! ```
//! The most recent older changes of all keys are stored in one list per leaf. When a key has too many changes in that
//! list, they are moved into a separate immutable chunk (they are sealed). Chunks of equal size are merged, to keep
//! their number low. Copies of a leaf share the chunks, so when a snapshot forces a leaf to be copied, the history of a
//! frequently written key is not copied.

use std::sync::Arc;

use super::entry::Entry;
use super::keys::grow;
use crate::limit;
use crate::record::Revision;

/// Maximum number of older changes per key in the leaf's list of recent changes.
const RUN_MAX: usize = limit(16, 2);
/// Maximum number of changes in a merged chunk. The size is limited because a merge copies the changes.
const CHUNK_MAX: usize = limit(4096, 6);

#[derive(Debug, Clone, Copy)]
#[repr(Rust, packed(2))]
struct Recent {
    slot: u16,
    entry: Entry,
}

impl Recent {
    fn slot(&self) -> usize {
        usize::from(self.slot)
    }
}

/// The older changes, ordered by slot (the position of the key in the leaf) and then by revision.
#[derive(Debug, Clone, Default)]
pub(super) struct OlderChanges {
    recent: Vec<Recent>,
    /// Chunks in ascending order. All their changes are older than the slot's recent ones.
    sealed: Vec<(u16, Vec<Arc<[Entry]>>)>,
}

impl OlderChanges {
    pub(super) fn contains_slot(&self, slot: usize) -> bool {
        let recent = self.recent.partition_point(|recent| recent.slot() < slot);
        self.recent.get(recent).is_some_and(|recent| recent.slot() == slot)
            || self.sealed_chunks(slot).is_some()
    }

    /// Iterates over the slots that have older changes, each with a number of changes. A slot may appear more than
    /// once, and its numbers then add up.
    pub(super) fn counts(&self) -> impl Iterator<Item = (usize, usize)> {
        let count = |chunks: &[Arc<[Entry]>]| chunks.iter().map(|chunk| chunk.len()).sum();
        let sealed =
            self.sealed.iter().map(move |(slot, chunks)| (usize::from(*slot), count(chunks)));
        self.recent.iter().map(|recent| (recent.slot(), 1)).chain(sealed)
    }

    /// Adds a change that is newer than all others of the slot.
    pub(super) fn push(&mut self, slot: usize, entry: Entry) {
        let stop = self.recent.partition_point(|recent| recent.slot() <= slot);
        grow(&mut self.recent, 1);
        self.recent.insert(stop, Recent { slot: slot_as_u16(slot), entry });
        let start = self.recent.partition_point(|recent| recent.slot() < slot);
        if stop + 1 - start > RUN_MAX {
            let run: Arc<[Entry]> = self.recent.drain(start..=stop).map(|r| r.entry).collect();
            self.seal(slot, run);
        }
    }

    /// Adds the older changes of a key that was just appended to the leaf. `entries` is ordered oldest first.
    pub(super) fn push_run(&mut self, slot: usize, entries: &[Entry]) {
        if entries.len() <= RUN_MAX {
            grow(&mut self.recent, entries.len());
            let slot = slot_as_u16(slot);
            self.recent.extend(entries.iter().map(|&entry| Recent { slot, entry }));
        } else {
            let chunks = entries.chunks(CHUNK_MAX).map(Arc::from).collect();
            self.sealed.push((slot_as_u16(slot), chunks));
        }
    }

    /// The newest older change of the slot at or before main revision `main`.
    pub(super) fn at(&self, slot: usize, main: i64) -> Option<Entry> {
        self.before(slot, Revision::start_of(main.saturating_add(1)))
    }

    /// The newest older change of the slot before `revision`.
    pub(super) fn before(&self, slot: usize, revision: Revision) -> Option<Entry> {
        let until = (slot, revision);
        let after = self.recent.partition_point(|r| (r.slot(), { r.entry }.revision()) < until);
        if let Some(recent) = self.recent[..after].last().filter(|recent| recent.slot() == slot) {
            return Some(recent.entry);
        }
        let chunks = self.sealed_chunks(slot)?;
        let chunk = chunks[..chunks.partition_point(|c| c[0].revision() < revision)].last()?;
        chunk[..chunk.partition_point(|entry| entry.revision() < revision)].last().copied()
    }

    /// The older changes of the slot from `from` on, the oldest first.
    pub(super) fn since(&self, slot: usize, from: Revision) -> impl Iterator<Item = Entry> {
        let chunks = self.sealed_chunks(slot).unwrap_or_default();
        let passed = chunks.partition_point(|chunk| chunk[chunk.len() - 1].revision() < from);
        let sealed = chunks[passed..].iter().flat_map(|chunk| chunk.iter().copied());
        let recent = &self.recent[self.recent.partition_point(|recent| recent.slot() < slot)..];
        let recent = recent.iter().take_while(move |recent| recent.slot() == slot);
        sealed
            .chain(recent.map(|recent| recent.entry))
            .filter(move |entry| entry.revision() >= from)
    }

    pub(super) fn clear(&mut self) {
        self.recent.clear();
        self.sealed.clear();
    }

    /// Shifts slots to account for a key inserted at `slot`.
    pub(super) fn insert_slot(&mut self, slot: usize) {
        let recent = self.recent.partition_point(|recent| recent.slot() < slot);
        self.recent[recent..].iter_mut().for_each(|recent| recent.slot += 1);
        let sealed = self.sealed.partition_point(|(other, _)| usize::from(*other) < slot);
        self.sealed[sealed..].iter_mut().for_each(|(other, _)| *other += 1);
    }

    /// Shifts slots to account for the removal of the key at `slot`, which must have no older changes.
    pub(super) fn remove_slot(&mut self, slot: usize) {
        assert!(
            !self.contains_slot(slot),
            "the changes of a removed key would go to its neighbour"
        );
        let recent = self.recent.partition_point(|recent| recent.slot() <= slot);
        self.recent[recent..].iter_mut().for_each(|recent| recent.slot -= 1);
        let sealed = self.sealed.partition_point(|(other, _)| usize::from(*other) <= slot);
        self.sealed[sealed..].iter_mut().for_each(|(other, _)| *other -= 1);
    }

    /// Moves the changes of `slot` and all later slots to a new history, renumbering `slot` to 0.
    pub(super) fn split_off(&mut self, slot: usize) -> Self {
        let recent = self.recent.partition_point(|recent| recent.slot() < slot);
        let sealed = self.sealed.partition_point(|(other, _)| usize::from(*other) < slot);
        let mut right =
            Self { recent: self.recent.split_off(recent), sealed: self.sealed.split_off(sealed) };
        self.recent.shrink_to_fit();
        right.recent.iter_mut().for_each(|recent| recent.slot -= slot_as_u16(slot));
        right.sealed.iter_mut().for_each(|(other, _)| *other -= slot_as_u16(slot));
        right
    }

    /// Appends the changes of the right sibling leaf, renumbering its slots to start at `slot`.
    pub(super) fn append(&mut self, right: &Self, slot: usize) {
        let moved = |other: u16| other + slot_as_u16(slot);
        self.recent.extend(right.recent.iter().map(|r| Recent { slot: moved(r.slot), ..*r }));
        self.sealed.extend(right.sealed.iter().map(|(other, c)| (moved(*other), c.clone())));
    }

    /// Drops the slot's sealed changes below `cutoff`, oldest chunk first, until `budget` runs out. Returns whether all
    /// such changes have been dropped.
    pub(super) fn prune_sealed(
        &mut self,
        slot: usize,
        cutoff: Revision,
        budget: &mut usize,
        dropped: &mut Vec<Revision>,
    ) -> bool {
        let Ok(position) =
            self.sealed.binary_search_by_key(&slot_as_u16(slot), |(other, _)| *other)
        else {
            return true;
        };
        let chunks = &mut self.sealed[position].1;
        let mut removed = 0;
        for chunk in chunks.iter_mut() {
            let below = chunk.partition_point(|entry| entry.revision() < cutoff);
            if below == 0 || *budget == 0 {
                break;
            }
            dropped.extend(chunk[..below].iter().map(|entry| entry.revision()));
            *budget = budget.saturating_sub(below);
            if below < chunk.len() {
                *chunk = Arc::from(&chunk[below..]);
                break;
            }
            removed += 1;
        }
        chunks.drain(..removed);
        let done = chunks.first().is_none_or(|chunk| chunk[0].revision() >= cutoff);
        if chunks.is_empty() {
            self.sealed.remove(position);
        }
        done
    }

    /// Drops each slot's recent changes that are below its cutoff.
    pub(super) fn prune_recent(&mut self, cutoffs: &[Revision], dropped: &mut Vec<Revision>) {
        self.recent.retain(|recent| {
            let cutoff = cutoffs[recent.slot()];
            let revision = { recent.entry }.revision();
            if revision < cutoff {
                dropped.push(revision);
            }
            revision >= cutoff
        });
        if self.recent.capacity() > 2 * self.recent.len() + 8 {
            self.recent.shrink_to_fit();
        }
    }

    fn sealed_chunks(&self, slot: usize) -> Option<&[Arc<[Entry]>]> {
        let position = self.sealed.binary_search_by_key(&slot, |(other, _)| usize::from(*other));
        position.ok().map(|position| self.sealed[position].1.as_slice())
    }

    fn seal(&mut self, slot: usize, run: Arc<[Entry]>) {
        let key = slot_as_u16(slot);
        let position = match self.sealed.binary_search_by_key(&key, |(other, _)| *other) {
            Ok(position) => position,
            Err(position) => {
                self.sealed.insert(position, (key, Vec::new()));
                position
            }
        };
        let chunks = &mut self.sealed[position].1;
        let newest = chunks.last().and_then(|chunk| chunk.last()).map(|entry| entry.revision());
        debug_assert!(newest < Some(run[0].revision()), "chunks are in order");
        chunks.push(run);
        while let [.., before, last] = chunks.as_slice() {
            if before.len() > last.len() || before.len() + last.len() > CHUNK_MAX {
                break;
            }
            let merged = before.iter().chain(last.iter()).copied().collect();
            chunks.truncate(chunks.len() - 2);
            chunks.push(merged);
        }
    }
}

fn slot_as_u16(slot: usize) -> u16 {
    u16::try_from(slot).expect("a leaf has fewer than 2^16 slots")
}

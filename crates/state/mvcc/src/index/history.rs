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

/// The sealed changes of one key.
#[derive(Debug, Clone)]
struct Sealed {
    slot: u16,
    /// The bytes of the values of all these changes.
    value_bytes: usize,
    /// In ascending order. All their changes are older than the slot's recent ones.
    chunks: Vec<Arc<[Entry]>>,
}

impl Sealed {
    fn slot(&self) -> usize {
        usize::from(self.slot)
    }
}

/// Some older changes of one key.
pub(super) struct Total {
    pub(super) slot: usize,
    pub(super) changes: usize,
    pub(super) value_bytes: usize,
}

/// The older changes, ordered by slot (the position of the key in the leaf) and then by revision.
#[derive(Debug, Clone, Default)]
pub(super) struct OlderChanges {
    recent: Vec<Recent>,
    sealed: Vec<Sealed>,
}

impl OlderChanges {
    pub(super) fn contains_slot(&self, slot: usize) -> bool {
        let recent = self.recent.partition_point(|recent| recent.slot() < slot);
        self.recent.get(recent).is_some_and(|recent| recent.slot() == slot)
            || self.sealed_chunks(slot).is_some()
    }

    /// Iterates over the slots that have older changes. A slot may appear more than once, and its numbers then add up.
    pub(super) fn totals(&self) -> impl Iterator<Item = Total> {
        let recent = self.recent.iter().map(|recent| Total {
            slot: recent.slot(),
            changes: 1,
            value_bytes: { recent.entry }.value_bytes(),
        });
        recent.chain(self.sealed.iter().map(|sealed| Total {
            slot: sealed.slot(),
            changes: sealed.chunks.iter().map(|chunk| chunk.len()).sum(),
            value_bytes: sealed.value_bytes,
        }))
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
            self.sealed.push(Sealed {
                slot: slot_as_u16(slot),
                value_bytes: value_bytes(entries),
                chunks,
            });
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
        let sealed = self.sealed.partition_point(|sealed| sealed.slot() < slot);
        self.sealed[sealed..].iter_mut().for_each(|sealed| sealed.slot += 1);
    }

    /// Shifts slots to account for the removal of the key at `slot`, which must have no older changes.
    pub(super) fn remove_slot(&mut self, slot: usize) {
        assert!(
            !self.contains_slot(slot),
            "the changes of a removed key would go to its neighbour"
        );
        let recent = self.recent.partition_point(|recent| recent.slot() <= slot);
        self.recent[recent..].iter_mut().for_each(|recent| recent.slot -= 1);
        let sealed = self.sealed.partition_point(|sealed| sealed.slot() <= slot);
        self.sealed[sealed..].iter_mut().for_each(|sealed| sealed.slot -= 1);
    }

    /// Moves the changes of `slot` and all later slots to a new history, renumbering `slot` to 0.
    pub(super) fn split_off(&mut self, slot: usize) -> Self {
        let recent = self.recent.partition_point(|recent| recent.slot() < slot);
        let sealed = self.sealed.partition_point(|sealed| sealed.slot() < slot);
        let mut right =
            Self { recent: self.recent.split_off(recent), sealed: self.sealed.split_off(sealed) };
        self.recent.shrink_to_fit();
        right.recent.iter_mut().for_each(|recent| recent.slot -= slot_as_u16(slot));
        right.sealed.iter_mut().for_each(|sealed| sealed.slot -= slot_as_u16(slot));
        right
    }

    /// Appends the changes of the right sibling leaf, renumbering its slots to start at `slot`.
    pub(super) fn append(&mut self, right: &Self, slot: usize) {
        let moved = |other: u16| other + slot_as_u16(slot);
        self.recent.extend(right.recent.iter().map(|r| Recent { slot: moved(r.slot), ..*r }));
        self.sealed
            .extend(right.sealed.iter().map(|s| Sealed { slot: moved(s.slot), ..s.clone() }));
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
        let Ok(position) = self.sealed.binary_search_by_key(&slot, Sealed::slot) else {
            return true;
        };
        let Sealed { chunks, value_bytes: bytes, .. } = &mut self.sealed[position];
        let mut removed = 0;
        for chunk in chunks.iter_mut() {
            let below = chunk.partition_point(|entry| entry.revision() < cutoff);
            if below == 0 || *budget == 0 {
                break;
            }
            dropped.extend(chunk[..below].iter().map(|entry| entry.revision()));
            *bytes -= value_bytes(&chunk[..below]);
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
        let position = self.sealed.binary_search_by_key(&slot, Sealed::slot);
        position.ok().map(|position| self.sealed[position].chunks.as_slice())
    }

    fn seal(&mut self, slot: usize, run: Arc<[Entry]>) {
        let position = match self.sealed.binary_search_by_key(&slot, Sealed::slot) {
            Ok(position) => position,
            Err(position) => {
                let empty = Sealed { slot: slot_as_u16(slot), value_bytes: 0, chunks: Vec::new() };
                self.sealed.insert(position, empty);
                position
            }
        };
        self.sealed[position].value_bytes += value_bytes(&run);
        let chunks = &mut self.sealed[position].chunks;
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

pub(super) fn value_bytes(entries: &[Entry]) -> usize {
    entries.iter().map(|entry| entry.value_bytes()).sum()
}

fn slot_as_u16(slot: usize) -> u16 {
    u16::try_from(slot).expect("a leaf has fewer than 2^16 slots")
}

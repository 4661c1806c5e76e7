//! The latest change of each key in a leaf. Changes are packed into 16 bytes each, unless any of them has a field that
//! is too large to pack.

use super::entry::Entry;
use super::keys::grow;
use crate::kv::LEASED;
use crate::limit;
use crate::record::Revision;

/// Bit widths of the packed fields: main revision, distance from the create revision, version, sub revision, tail (the
/// encoded size of the value and lease) and lease flag.
const BITS: [usize; 6] = [40, 32, limit(19, 2), 14, 22, 1];

/// An [`Entry`] whose numbers fit into [`BITS`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Packed(u128);

impl Packed {
    fn pack(entry: Entry) -> Option<Self> {
        let Revision { main, sub } = entry.revision();
        let age = if entry.is_live() { main.checked_sub(entry.created())? } else { 0 };
        let numbers =
            [main, age, entry.version(), sub, entry.tail().into(), entry.has_lease().into()];
        let packed = numbers.into_iter().zip(BITS).try_rfold(0, |packed, (number, bits)| {
            (number >> bits == 0).then_some(packed << bits | number as u128)
        });
        packed.map(Self)
    }

    fn unpack(mut self) -> Entry {
        let [main, age, version, sub, tail, leased] = BITS.map(|bits| {
            let number = self.0 as i64 & ((1 << bits) - 1);
            self.0 >>= bits;
            number
        });
        match version {
            0 => Entry::tombstone(Revision { main, sub }),
            _ => {
                let tail = tail as u32 | (leased as u32 * LEASED);
                Entry::put(Revision { main, sub }, main - age, version, tail)
            }
        }
    }
}

/// A list of changes.
#[derive(Debug, Clone)]
pub(super) enum EntryList {
    Packed(Vec<Packed>),
    Unpacked(Vec<Entry>),
}

impl Default for EntryList {
    fn default() -> Self {
        Self::Packed(Vec::new())
    }
}

impl EntryList {
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Packed(list) => list.len(),
            Self::Unpacked(list) => list.len(),
        }
    }

    #[inline]
    pub(super) fn get(&self, slot: usize) -> Entry {
        match self {
            Self::Packed(list) => list[slot].unpack(),
            Self::Unpacked(list) => list[slot],
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Entry> {
        (0..self.len()).map(|slot| self.get(slot))
    }

    pub(super) fn set(&mut self, slot: usize, entry: Entry) {
        match (&mut *self, Packed::pack(entry)) {
            (Self::Packed(list), Some(packed)) => list[slot] = packed,
            _ => self.unpack()[slot] = entry,
        }
    }

    pub(super) fn insert(&mut self, slot: usize, entry: Entry) {
        fn insert<T>(list: &mut Vec<T>, slot: usize, element: T) {
            grow(list, 1);
            list.insert(slot, element);
        }
        match (&mut *self, Packed::pack(entry)) {
            (Self::Packed(list), Some(packed)) => insert(list, slot, packed),
            _ => insert(self.unpack(), slot, entry),
        }
    }

    pub(super) fn push(&mut self, entry: Entry) {
        self.insert(self.len(), entry);
    }

    pub(super) fn remove(&mut self, slot: usize) {
        match self {
            Self::Packed(list) => _ = list.remove(slot),
            Self::Unpacked(list) => _ = list.remove(slot),
        }
    }

    pub(super) fn clear(&mut self) {
        match self {
            Self::Packed(list) => list.clear(),
            Self::Unpacked(_) => *self = Self::default(),
        }
    }

    /// Keeps the first `slots` changes, and moves the rest to a new list. Neither list has spare capacity.
    pub(super) fn split_off(&mut self, slots: usize) -> Self {
        let [low, high] = [0..slots, slots..self.len()].map(|slots| {
            let mut half = Self::Packed(Vec::with_capacity(slots.len()));
            slots.for_each(|slot| half.push(self.get(slot)));
            half
        });
        *self = low;
        high
    }

    fn unpack(&mut self) -> &mut Vec<Entry> {
        if let Self::Packed(list) = self {
            *self = Self::Unpacked(list.iter().map(|packed| packed.unpack()).collect());
        }
        let Self::Unpacked(list) = self else { unreachable!("the list was just unpacked") };
        list
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_fields_round_trip_at_and_beyond_packed_bit_width() {
        let entry = |[main, age, version, sub, tail, leased]: [i64; 6]| {
            let tail = tail as u32 | (leased as u32 * LEASED);
            Entry::put(Revision { main, sub }, main - age, version, tail)
        };
        let max = BITS.map(|bits| (1 << bits) - 1);
        let tombstone = Entry::tombstone(Revision { main: max[0], sub: max[3] });
        for too_large in 0..5 {
            let mut list = EntryList::default();
            list.push(entry(max));
            list.push(tombstone);
            assert!(matches!(list, EntryList::Packed(_)));
            let mut numbers = max;
            numbers[too_large] += 1;
            list.push(entry(numbers));
            assert_eq!(list.iter().collect::<Vec<_>>(), [entry(max), tombstone, entry(numbers)]);
            assert_eq!(list.split_off(2).get(0), entry(numbers));
            assert!(matches!(list, EntryList::Packed(_)));
        }
    }
}

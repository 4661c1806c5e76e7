//! A sorted list of byte strings in one allocation.

/// The concatenated keys, and the end offset of each one.
#[derive(Debug, Clone, Default)]
pub(super) struct KeyList {
    bytes: Vec<u8>,
    ends: Vec<u32>,
}

impl KeyList {
    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(super) fn byte_len(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn get(&self, slot: usize) -> &[u8] {
        &self.bytes[self.start(slot)..self.ends[slot] as usize]
    }

    /// Number of keys for which `before` is true. These must be the first keys of the list.
    pub(super) fn partition_point(&self, before: impl Fn(&[u8]) -> bool) -> usize {
        let mut low = 0;
        let mut high = self.len();
        while low < high {
            let middle = (low + high) / 2;
            if before(self.get(middle)) { low = middle + 1 } else { high = middle }
        }
        low
    }

    /// The slot of `key`, or the slot where it would be inserted.
    pub(super) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let slot = self.partition_point(|other| other < key);
        if slot < self.len() && self.get(slot) == key { Ok(slot) } else { Err(slot) }
    }

    /// Appends a key, which must be greater than all existing keys.
    pub(super) fn push(&mut self, key: &[u8]) {
        grow(&mut self.bytes, key.len());
        grow(&mut self.ends, 1);
        self.bytes.extend_from_slice(key);
        self.ends.push(narrow_offset(self.bytes.len()));
    }

    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.ends.clear();
    }

    pub(super) fn insert(&mut self, slot: usize, key: &[u8]) {
        let start = self.start(slot);
        let added = narrow_offset(key.len());
        grow(&mut self.bytes, key.len());
        grow(&mut self.ends, 1);
        let old_len = self.bytes.len();
        self.bytes.resize(old_len + key.len(), 0);
        self.bytes.copy_within(start..old_len, start + key.len());
        self.bytes[start..start + key.len()].copy_from_slice(key);
        self.ends.insert(slot, narrow_offset(start));
        self.ends[slot..].iter_mut().for_each(|end| *end += added);
    }

    pub(super) fn remove(&mut self, slot: usize) {
        let start = self.start(slot);
        let stop = self.ends[slot] as usize;
        self.bytes.drain(start..stop);
        self.ends.remove(slot);
        let removed = narrow_offset(stop - start);
        self.ends[slot..].iter_mut().for_each(|end| *end -= removed);
    }

    /// Keeps the first `slots` keys, and moves the rest to a new list. Neither list has spare capacity.
    pub(super) fn split_off(&mut self, slots: usize) -> Self {
        let start = self.start(slots);
        let bytes = self.bytes[start..].to_vec();
        let ends = self.ends[slots..].iter().map(|end| end - start as u32).collect();
        self.bytes.truncate(start);
        self.ends.truncate(slots);
        self.bytes.shrink_to_fit();
        self.ends.shrink_to_fit();
        Self { bytes, ends }
    }

    pub(super) fn append(&mut self, other: &Self) {
        let start = narrow_offset(self.bytes.len());
        self.bytes.reserve_exact(other.bytes.len());
        self.bytes.extend_from_slice(&other.bytes);
        self.ends.reserve_exact(other.ends.len());
        self.ends.extend(other.ends.iter().map(|end| start + end));
    }

    fn start(&self, slot: usize) -> usize {
        if slot == 0 { 0 } else { self.ends[slot - 1] as usize }
    }
}

fn narrow_offset(len: usize) -> u32 {
    u32::try_from(len).expect("a node is split long before its keys fill 4 GiB")
}

/// Reserves room for at least `more` elements, growing by an eighth. The usual doubling would waste up to half of the
/// memory.
pub(super) fn grow<T>(list: &mut Vec<T>, more: usize) {
    if list.capacity() - list.len() < more {
        list.reserve_exact(more.max(list.len() / 8).max(4));
    }
}

/// Length of the common prefix of two keys.
pub(super) fn common_prefix_len(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(a, b)| a == b).count()
}

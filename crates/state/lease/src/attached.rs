//! The table of keys and their leases. Each key is stored once.
//!
//! ```text
//! by_key: hash of key --> slot number        slots: [key, lease, previous, next] ...
//! each lease stores the length and first slot of its chain ---^
//! ```
//!
//! A slot takes 48 bytes and its hash entry 5 to 10, so a million keys with leases need about 60 MB. This excludes the
//! key bytes, which are shared with the caller.

use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;
use hashbrown::HashTable;

/// The end of a chain.
const NONE: u32 = u32::MAX;

/// Slots that stay allocated after the last key was detached.
const RETAINED_SLOTS: usize = 64;

/// The keys of one lease: a doubly linked chain through the slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Chain {
    first: u32,
    len: u32,
}

impl Chain {
    pub(crate) const EMPTY: Self = Self { first: NONE, len: 0 };

    pub(crate) fn len(self) -> usize {
        self.len as usize
    }
}

#[derive(Debug)]
struct Slot {
    key: Bytes,
    lease: i64,
    previous: u32,
    next: u32,
}

#[derive(Debug, Default)]
pub(crate) struct AttachedKeys {
    by_key: HashTable<u32>,
    // Clients choose the keys, so the hasher is randomly seeded. The table is never iterated, so the seed is not
    // observable.
    hasher: RandomState,
    /// Each slot is either in `by_key` or in `free`.
    slots: Vec<Slot>,
    free: Vec<u32>,
    /// Bytes of all attached keys.
    key_bytes: usize,
}

impl AttachedKeys {
    /// The lease that `key` is attached to.
    pub(crate) fn lease_of(&self, key: &[u8]) -> Option<i64> {
        // Every put calls this, and most stores have no key with a lease.
        if self.by_key.is_empty() {
            return None;
        }
        self.find(key).map(|slot| self.slots[slot as usize].lease)
    }

    /// The number of attached keys.
    pub(crate) fn len(&self) -> usize {
        self.by_key.len()
    }

    /// Bytes of all attached keys.
    pub(crate) fn key_bytes(&self) -> usize {
        self.key_bytes
    }

    /// Attaches a key to `lease`, whose keys are `chain`. The key must not be attached yet.
    pub(crate) fn insert(&mut self, chain: &mut Chain, key: Bytes, lease: i64) {
        debug_assert_eq!(self.lease_of(&key), None, "a key has at most one lease");
        let hash = self.hasher.hash_one(key.as_ref());
        self.key_bytes += key.len();
        let number = self.allocate(Slot { key, lease, previous: NONE, next: chain.first });
        if chain.first != NONE {
            self.slots[chain.first as usize].previous = number;
        }
        chain.first = number;
        chain.len += 1;
        let slots = &self.slots;
        let hasher = &self.hasher;
        self.by_key.insert_unique(hash, number, |&other| {
            hasher.hash_one(slots[other as usize].key.as_ref())
        });
    }

    /// Detaches `key` from the lease whose keys are `chain`. It must be attached there.
    pub(crate) fn remove(&mut self, chain: &mut Chain, key: &[u8]) {
        let Some(number) = self.find(key) else { return };
        let Slot { previous, next, .. } = self.slots[number as usize];
        match previous {
            NONE => chain.first = next,
            before => self.slots[before as usize].next = next,
        }
        if next != NONE {
            self.slots[next as usize].previous = previous;
        }
        chain.len -= 1;
        debug_assert_eq!(
            chain.len == 0,
            chain.first == NONE,
            "only an empty chain has no first slot"
        );
        self.release(number);
    }

    /// Detaches all keys of `chain`, and returns them sorted bytewise.
    pub(crate) fn remove_all(&mut self, chain: Chain) -> Vec<Bytes> {
        let mut keys = Vec::with_capacity(chain.len());
        let mut number = chain.first;
        while number != NONE {
            let next = self.slots[number as usize].next;
            keys.push(self.release(number));
            number = next;
        }
        debug_assert_eq!(keys.len(), chain.len(), "a revocation finds all keys of its lease");
        keys.sort_unstable();
        keys
    }

    /// Iterates over the keys of `chain`. The order is arbitrary, but is stable as long as no key is attached or
    /// detached.
    pub(crate) fn iter_chain(&self, chain: Chain) -> impl Iterator<Item = &Bytes> {
        self.iter_from(chain.first)
    }

    /// Iterates over the keys of `lease` that follow `key`. Returns `None` if `key` is no longer attached to that
    /// lease.
    pub(crate) fn iter_chain_after(
        &self,
        key: &[u8],
        lease: i64,
    ) -> Option<impl Iterator<Item = &Bytes>> {
        let slot = &self.slots[self.find(key)? as usize];
        (slot.lease == lease).then(|| self.iter_from(slot.next))
    }

    fn iter_from(&self, first: u32) -> impl Iterator<Item = &Bytes> {
        let slot = |number: u32| (number != NONE).then(|| &self.slots[number as usize]);
        let slots = std::iter::successors(slot(first), move |last| slot(last.next));
        slots.map(|slot| &slot.key)
    }

    /// The keys of `chain`, sorted bytewise.
    pub(crate) fn keys(&self, chain: Chain) -> Vec<Bytes> {
        let mut keys = Vec::with_capacity(chain.len());
        keys.extend(self.iter_chain(chain).cloned());
        keys.sort_unstable();
        keys
    }

    fn find(&self, key: &[u8]) -> Option<u32> {
        let hash = self.hasher.hash_one(key);
        self.by_key.find(hash, |&slot| self.slots[slot as usize].key == key).copied()
    }

    fn allocate(&mut self, slot: Slot) -> u32 {
        if let Some(number) = self.free.pop() {
            self.slots[number as usize] = slot;
            return number;
        }
        self.slots.push(slot);
        u32::try_from(self.slots.len() - 1).expect("there are fewer than 2^32 attached keys")
    }

    /// Frees a slot and returns its key. The caller must remove the slot from its chain.
    fn release(&mut self, number: u32) -> Bytes {
        let key = std::mem::take(&mut self.slots[number as usize].key);
        let hash = self.hasher.hash_one(key.as_ref());
        if let Ok(entry) = self.by_key.find_entry(hash, |&slot| slot == number) {
            entry.remove();
        }
        self.key_bytes -= key.len();
        self.free.push(number);
        debug_assert_eq!(
            self.by_key.len() + self.free.len(),
            self.slots.len(),
            "a slot is neither used nor free"
        );
        debug_assert!(
            !self.by_key.is_empty() || self.key_bytes == 0,
            "an empty table has no bytes"
        );
        self.shrink_if_empty();
        key
    }

    /// Frees the memory after the last key was detached.
    fn shrink_if_empty(&mut self) {
        if self.by_key.is_empty() && self.slots.len() > RETAINED_SLOTS {
            self.slots = Vec::new();
            self.free = Vec::new();
            self.by_key = HashTable::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attached_key_slot_is_48_bytes() {
        assert_eq!(size_of::<Slot>(), 48);
    }

    #[test]
    fn removing_all_keys_frees_slot_memory() {
        let mut attached = AttachedKeys::default();
        let mut chain = Chain::EMPTY;
        for number in 0..1000u32 {
            attached.insert(&mut chain, Bytes::from(number.to_string()), 1);
        }
        attached.remove_all(chain);
        assert_eq!(attached.slots.capacity() + attached.free.capacity(), 0);
    }

    #[test]
    fn released_slot_is_reused() {
        let mut attached = AttachedKeys::default();
        let mut chain = Chain::EMPTY;
        for name in ["a", "b", "c"] {
            attached.insert(&mut chain, Bytes::from(name), 1);
        }
        attached.remove(&mut chain, b"b");
        attached.insert(&mut chain, Bytes::from("d"), 1);
        assert_eq!(attached.slots.len(), 3);
        assert_eq!(attached.keys(chain), ["a", "c", "d"]);
    }
}

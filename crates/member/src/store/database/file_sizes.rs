//! Caches the sizes of the store for threads that must not block on the disk.
//!
//! The quota counts the live bytes, so all members get the same result regardless of their file layout. Records are
//! compressed and the key index is not, so the size of the keys sets a lower bound.
//!
//! Invariant: each record is counted once, either as pending or as stored. Each measurement states which records it
//! includes.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Release};

use etched_storage::{Commit, Sizes};
use parking_lot::Mutex;

/// The quota counts at least the uncompressed size of the keys divided by this value. Only long and repetitive keys
/// compress by more, so the rows decide for all other stores.
const KEY_BYTES_DIVISOR: u64 = 2;

/// The sizes of the database file, and of the records that are not yet written to it.
#[derive(Debug, Default)]
pub(crate) struct FileSizes {
    measured: Mutex<Sizes>,
    /// The value that [`etched_storage::Activity::received_bytes`] will have once all applied records are in the file.
    applied: AtomicU64,
    /// The measured live bytes minus the received bytes, with wrapping arithmetic. Every write request reads this value
    /// without taking the lock.
    quota_offset: AtomicU64,
    /// See [`etched_mvcc::Reader::key_bytes`].
    key_bytes: AtomicU64,
}

impl FileSizes {
    pub(crate) fn new(sizes: Sizes) -> Self {
        let new = Self { applied: sizes.activity.received_bytes.into(), ..Self::default() };
        new.update(sizes);
        new
    }

    /// Called before the flusher gets these changes.
    pub(crate) fn add(&self, changes: &Commit) {
        self.applied.fetch_add(changes.record_bytes(), Release);
    }

    /// Called after each batch of entries, and after each step of a compaction.
    pub(crate) fn set_key_bytes(&self, bytes: usize) {
        self.key_bytes.store(bytes as u64, Release);
    }

    /// Stores a new measurement. Called after each commit or defragmentation.
    pub(crate) fn update(&self, sizes: Sizes) {
        let mut measured = self.measured.lock();
        *measured = sizes;
        self.quota_offset
            .store(sizes.live_bytes.wrapping_sub(sizes.activity.received_bytes), Release);
    }

    pub(crate) fn measured(&self) -> Sizes {
        *self.measured.lock()
    }

    /// Bytes that count for the quota.
    pub(crate) fn for_quota(&self) -> u64 {
        let rows = self.quota_offset.load(Acquire).wrapping_add(self.applied.load(Acquire));
        rows.max(self.key_bytes.load(Acquire) / KEY_BYTES_DIVISOR)
    }

    /// The live bytes of the file, plus the records that are not in it yet.
    pub(crate) fn in_use(&self) -> u64 {
        let sizes = self.measured();
        sizes.live_bytes + self.applied.load(Acquire).saturating_sub(sizes.activity.received_bytes)
    }
}

//! The sizes of the store's file as of its last commit, for threads that must not wait for the disk.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use etched_storage::Sizes;
use parking_lot::Mutex;

/// The sizes of the store's file.
#[derive(Debug, Default)]
pub(crate) struct FileSizes {
    measured: Mutex<Sizes>,
    in_use: AtomicU64,
}

impl FileSizes {
    /// Called at the start, and after each commit or defragmentation.
    pub(crate) fn update(&self, sizes: Sizes) {
        *self.measured.lock() = sizes;
        self.in_use.store(sizes.live_bytes, Relaxed);
    }

    pub(crate) fn measured(&self) -> Sizes {
        *self.measured.lock()
    }

    /// Bytes of the file that count for the quota.
    pub(crate) fn in_use(&self) -> u64 {
        self.in_use.load(Relaxed)
    }
}

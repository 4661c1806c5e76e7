//! The database file, its flush queue, and the accounting of its space.

pub(crate) mod disk_state;
pub(crate) mod file_sizes;
pub mod flush_queue;
pub mod own_alarm;
pub mod removals;

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use etched_mvcc::Reader;
use etched_settings::Config;
use etched_storage::Storage;
use etched_system::{FileThread, PinnedPaths};
use etched_wal::NeededSegments;
use parking_lot::Mutex;

use crate::store::database::disk_state::DiskState;
use crate::store::database::file_sizes::FileSizes;
use crate::store::database::flush_queue::FlushQueue;
use crate::store::database::own_alarm::OwnAlarm;

/// Typical size in the key index of one key and of one record, in bytes.
const INDEX_KEY_BYTES: usize = 96;
const INDEX_RECORD_BYTES: usize = 32;
/// A frozen copy of the store may retain at most the memory limit divided by this value.
const FROZEN_COPY_DIVISOR: usize = 8;

/// The WAL interface for the flusher and for defragmentation. Every call blocks. If the WAL fails, the member stops.
pub(crate) trait CheckpointLog: Send + Sync {
    /// Makes a commit index of at least `applied` durable. Returns false if the log is closed or has failed.
    fn sync_commit(&self, applied: u64) -> bool;

    /// Called when a durable checkpoint covers the log up to `mark`. Older files of the log are removed.
    fn checkpointed(&self, mark: &etched_wal::SnapshotMark);

    /// Called on a full disk. Waits until old WAL files are removed, then retries preallocating the next file.
    fn free_space(&self);
}

/// The files without which the member cannot start again. `store::upkeep::directories` checks them.
#[derive(Clone)]
pub(crate) struct NeededFiles {
    pub(crate) database: PathBuf,
    pub(crate) segments: NeededSegments,
}

/// The volume sizes that a network thread last read from the file system.
#[derive(Clone)]
pub(crate) struct VolumeSizes {
    file_bytes: u64,
    pub(crate) available_bytes: u64,
    pub(crate) lacks_directory: bool,
    pub(crate) lacks_file: bool,
    pub(crate) kept_files: Vec<etched_datadir::kept::KeptFile>,
}

/// The size of the store. Both fields include records that are not in the file yet, because etcd writes new data to its
/// file within a tenth of a second, and dashboards expect the size to follow just as quickly.
#[derive(Debug, Clone, Copy)]
pub struct StoreSizes {
    /// All bytes, including free pages. This is at least `in_use_bytes`.
    pub total_bytes: u64,
    pub in_use_bytes: u64,
}

pub struct Store {
    pub(crate) storage: Arc<Storage>,
    /// Every change in the data directory goes through these pins.
    pub pins: PinnedPaths,
    pub(crate) needed_files: NeededFiles,
    pub(crate) flush: FlushQueue,
    pub(crate) disk: DiskState,
    pub(crate) file_sizes: FileSizes,
    pub(crate) volume: Mutex<FileThread<VolumeSizes>>,
    pub(crate) own_alarm: OwnAlarm,
    pub(crate) quota_bytes: Option<u64>,
    lease_reserve: AtomicU64,
    /// Weak, because the raft thread owns the WAL.
    log: Weak<dyn CheckpointLog>,
}

impl Store {
    pub(crate) fn new(
        storage: Arc<Storage>,
        pins: PinnedPaths,
        segments: NeededSegments,
        file_sizes: FileSizes,
        config: &Config,
        log: Weak<dyn CheckpointLog>,
    ) -> Self {
        let flush = FlushQueue::new(config.commit_bytes);
        let volume = VolumeSizes {
            file_bytes: 0,
            available_bytes: storage.available_bytes(),
            lacks_directory: false,
            lacks_file: false,
            kept_files: Vec::new(),
        };
        Self {
            storage,
            pins,
            needed_files: NeededFiles { database: config.paths().store, segments },
            flush,
            disk: DiskState::default(),
            file_sizes,
            volume: Mutex::new(FileThread::new("data-volume", volume)),
            own_alarm: OwnAlarm::default(),
            quota_bytes: config.quota_bytes,
            lease_reserve: AtomicU64::new(0),
            log,
        }
    }

    /// Returns whether at most `bytes` of the quota remain free.
    pub(crate) fn is_near_quota(&self, bytes: u64) -> bool {
        self.quota_bytes.is_some_and(|quota| self.live_bytes() + bytes >= quota)
    }

    /// Returns the bytes that count towards the quota: the data in the database file, plus the records that are not yet
    /// written to it.
    pub fn live_bytes(&self) -> u64 {
        self.file_sizes.for_quota()
    }

    /// The size of the store, and how much of it is in use.
    pub fn sizes(&self) -> StoreSizes {
        let file = self.storage.sizes().unwrap_or_default().file_bytes;
        let in_use = self.file_sizes.in_use();
        StoreSizes { total_bytes: file.max(in_use), in_use_bytes: in_use }
    }

    /// Like [`Self::sizes`], but safe to call on a network thread. If the file system hangs, the last known file size
    /// is used.
    pub fn recent_sizes(&self) -> StoreSizes {
        let storage = Arc::clone(&self.storage);
        let measure = move |volume: &mut VolumeSizes| {
            volume.file_bytes = storage.sizes().unwrap_or_default().file_bytes;
        };
        let file = self.volume.lock().update(measure).file_bytes;
        let in_use = self.file_sizes.in_use();
        StoreSizes { total_bytes: file.max(in_use), in_use_bytes: in_use }
    }

    /// Returns the sizes at the last commit, without asking the file system.
    pub(crate) fn measured_sizes(&self) -> StoreSizes {
        let in_use = self.file_sizes.in_use();
        StoreSizes {
            total_bytes: self.file_sizes.measured().file_bytes.max(in_use),
            in_use_bytes: in_use,
        }
    }

    /// Returns the bytes reserved for the tombstones of all leased keys, as last measured by the flusher.
    pub(crate) fn lease_reserve(&self) -> u64 {
        self.lease_reserve.load(Ordering::Relaxed)
    }

    pub(crate) fn set_lease_reserve(&self, bytes: u64) {
        self.lease_reserve.store(bytes, Ordering::Relaxed);
    }

    /// Returns the WAL interface for checkpoints, or `None` once the raft thread has exited.
    pub(crate) fn log(&self) -> Option<Arc<dyn CheckpointLog>> {
        self.log.upgrade()
    }

    /// Makes a commit index of at least `applied` durable. Returns false if the member is stopping. Blocks on the disk.
    pub(crate) fn sync_commit(&self, applied: u64) -> bool {
        self.log().is_some_and(|log| log.sync_commit(applied))
    }

    /// Called after entries are appended to the WAL. Tells the storage to speed up well before the budget for unstored
    /// records would block writes.
    pub(crate) fn note_logged(&self, unstored_bytes: usize, budget: usize) {
        self.storage.note_logged(unstored_bytes > budget / 3 || self.flush.has_little_space());
    }

    /// Returns whether a frozen copy of the store fits within the memory `limit`. Such a copy retains the memory table
    /// and, in the worst case, the whole key index.
    pub(crate) fn has_memory_for_frozen_copy(&self, reader: &Reader, limit: Option<usize>) -> bool {
        let records = self.storage.view().counts().records as usize;
        let index = reader.key_count() * INDEX_KEY_BYTES + records * INDEX_RECORD_BYTES;
        limit.is_none_or(|limit| index + reader.memory_bytes() <= limit / FROZEN_COPY_DIVISOR)
    }

    /// Called when the database file has changed.
    pub(crate) fn measure_file(&self) {
        if let Ok(sizes) = self.storage.sizes() {
            self.file_sizes.update(sizes);
        }
    }

    /// The database file at its last commit.
    pub fn view(&self) -> Arc<etched_storage::View> {
        self.storage.view()
    }

    /// The first damage that was found in the database file.
    pub fn damage(&self) -> Option<String> {
        self.storage.damage()
    }

    /// Returns whether the database file is damaged and the damage may be confined to the saved key index. A restart
    /// determines whether it is.
    pub fn may_have_damaged_index(&self) -> bool {
        self.storage.damage().is_some() && self.storage.index_status().bytes > 0
    }

    /// Returns whether the WAL or the store has failed because a volume is full. A restart continues from the durable
    /// state.
    pub fn has_failed_for_space(&self) -> bool {
        self.disk.log_lacked_space.load(Ordering::Acquire) || self.storage.has_run_out_of_space()
    }

    /// Tells the flusher to write a final checkpoint and exit. Other background work stops too.
    pub fn stop_flusher(&self) {
        self.flush.stop();
    }
}

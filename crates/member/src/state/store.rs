//! The store's file, the way of changes into it, and its space.

use std::sync::{Arc, Weak};

use etched_storage::Storage;

use crate::state::checkpoint_log::CheckpointLog;
use crate::state::disk_state::DiskState;
use crate::state::file_sizes::FileSizes;
use crate::state::flush_queue::FlushQueue;
use crate::state::own_alarm::OwnAlarm;

pub(crate) struct Store {
    pub(crate) storage: Arc<Storage>,
    pub(crate) flush: FlushQueue,
    pub(crate) disk: DiskState,
    pub(crate) file_sizes: FileSizes,
    pub(crate) own_alarm: OwnAlarm,
    /// The raft thread owns the log.
    log: Weak<dyn CheckpointLog>,
}

impl Store {
    pub(crate) fn new(
        storage: Arc<Storage>,
        file_sizes: FileSizes,
        commit_bytes: usize,
        log: Weak<dyn CheckpointLog>,
    ) -> Self {
        let flush = FlushQueue::new(commit_bytes);
        Self {
            storage,
            flush,
            disk: DiskState::default(),
            file_sizes,
            own_alarm: OwnAlarm::default(),
            log,
        }
    }

    /// The log, for a checkpoint. None when the raft thread has ended.
    pub(crate) fn log(&self) -> Option<Arc<dyn CheckpointLog>> {
        self.log.upgrade()
    }

    /// Makes a commit index of at least `applied` durable. Returns false if the member is ending. Blocks.
    pub(crate) fn sync_commit(&self, applied: u64) -> bool {
        self.log().is_some_and(|log| log.sync_commit(applied))
    }

    /// Counts the pages of the store's file, if that is due and the last commit is a checkpoint. Blocks.
    pub(crate) fn count_pages(&self) -> Result<(), etched_storage::Error> {
        if self.storage.uncounted_bytes() > 0 && self.storage.count_pages()?.is_some() {
            self.measure_file();
        }
        Ok(())
    }

    /// Called when the store's file has changed.
    pub(crate) fn measure_file(&self) {
        if let Ok(sizes) = self.storage.sizes() {
            self.file_sizes.update(sizes);
        }
    }
}

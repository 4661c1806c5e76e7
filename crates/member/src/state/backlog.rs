//! Tracks the committed changes that are not in the database file yet.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use etched_apply::error::Error;
use etched_mvcc::Reader;

use crate::raft::interface::handle::RaftHandle;
use crate::state::space::Space;
use crate::store::database::Store;

/// The changes that wait for apply or for the flusher.
pub struct Backlog {
    pub(super) raft: Arc<RaftHandle>,
    pub(super) reader: Reader,
    pub(super) store: Arc<Store>,
    pub(super) space: Arc<Space>,
}

impl Backlog {
    /// Bytes of the committed changes that are not in the database file yet.
    pub(crate) fn unstored_bytes(&self) -> usize {
        self.raft.status.unapplied_bytes.load(Ordering::Acquire) + self.reader.memory_bytes()
    }

    /// Above this many unstored bytes, proposals with new data wait for the flusher.
    pub(crate) fn unstored_bytes_max(&self) -> usize {
        self.store.flush.waiting_bytes_max().min(self.raft.budgets.unstored)
    }

    /// Returns whether proposals that add data will soon have to wait for the flusher. Heavy writers should wait now,
    /// so that other clients do not have to. Always false on a full disk, where such proposals are rejected.
    pub fn flusher_is_behind(&self) -> bool {
        self.unstored_bytes() >= self.unstored_bytes_max() / 4 * 3 && !self.space.disk_is_full()
    }

    /// Waits until the database file has all changes that a client may have seen.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn commit_now(&self) -> Result<(), Error> {
        // Reads and watches can see a change before its apply batch ends. The flusher receives the change only at that
        // point, usually within a millisecond.
        let visible = self.raft.status.visible.load(Ordering::Acquire);
        while self.raft.status.handed_to_flusher.load(Ordering::Acquire) < visible {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        self.store.flush.commit_now().await.map_err(|_| Error::Stopped)
    }
}

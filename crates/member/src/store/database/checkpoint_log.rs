//! The WAL operations that a checkpoint needs. The WAL implements them for each kind of disk.

use etched_wal::SnapshotMark;

/// The WAL interface for the flusher and for defragmentation. Every call blocks. If the WAL fails, the member stops.
pub(crate) trait CheckpointLog: Send + Sync {
    /// Makes a commit index of at least `applied` durable. Returns false if the log is closed or has failed.
    fn sync_commit(&self, applied: u64) -> bool;

    /// Called when a durable checkpoint covers the log up to `mark`. Older files of the log are removed.
    fn checkpointed(&self, mark: &SnapshotMark);

    /// Called on a full disk. Waits until old WAL files are removed, then retries preallocating the next file.
    fn free_space(&self);
}

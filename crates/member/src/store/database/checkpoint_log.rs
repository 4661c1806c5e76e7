//! What a checkpoint needs of the log. The log implements it for each kind of disk.

use etched_wal::SnapshotMark;

/// The log, as the flusher and a defragmentation use it. Each call blocks. If the log fails, the member ends.
pub(crate) trait CheckpointLog: Send + Sync {
    /// Makes a commit index of at least `applied` durable. Returns false if the log is closed or has failed.
    fn sync_commit(&self, applied: u64) -> bool;

    /// Called when a durable checkpoint covers the log up to `mark`. Older files of the log are removed.
    fn checkpointed(&self, mark: &SnapshotMark);

    /// Called on a full disk. Waits until these files are gone, and tries again to reserve the next file.
    fn free_space(&self);
}

//! The free space on the database volume and the WAL volume, and how much of that space may be used.

use std::path::Path;
use std::sync::Arc;

use etched_settings::Config;
use etched_storage::Storage;
use etched_wal::disk::{Disk as _, RealDisk};

use crate::state::space::Space;
use crate::store::database::VolumeSizes;

/// Between two checkpoints, the WAL may grow by the free space divided by this value. The database file grows by about
/// the same amount during that time.
const FREE_SPACE_DIVISOR: u64 = 8;
/// Lower bound of the byte limit on queued records. It covers one commit being written and one being filled. On the
/// smallest volumes, these two commits fit into the reserved space; see [`Margin`](etched_storage::Margin).
const WAITING_BYTES_MIN: u64 = 2 << 20;
/// After a full disk, new records are accepted again when there is space for this many bytes of them.
pub(super) const NEW_RECORDS_BYTES: u64 = 2 * WAITING_BYTES_MIN;

fn available_in(storage: &Storage, wal_dir: Option<&Path>) -> u64 {
    let free_in = |dir| RealDisk.free_bytes(dir).unwrap_or(u64::MAX);
    storage.available_bytes().min(wal_dir.map_or(u64::MAX, free_in))
}

impl Space {
    /// Returns the smaller of the free bytes on the database volume and on the WAL volume.
    pub fn disk_available_bytes(&self) -> u64 {
        available_in(&self.store.storage, self.config.wal_dir.as_deref())
    }

    /// Returns the free bytes for new data that the flusher last measured, without asking the file system. Returns 0 if
    /// the disk is full, or so nearly full that the limit on queued records no longer follows the free space.
    pub(crate) fn measured_free_bytes(&self) -> u64 {
        let capacity = self.store.flush.disk_capacity_bytes() as u64;
        let has_space = capacity > WAITING_BYTES_MIN && !self.store.disk.lacks_space();
        if has_space { capacity.saturating_mul(FREE_SPACE_DIVISOR) } else { 0 }
    }

    /// Like [`Self::disk_available_bytes`], but safe to call on a network thread. If a file system hangs, returns the
    /// last known value.
    pub fn recent_available_bytes(&self) -> u64 {
        let storage = Arc::clone(&self.store.storage);
        let wal_dir = self.config.wal_dir.clone();
        let measure = move |volume: &mut VolumeSizes| {
            volume.available_bytes = available_in(&storage, wal_dir.as_deref());
        };
        self.store.volume.lock().update(measure).available_bytes
    }
}

/// Returns the number of WAL bytes after which a checkpoint is due. Only a checkpoint frees old WAL files and the space
/// of removed records. When space is low, checkpoints therefore happen earlier than configured, though not with every
/// commit.
pub(super) fn checkpoint_log_bytes(config: &Config, available_bytes: u64) -> u64 {
    config
        .checkpoint_log_bytes
        .min((available_bytes / FREE_SPACE_DIVISOR).max(config.commit_bytes as u64))
}

/// Returns how many bytes of records may be queued for the database file, given `available_bytes` of free space. The
/// limit shrinks as the disk fills, so that the queued records can still be written.
pub(super) fn waiting_bytes_max(available_bytes: u64) -> usize {
    usize::try_from((available_bytes / FREE_SPACE_DIVISOR).max(WAITING_BYTES_MIN))
        .unwrap_or(usize::MAX)
}

//! Tracks the stores built from received snapshots, until `receive_snapshot` installs one of them during a restart.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use etched_datadir::paths::RECEIVED_SUFFIX;
use etched_datadir::prepared::PreparedIndex;
use etched_storage::Storage;
use etched_wal::disk::Disk;
use parking_lot::Mutex;

/// The stores built from received snapshots, keyed by raft index. Startup fails if the WAL has a snapshot mark whose
/// store is missing, so files are renamed and removed only under this lock.
#[derive(Debug, Default)]
pub struct ReceivedSnapshots {
    stores: Mutex<BTreeMap<u64, ReceivedStore>>,
    /// The store of the run that has received the snapshots, if calls may still be reading it.
    open_store: Option<Arc<Storage>>,
}

#[derive(Debug, Default)]
pub(crate) struct ReceivedStore {
    /// Number of snapshot messages for this store that raft has not rejected. The store is removed when the count drops
    /// to 0.
    messages: usize,
    /// The key index that was built for the file that currently has this snapshot's name.
    prepared: Option<PreparedIndex>,
}

impl ReceivedSnapshots {
    /// Renames a complete store to its final name, and increments its message count.
    pub(crate) fn add<D: Disk>(
        &self,
        disk: &D,
        index: u64,
        temp_path: &Path,
        directory: &Path,
        prepared: Option<PreparedIndex>,
    ) -> io::Result<()> {
        let mut stores = self.stores.lock();
        let renamed = disk.rename(temp_path, &snapshot_path(directory, index));
        // Drop all earlier key indexes, for two reasons. An older store with this name may have been replaced even if
        // the rename returned an error. Also, keeping only the newest key index saves memory.
        stores.values_mut().for_each(|other| other.prepared = None);
        renamed?;
        let store = stores.entry(index).or_default();
        store.messages += 1;
        store.prepared = prepared;
        Ok(())
    }

    /// Moves all stores out for the next start. Called once no more snapshots can arrive.
    pub fn take(&self) -> Self {
        Self { stores: Mutex::new(std::mem::take(&mut *self.stores.lock())), open_store: None }
    }

    /// Tells the next start that the store to be replaced is still open.
    pub(crate) fn replacing(self, store: Arc<Storage>) -> Self {
        Self { open_store: Some(store), ..self }
    }

    pub(crate) fn open_store(&self) -> Option<&Storage> {
        self.open_store.as_deref()
    }

    /// Removes and returns the key index and the checksums of the store at raft index `index`.
    pub fn take_prepared(&self, index: u64) -> Option<PreparedIndex> {
        self.stores.lock().remove(&index)?.prepared
    }

    /// Called when raft has refused a snapshot message. Removes the store if there is no other message for it.
    pub fn discard<D: Disk>(&self, disk: &D, index: u64, directory: &Path) {
        let mut stores = self.stores.lock();
        let Some(store) = stores.get_mut(&index) else { return };
        store.messages -= 1;
        if store.messages == 0 {
            stores.remove(&index);
            match disk.remove(&snapshot_path(directory, index)) {
                Ok(()) => tracing::info!(
                    "snapshot-index" = index,
                    "removed a snapshot that is not needed"
                ),
                // The next startup retries the removal.
                Err(error) => {
                    tracing::warn!("snapshot-index" = index, error = %error, "failed to remove a snapshot that is no longer needed")
                }
            }
        }
    }
}

pub(crate) fn snapshot_path(directory: &Path, index: u64) -> PathBuf {
    directory.join(format!("{index:016x}{RECEIVED_SUFFIX}"))
}

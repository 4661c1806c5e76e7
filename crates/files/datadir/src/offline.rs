//! Operations on a data directory without a running server: hash and defragmentation.
//!
//! These operations read only the database file. After a clean shutdown, that file contains all data. After the server
//! was killed, the changes since the last checkpoint exist only in the WAL, until the next startup applies them.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_mvcc::{KvHash, Store};
pub use etched_storage::ConversionNeeds;
use etched_storage::{Error as StorageError, FORMAT_VERSION, OpenedState, Options, Storage};
use etched_system::{Removal, Unfinished};
use etched_wal::disk::{Disk as _, RealDisk};

use crate::error::StartError;
use crate::load::compact_state;
use crate::paths::Paths;
use crate::progress::{Progress, StorageWithProgress};

/// Operations on data directories that are not in use.
#[derive(Debug, Clone, Copy, Default)]
pub struct Offline {
    /// How long to wait for a locked file. `None` waits indefinitely.
    pub lock_timeout: Option<Duration>,
}

/// The interval between attempts to open a locked file.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

impl Offline {
    /// Computes the HashKV response at `revision` (0 means the latest) from the database file at `file`. Reads all
    /// records twice: once to build the index and once to hash them.
    ///
    /// # Errors
    /// [`StartError`]. A missing revision gives [`StartError::Store`].
    pub fn hash_kv(
        self,
        file: &Path,
        revision: i64,
        progress: &Arc<Progress>,
    ) -> Result<KvHash, StartError> {
        // Open the file read-only: it may be a copy that must not change, and another file in the same directory could
        // be mistaken for an unfinished copy of it.
        let (storage, state) = self.open(file, Storage::open_read_only)?;
        progress.set(0, 2 * state.counts.records);
        let storage = Arc::new(storage);
        let progress = Arc::clone(progress);
        let compact = compact_state(&storage)?;
        let (store, _) = Store::open(Arc::new(StorageWithProgress { storage, progress }), compact)?;
        Ok(store.reader().hash_kv(revision)?.0)
    }

    /// Returns whether `file` is an etched database.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn is_store(file: &Path) -> io::Result<bool> {
        let mut magic = [0; 4];
        match File::open(file)?.read_exact(&mut magic) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
            read => read.map(|()| magic == *b"redb"),
        }
    }

    /// Returns what the next start needs to convert the database `file`, or `None` if it has the current format. Unlike
    /// the other operations, this one works while a server uses the file.
    ///
    /// # Errors
    /// [`StartError::Storage`].
    pub fn conversion_needs(file: &Path) -> Result<Option<ConversionNeeds>, StartError> {
        Ok(Storage::conversion_needs(file)?)
    }

    /// Defragments the store in `data_dir`. Returns whether this upgraded its file format.
    ///
    /// # Errors
    /// [`StartError::Storage`].
    pub fn defragment(self, data_dir: &Path, progress: &Progress) -> Result<bool, StartError> {
        let store = Paths::below(data_dir, None).store;
        let (storage, state) = self.open(&store, Storage::open)?;
        let records = storage.view().counts().records;
        progress.set(0, records);
        let registered = Unfinished::new(&store.with_added_extension("new"), Removal::Whole)
            .map_err(|source| StartError::Io { action: "handle signals".to_owned(), source })?;
        let mut copy = storage.begin_defragment()?;
        while copy.step_quickly()? {
            progress.set(copy.records(), records);
        }
        progress.set(records, records);
        let _uninterrupted = registered.finish();
        copy.finish(|| true)?;
        let compacted = compact_state(&storage)?.scheduled.unwrap_or_default();
        crate::kept::remove_compacted(&RealDisk, &Paths::below(data_dir, None), compacted)
            .map_err(|source| StartError::Io {
                action: "delete a kept database".to_owned(),
                source,
            })?;
        Ok(state.format < FORMAT_VERSION)
    }

    fn open(
        self,
        file: &Path,
        open: impl Fn(&Path, Options) -> etched_storage::Result<(Storage, OpenedState)>,
    ) -> Result<(Storage, OpenedState), StartError> {
        let deadline = self.lock_timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        loop {
            let options = Options { create: false, has_log: true, ..Options::default() };
            match open(file, options) {
                Err(StorageError::InUse { .. })
                    if deadline.is_none_or(|at| Instant::now() < at) =>
                {
                    std::thread::sleep(RETRY_INTERVAL);
                }
                opened => return Ok(opened?),
            }
        }
    }
}

/// The path of the store's file in a data directory.
pub fn store_file(data_dir: &Path) -> PathBuf {
    etched_storage::locate_store(&Paths::below(data_dir, None).store)
}

/// Returns the free space in the directory that contains `file`, or `u64::MAX` if the file system reports no size.
///
/// # Errors
/// Any I/O error.
pub fn free_beside(file: &Path) -> io::Result<u64> {
    RealDisk.free_bytes(file.parent().unwrap_or(file))
}

//! The sources from which a restore can read.
//!
//! ```text
//! snapshot, or a copy of `member/snap/db` of etcd ──> Database ─┐
//!                  a copy of `member/snap/db` of etched ──> View ┴──> Import
//! ```
//! The database file of a running or killed etched contains only the state at the last checkpoint. Minutes of later
//! writes may exist only in the WAL. A copy of such a file is rejected, because those writes would be lost silently.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use etched_bolt::{Database, Source, etcd, snapshot};
use etched_storage::{Options, Storage, View};

use super::Sink;
use crate::error::RestoreError;
use crate::etcd_release::supported_version;
use crate::import::{Import, ImportError};

/// The magic number of etched's database file.
const REDB_MAGIC: &[u8] = b"redb\x1A\x0A\xA9\x0D\x0A";

/// A file with the contents of a store.
pub trait RestoreSource {
    /// Fails if the file is not a database or has an unsupported version.
    ///
    /// # Errors
    /// [`RestoreError`].
    fn check(&self) -> Result<(), RestoreError>;

    /// The approximate number of bytes to read.
    fn size(&self) -> u64;

    /// Imports everything into a new store.
    ///
    /// # Errors
    /// [`ImportError`].
    fn import_into(&self, importer: &mut Import<'_, '_>) -> Result<(), ImportError>;
}

impl<S: Source> RestoreSource for Database<S> {
    /// Accepts the same storage versions as a conversion. Databases written before etcd 3.6 have no storage version.
    fn check(&self) -> Result<(), RestoreError> {
        for name in [etcd::KEY, etcd::META] {
            let bucket = self.root().bucket(name.as_bytes()).map_err(ImportError::from)?;
            if bucket.is_none() {
                return Err(RestoreError::NoBucket { name });
            }
        }
        let version = snapshot::version(self).map_err(ImportError::from)?;
        if !version.is_empty() && supported_version(&version).is_none() {
            return Err(RestoreError::Version { version });
        }
        Ok(())
    }

    fn size(&self) -> u64 {
        Self::size(self)
    }

    fn import_into(&self, importer: &mut Import<'_, '_>) -> Result<(), ImportError> {
        importer.import_database(self)
    }
}

/// A read-only copy of an etched database file.
pub(crate) struct EtchedStoreCopy {
    /// Keeps the file locked.
    _storage: Storage,
    view: Arc<View>,
    size: u64,
}

impl EtchedStoreCopy {
    /// Opens the database at `path`, which is already open as `file`. Returns `None` if it is not an etched database.
    ///
    /// # Errors
    /// The database was not closed cleanly, or cannot be read.
    pub(crate) fn open(path: &Path, file: &File) -> Result<Option<Self>, RestoreError> {
        let mut head = [0; REDB_MAGIC.len() + 1];
        if file.read_exact_at(&mut head, 0).is_err() || !head.starts_with(REDB_MAGIC) {
            return Ok(None);
        }
        if etched_storage::is_unclosed(&head) {
            return Err(RestoreError::NotClosed { path: path.to_owned() });
        }
        let opened = Storage::open_read_only(path, Options::default());
        let (storage, _) = opened.map_err(ImportError::from)?;
        let size = storage.sizes().map_err(ImportError::from)?.live_bytes;
        Ok(Some(Self { view: storage.view(), _storage: storage, size }))
    }
}

impl RestoreSource for EtchedStoreCopy {
    /// The format was checked when the file was opened.
    fn check(&self) -> Result<(), RestoreError> {
        Ok(())
    }

    fn size(&self) -> u64 {
        self.size
    }

    fn import_into(&self, importer: &mut Import<'_, '_>) -> Result<(), ImportError> {
        import_view(&self.view, importer)
    }
}

/// Imports the entire contents of an etched store.
///
/// # Errors
/// [`ImportError`].
pub fn import_view(view: &View, importer: &mut Import<'_, '_>) -> Result<(), ImportError> {
    super::write_to(view, &mut BucketImport { importer, bucket: "" })
}

/// Passes buckets to an [`Import`].
struct BucketImport<'f, 'scope, 'env> {
    importer: &'f mut Import<'scope, 'env>,
    bucket: &'static str,
}

impl Sink for BucketImport<'_, '_, '_> {
    type Error = ImportError;

    fn bucket(&mut self, name: &'static str) -> Result<(), ImportError> {
        self.bucket = name;
        self.importer.begin_bucket(name)
    }

    fn pair(&mut self, key: &[u8], value: &[u8]) -> Result<(), ImportError> {
        self.importer.pair(self.bucket, key, Bytes::copy_from_slice(value))
    }
}

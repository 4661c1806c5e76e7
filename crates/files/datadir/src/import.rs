//! Fills a new store from a database of etcd, bucket by bucket, in large commits.
//!
//! ```text
//! Database ──every bucket──> Import ──commits of 2 MiB──> writer thread ──> Storage, no applied index yet
//! ```
//! All buckets are copied, except for the source's raft log position and, for a new cluster, the source's members. The
//! log position is available in [`Import::source_applied`]. The next commit is filled and encoded while earlier commits
//! are written. The caller makes the final, durable commit. If no target storage is given, the source database is only
//! validated.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{Builder, Scope, ScopedJoinHandle};

use bytes::Bytes;
use etched_bolt::etcd::{self, Revision};
use etched_bolt::{Bucket, Database, Source};
use etched_cluster::version::{self, OWN, Version};
use etched_mvcc::{IndexLoader, Record, RecordsError};
use etched_storage::{
    Applied, Commit, Durability, EncodedCommit, FillLimits, Options, Storage, Table,
};

use crate::etcd_release::supported_version;

/// Maximum revision that a restore accepts. It is half of the maximum that startup accepts, so a restored member can
/// still restart after any realistic number of writes.
pub const REVISION_MAX: i64 = etched_mvcc::Revision::MAIN_MAX / 2;

/// Returns the options for creating a database file that an import will fill.
pub fn options() -> Options {
    options_with(FillLimits::DEFAULT)
}

/// Like [`options`], with other limits.
pub fn options_with(fill: FillLimits) -> Options {
    Options {
        // Half of the cache buffers writes, and a commit fills a quarter of that buffer.
        cache_bytes: 8 * fill.commit_bytes,
        unsynced_bytes: fill.sync_bytes,
        write_behind: true,
        fill,
        ..Options::default()
    }
}

/// The reason why a database cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The source database cannot be read.
    #[error(transparent)]
    Database(#[from] etched_bolt::Error),
    /// The new database file cannot be written.
    #[error(transparent)]
    Storage(etched_storage::Error),
    /// An unknown bucket or row of `meta`.
    #[error(
        "{0} is nothing that this version of etched recognizes: it was written by a newer etcd, or by another program"
    )]
    Unknown(String),
    /// Bumping the revision would exceed the maximum revision.
    #[error("revision {latest} cannot be raised by {bump}")]
    Revision {
        /// The revision of the last record.
        latest: i64,
        /// The number that was to be added.
        bump: u64,
    },
}

impl From<etched_storage::Error> for ImportError {
    /// Marks an out-of-space error as recoverable. The unfinished file is removed after an error, so no restart is
    /// needed.
    fn from(error: etched_storage::Error) -> Self {
        use etched_storage::Error::NoSpace;
        Self::Storage(match error {
            NoSpace { file, .. } => NoSpace { file, usable: true },
            error => error,
        })
    }
}

/// Whether an import copies the source database's membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Members {
    /// The source database's members are imported.
    Kept,
    /// The caller supplies new members. The source database's current and removed members are not imported.
    Replaced,
}

/// Fills the empty `storage` with everything that `feed` passes to the [`Import`]. All commits have been written on
/// return. Each record is also added to the key index in `indexing`. If that index grows too large, `indexing` is set
/// to `None`.
///
/// # Errors
/// [`ImportError`].
pub fn fill(
    storage: Option<&Storage>,
    members: Members,
    indexing: &mut Option<IndexLoader>,
    progress: &mut dyn FnMut(u64),
    feed: impl FnOnce(&mut Import<'_, '_>) -> Result<(), ImportError>,
) -> Result<(), ImportError> {
    let limits = storage.map_or(FillLimits::DEFAULT, |storage| storage.options().fill);
    std::thread::scope(|scope| {
        let mut importer = Import {
            scope,
            storage,
            writer: None,
            members,
            lowers_version: members == Members::Replaced,
            commit: Commit::default(),
            bytes: 0,
            bytes_read: 0,
            last_revision: 0,
            source_applied: Applied::default(),
            indexing,
            limits,
            progress,
        };
        feed(&mut importer)?;
        importer.join_writer()
    })
}

/// The thread that writes commits. One commit can be queued, so that the reader and the writer need not run in
/// lockstep.
struct CommitWriter<'scope> {
    commits: SyncSender<(EncodedCommit, Durability)>,
    thread: ScopedJoinHandle<'scope, etched_storage::Result<()>>,
}

impl<'scope> CommitWriter<'scope> {
    /// Starts the writer thread, which exits at its first error. Returns `None` if the thread cannot be spawned.
    fn start(scope: &'scope Scope<'scope, '_>, storage: &'scope Storage) -> Option<Self> {
        let (commits, receiver) = sync_channel(1);
        let write = move || {
            receiver
                .iter()
                .try_for_each(|(commit, durability)| storage.commit_encoded(&commit, durability))
        };
        let thread = Builder::new().name("filler".to_owned()).spawn_scoped(scope, write).ok()?;
        Some(Self { commits, thread })
    }
}

/// A store that is being filled.
pub struct Import<'scope, 'env> {
    scope: &'scope Scope<'scope, 'env>,
    storage: Option<&'scope Storage>,
    writer: Option<CommitWriter<'scope>>,
    members: Members,
    /// Whether to lower a newer cluster version to this server's version. Without a downgrade, this is safe only if no
    /// other member has the newer version: in a new cluster or a single-member cluster.
    pub lowers_version: bool,
    /// The next commit.
    pub commit: Commit,
    /// Total size of the records and rows in `commit`.
    bytes: usize,
    /// Bytes of all records and rows so far.
    bytes_read: u64,
    /// Main revision of the last record.
    pub last_revision: i64,
    /// The raft log position recorded in the source database.
    pub source_applied: Applied,
    indexing: &'scope mut Option<IndexLoader>,
    /// Size limits for commits and for the key index.
    pub limits: FillLimits,
    /// Called after each commit with the number of bytes that were read so far.
    progress: &'scope mut dyn FnMut(u64),
}

impl Import<'_, '_> {
    /// Imports all buckets. The last rows are not written yet, and remain in [`Self::commit`].
    ///
    /// # Errors
    /// [`ImportError`].
    pub fn import_database<S: Source>(
        &mut self,
        database: &Database<S>,
    ) -> Result<(), ImportError> {
        let mut buckets = database.root().entries()?;
        while let Some(entry) = buckets.next()? {
            let name = String::from_utf8_lossy(entry.key).into_owned();
            let bucket = buckets.bucket()?;
            let bucket = bucket.ok_or_else(|| ImportError::Unknown(format!("key {name:?}")))?;
            self.begin_bucket(&name)?;
            self.bucket(&name, &bucket)?;
        }
        Ok(())
    }

    /// Begins a bucket.
    ///
    /// # Errors
    /// [`ImportError::Unknown`].
    pub fn begin_bucket(&self, bucket: &str) -> Result<(), ImportError> {
        match bucket == etcd::KEY || Table::ALL.into_iter().any(|table| table.name() == bucket) {
            true => Ok(()),
            false => Err(ImportError::Unknown(format!("bucket {bucket:?}"))),
        }
    }

    fn bucket<S: Source>(&mut self, name: &str, bucket: &Bucket<'_, S>) -> Result<(), ImportError> {
        let mut entries = bucket.entries()?;
        while let Some(entry) = entries.next()? {
            if entry.is_bucket {
                let inner = entry.key.escape_ascii();
                return Err(ImportError::Unknown(format!("bucket \"{inner}\" in bucket {name:?}")));
            }
            self.pair(name, entry.key, Bytes::copy_from_slice(entry.value))?;
        }
        Ok(())
    }

    /// Imports a pair of the current bucket.
    ///
    /// # Errors
    /// [`ImportError`].
    pub fn pair(&mut self, bucket: &str, key: &[u8], value: Bytes) -> Result<(), ImportError> {
        match bucket {
            etcd::KEY => self.record(key, value),
            etcd::MEMBERS | etcd::MEMBERS_REMOVED if self.members == Members::Replaced => Ok(()),
            etcd::META => self.meta(key, value),
            etcd::CLUSTER if self.lowers_version && key == etcd::CLUSTER_VERSION.as_bytes() => {
                self.row(Table::Cluster, key, clamp_version(value))
            }
            _ => {
                let table = Table::ALL.into_iter().find(|table| table.name() == bucket);
                let unknown = || ImportError::Unknown(format!("bucket {bucket:?}"));
                self.row(table.ok_or_else(unknown)?, key, value)
            }
        }
    }

    fn row(&mut self, table: Table, key: &[u8], value: Bytes) -> Result<(), ImportError> {
        let bytes = key.len() + value.len();
        self.commit.rows.push((table, Bytes::copy_from_slice(key), Some(value)));
        self.commit_if_full(bytes)
    }

    /// Counts an added row, and writes the commit when it is large enough.
    fn commit_if_full(&mut self, bytes: usize) -> Result<(), ImportError> {
        self.bytes += bytes;
        let rows = self.commit.records.len() + self.commit.rows.len();
        if self.bytes >= self.limits.commit_bytes || rows >= self.limits.commit_rows {
            self.commit(Durability::Buffered)?;
        }
        Ok(())
    }

    /// Imports the compaction rows of the `meta` bucket. The applied index and membership are written with the last
    /// commit, and the storage version is derived from the cluster version.
    fn meta(&mut self, key: &[u8], value: Bytes) -> Result<(), ImportError> {
        let name = String::from_utf8_lossy(key);
        // 0 is not a valid log position, so it also represents a malformed value.
        let number = || value.as_ref().try_into().map_or(0, u64::from_be_bytes);
        match &*name {
            etcd::meta::SCHEDULED_COMPACT_REV | etcd::meta::FINISHED_COMPACT_REV => {
                self.row(Table::Meta, key, value)
            }
            etcd::meta::CONSISTENT_INDEX => {
                self.source_applied.index = number();
                Ok(())
            }
            etcd::meta::TERM => {
                self.source_applied.term = number();
                Ok(())
            }
            etcd::meta::CONF_STATE | etcd::meta::STORAGE_VERSION => Ok(()),
            _ => Err(ImportError::Unknown(format!("key {name:?} of bucket meta"))),
        }
    }

    fn record(&mut self, key: &[u8], value: Bytes) -> Result<(), ImportError> {
        let row_error = |what: &str| etched_bolt::Error::Row {
            bucket: etcd::KEY.to_owned(),
            what: format!("{what} \"{}\"", key.escape_ascii()),
        };
        let revision =
            Revision::parse(key).ok_or_else(|| row_error("cannot parse revision key:"))?;
        let at = etched_mvcc::Revision { main: revision.main, sub: revision.sub };
        let bytes = key.len() + value.len();
        let record = Record { tombstone: revision.tombstone, bytes: value };
        self.push(at, record).map_err(|error| row_error(&format!("{error}, key:")))?;
        self.last_revision = revision.main;
        self.commit_if_full(bytes)
    }

    fn push(&mut self, at: etched_mvcc::Revision, record: Record) -> Result<(), RecordsError> {
        match self.indexing {
            Some(indexing) => indexing.add(at, record.raw()),
            None => record.check(at),
        }?;
        self.indexing.take_if(|indexing| indexing.bytes() > self.limits.index_bytes);
        self.commit.records.push((at, record));
        Ok(())
    }

    /// Advances the revision by `amount` with an empty record, and marks all revisions up to that record as compacted.
    ///
    /// # Errors
    /// [`ImportError::Revision`].
    pub fn bump(&mut self, amount: u64) -> Result<(), ImportError> {
        let out_of_range = ImportError::Revision { latest: self.last_revision, bump: amount };
        let main = self.last_revision.checked_add_unsigned(amount);
        let Some(main) = main.filter(|main| *main <= REVISION_MAX) else {
            return Err(out_of_range);
        };
        let record = Record { tombstone: false, bytes: Bytes::new() };
        let pushed = self.push(etched_mvcc::Revision::start_of(main), record);
        pushed.map_err(|_| out_of_range)?;
        let mut buffer = [0; Revision::BYTES_MAX];
        let tombstone = false;
        let compacted = Revision { main, sub: 0, tombstone }.encode(&mut buffer).to_vec();
        self.row(Table::Meta, etcd::meta::SCHEDULED_COMPACT_REV.as_bytes(), compacted.into())
    }

    /// Encodes the current commit and queues it for writing.
    ///
    /// # Errors
    /// [`ImportError::Storage`].
    pub fn commit(&mut self, durability: Durability) -> Result<(), ImportError> {
        let commit = std::mem::take(&mut self.commit);
        if let Some(storage) = self.storage {
            let commit = EncodedCommit::new(commit);
            self.writer = self.writer.take().or_else(|| CommitWriter::start(self.scope, storage));
            match &self.writer {
                Some(filler) => {
                    filler.commits.send((commit, durability)).or_else(|_| self.join_writer())?
                }
                None => storage.commit_encoded(&commit, durability)?,
            }
        }
        self.bytes_read += std::mem::take(&mut self.bytes) as u64;
        (self.progress)(self.bytes_read);
        Ok(())
    }

    fn join_writer(&mut self) -> Result<(), ImportError> {
        let Some(CommitWriter { commits, thread }) = self.writer.take() else { return Ok(()) };
        drop(commits);
        Ok(thread.join().expect("the writer thread does not panic")?)
    }
}

/// Returns the lower of `version` and this server's version. An unsupported version is returned unchanged, so that a
/// member refuses to start from the result.
fn clamp_version(version: Bytes) -> Bytes {
    let text = String::from_utf8_lossy(&version);
    let is_newer = |version: Version| version::check_compatible(version).is_err();
    if supported_version(&text).is_none() || !Version::parse(&text).is_some_and(is_newer) {
        return version;
    }
    tracing::info!(from = %text, to = %OWN, "lowered the cluster version to that of this server");
    OWN.to_string().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_version_3_8_is_clamped_to_3_7() {
        assert_eq!(clamp_version("3.8.0".into()), "3.7.0");
        for unchanged in ["3.7.0", "3.6.0", "3.9.0", "none"] {
            assert_eq!(clamp_version(unchanged.into()), unchanged);
        }
    }

    #[test]
    fn import_commits_are_bounded_by_bytes_and_rows() {
        let directory = tempfile::tempdir().expect("the temporary directory can be created");
        let FillLimits { commit_bytes, commit_rows, .. } = FillLimits::SMALL;
        let options = Options { fill: FillLimits::SMALL, ..Options::default() };
        let (storage, _) = Storage::open(&directory.path().join("db"), options)
            .expect("the database can be created");
        let result = fill(Some(&storage), Members::Replaced, &mut None, &mut |_| (), |importer| {
            for number in 0..commit_rows as u64 + 10 {
                importer.row(Table::Lease, &number.to_be_bytes(), Bytes::new())?;
                assert!(importer.commit.rows.len() < commit_rows);
            }
            assert_eq!(importer.commit.rows.len(), 10);
            importer.row(Table::Alarm, b"large", vec![0; commit_bytes].into())?;
            assert_eq!(importer.commit.rows.len(), 0);
            Ok(())
        });
        result.expect("the import succeeds");
        let counts = *storage.view().counts();
        assert_eq!(counts.rows_in(Table::Lease), commit_rows as u64 + 10);
        assert_eq!(counts.rows_in(Table::Alarm), 1);
    }

    #[test]
    fn import_drops_oversized_index_and_continues() {
        let default_limit = FillLimits::SMALL.index_bytes;
        for (records, max_bytes, keeps_index) in
            [(3, default_limit, true), (1000, default_limit, false), (1000, 1 << 20, true)]
        {
            let directory = tempfile::tempdir().expect("the temporary directory can be created");
            let opened = Storage::open(&directory.path().join("db"), options());
            let (storage, _) = opened.expect("the database can be created");
            let mut indexing = Some(IndexLoader::default());
            let result =
                fill(Some(&storage), Members::Replaced, &mut indexing, &mut |_| (), |importer| {
                    importer.limits.index_bytes = max_bytes;
                    for main in 2..2 + records as i64 {
                        let at = etched_mvcc::Revision::start_of(main);
                        let record = Record { tombstone: false, bytes: Bytes::new() };
                        importer.push(at, record).expect("the record can be imported");
                    }
                    importer.commit(Durability::Checkpoint)
                });
            result.expect("the import succeeds");
            assert_eq!(indexing.map(|loader| loader.records()), keeps_index.then_some(records));
            assert_eq!(storage.view().counts().records, records);
        }
    }
}

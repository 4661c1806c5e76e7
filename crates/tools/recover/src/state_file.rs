//! Reads a member's state from `member/snap/db`, which is either an etcd database or an etched database.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use etched_bolt::{Database, etcd, snapshot};
use etched_datadir::buckets::contents::{RestoreSource as _, import_view};
use etched_datadir::error::StartError;
use etched_datadir::etcd_release::supported_version;
use etched_datadir::import::{Import, ImportError};
use etched_datadir::load::{LoadedStore, OFFLINE_LEASE_OPTIONS};
use etched_datadir::offline::Offline;
use etched_datadir::takeover::DiskSource;
use etched_mvcc::{KvHash, RawRecord, Record, Records, RecordsError, Revision};
use etched_storage::{Applied, Options, Storage, Table};
use etched_wal::disk::{DiskFile as _, RealDisk, RealFile, open_to_read};

use crate::error::{ReadError, io_error};

/// The server that wrote a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Software {
    /// etcd 3.5 or later.
    Etcd,
    /// This server.
    Etched,
}

/// The open and locked file.
pub(crate) enum StateFile {
    Etcd(Arc<EtcdDatabase>),
    Etched(Arc<Storage>),
}

pub(crate) struct EtcdDatabase(pub(crate) Database<DiskSource<RealFile>>);

impl StateFile {
    /// Opens and locks the file, and returns it with its applied index.
    pub(crate) fn open(path: &Path) -> Result<(Self, Applied), ReadError> {
        if Offline::is_store(path).map_err(io_error("open", path))? {
            let (storage, found) = Storage::open_read_only(path, Options::default())?;
            return Ok((Self::Etched(Arc::new(storage)), found.applied));
        }
        let database = EtcdDatabase::open(path)?;
        let applied = applied(&database.0)?;
        Ok((Self::Etcd(database), applied))
    }

    pub(crate) const fn software(&self) -> Software {
        match self {
            Self::Etcd(_) => Software::Etcd,
            Self::Etched(_) => Software::Etched,
        }
    }

    pub(crate) fn records(&self) -> Arc<dyn Records> {
        match self {
            Self::Etcd(database) => Arc::clone(database) as _,
            Self::Etched(storage) => Arc::clone(storage) as _,
        }
    }

    pub(crate) fn rows(&self, table: Table) -> Result<Vec<(Bytes, Bytes)>, StartError> {
        match self {
            Self::Etcd(database) => Ok(database
                .rows(table)
                .map_err(|error| etched_mvcc::Error::from(records_error(&error)))?),
            Self::Etched(storage) => Ok(storage.rows(table)?),
        }
    }

    /// The approximate number of bytes to read.
    pub(crate) fn size(&self) -> u64 {
        match self {
            Self::Etcd(database) => database.0.size(),
            Self::Etched(storage) => storage.sizes().map_or(0, |sizes| sizes.live_bytes),
        }
    }

    pub(crate) fn import(&self, importer: &mut Import<'_, '_>) -> Result<(), ImportError> {
        match self {
            Self::Etcd(database) => database.0.import_into(importer),
            Self::Etched(storage) => import_view(&storage.view(), importer),
        }
    }
}

/// Returns the applied index of an etcd database. Fails if its release is not supported.
fn applied(database: &Database<DiskSource<RealFile>>) -> Result<Applied, ReadError> {
    let meta = database.root().bucket(etcd::META.as_bytes())?.ok_or(ReadError::Version)?;
    let number = |name: &str| match meta.get(name.as_bytes())? {
        Some(bytes) => bytes.try_into().map(u64::from_be_bytes).map_err(|_| ReadError::Version),
        None => Ok(0),
    };
    let applied =
        Applied { index: number(etcd::meta::CONSISTENT_INDEX)?, term: number(etcd::meta::TERM)? };
    let version = snapshot::version(database)?;
    // Releases before 3.5 store no term.
    let is_old = applied.index > 0 && applied.term == 0;
    if is_old || (!version.is_empty() && supported_version(&version).is_none()) {
        return Err(ReadError::Version);
    }
    Ok(applied)
}

fn records_error(error: &etched_bolt::Error) -> RecordsError {
    RecordsError(format!("member/snap/db: {error}"))
}

impl EtcdDatabase {
    /// Opens and locks the file.
    pub(crate) fn open(path: &Path) -> Result<Arc<Self>, ReadError> {
        let file = open_to_read(&RealDisk, path).map_err(io_error("open", path))?;
        if !file.try_lock().map_err(io_error("lock", path))? {
            return Err(ReadError::InUse);
        }
        Ok(Arc::new(Self(Database::open(DiskSource(file))?)))
    }

    pub(crate) fn rows(&self, table: Table) -> Result<Vec<(Bytes, Bytes)>, etched_bolt::Error> {
        let mut found = Vec::new();
        let Some(bucket) = self.0.root().bucket(table.name().as_bytes())? else { return Ok(found) };
        let mut rows = bucket.entries()?;
        while let Some(row) = rows.next()? {
            found.push((Bytes::copy_from_slice(row.key), Bytes::copy_from_slice(row.value)));
        }
        Ok(found)
    }

    fn record(&self, revision: Revision) -> Result<Option<Record>, etched_bolt::Error> {
        let Revision { main, sub } = revision;
        let Some(bucket) = self.0.root().bucket(etcd::KEY.as_bytes())? else { return Ok(None) };
        for tombstone in [false, true] {
            let mut key = [0; etcd::Revision::BYTES_MAX];
            if let Some(value) =
                bucket.get(etcd::Revision { main, sub, tombstone }.encode(&mut key))?
            {
                return Ok(Some(Record { tombstone, bytes: value.into() }));
            }
        }
        Ok(None)
    }

    fn visit(
        &self,
        from: Revision,
        until: Revision,
        visit: &mut dyn FnMut(Revision, RawRecord<'_>) -> ControlFlow<()>,
    ) -> Result<(), etched_bolt::Error> {
        let Some(bucket) = self.0.root().bucket(etcd::KEY.as_bytes())? else { return Ok(()) };
        let mut records = bucket.entries()?;
        while let Some(entry) = records.next()? {
            let found =
                etcd::Revision::parse(entry.key).ok_or_else(|| etched_bolt::Error::Row {
                    bucket: etcd::KEY.to_owned(),
                    what: format!("cannot parse revision key: \"{}\"", entry.key.escape_ascii()),
                })?;
            let revision = Revision { main: found.main, sub: found.sub };
            if revision >= until {
                break;
            }
            let record = RawRecord { tombstone: found.tombstone, bytes: entry.value };
            if revision >= from && visit(revision, record).is_break() {
                break;
            }
        }
        Ok(())
    }
}

impl Records for EtcdDatabase {
    fn get(&self, revision: Revision) -> Result<Option<Record>, RecordsError> {
        self.record(revision).map_err(|error| records_error(&error))
    }

    /// Also reads all records before `from`. That is acceptable because the only callers, indexing and hashing, scan
    /// the whole bucket.
    fn scan(
        &self,
        from: Revision,
        until: Revision,
        visit: &mut dyn FnMut(Revision, RawRecord<'_>) -> ControlFlow<()>,
    ) -> Result<(), RecordsError> {
        self.visit(from, until, visit).map_err(|error| records_error(&error))
    }

    fn run_in_parallel(&self, work: &(dyn Fn() + Sync)) {
        etched_storage::run_on_two_threads(work);
    }
}

/// Returns HashKV of an etcd snapshot or database at `revision`, where 0 means the latest revision. Holds only the key
/// index in memory, and does not modify the file.
///
/// # Errors
/// Fails if the file cannot be read or does not contain that revision.
pub fn hash_etcd_database(path: &Path, revision: i64) -> Result<KvHash, ReadError> {
    let file = StateFile::Etcd(EtcdDatabase::open(path)?);
    // The hash depends only on the keys and the compaction state, so any cluster version is accepted.
    let rows = |table| match table {
        Table::Meta => file.rows(table),
        _ => Ok(Vec::new()),
    };
    let loaded = LoadedStore::read_parts(OFFLINE_LEASE_OPTIONS, file.records(), None, &rows)?;
    Ok(loaded.hash_kv(revision)?)
}

//! Serves compacted revisions from the cluster's backup.
//!
//! ```text
//! backup ──> View ──┬──> RevisionTable: all keys at one revision ──┬──> tables in temporary files ──> responses
//!                   └──> KeyChanges: all changes of one key ───────┘
//! ```
//! Opening a view reads a whole snapshot. Views are therefore opened one at a time on a dedicated thread, and the last
//! few results are cached. Cached results stay valid, because revisions are immutable.
//!
//! Only the cluster's newest timeline is read. In other timelines, the same revision numbers refer to different
//! changes.

use std::collections::VecDeque;
use std::env::temp_dir;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use etched_backup::{Encryption, Error, Millis, Repository, Timeline, View, block_on};
use etched_keys::KeyRange;
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::KeyValue;
use prost::Message;

use crate::sorter::Sorter;
use crate::table::{Table, TableWriter};

/// Maximum number of cached revisions; the oldest is evicted. Each takes as much disk space as its keys and values.
const CACHED_REVISIONS_MAX: usize = 2;
/// Maximum number of keys whose changes are cached; the oldest is evicted.
const CACHED_KEYS_MAX: usize = 16;
/// Size at which a response is truncated and marked as having more keys.
const RESPONSE_BYTES: usize = 4 << 20;

#[derive(Debug, thiserror::Error)]
pub(crate) enum BackupError {
    #[error("{0} is not a backup of this cluster, whose ID is {1:x}")]
    OtherCluster(String, u64),
    #[error("this revision was removed by a compaction, and the backup does not have it")]
    NoRevision,
    #[error("cannot use the temporary files in {directory}: {0}", directory = temp_dir().display())]
    Io(#[from] io::Error),
    #[error(transparent)]
    Repository(Error),
}

impl From<Error> for BackupError {
    fn from(error: Error) -> Self {
        match error {
            Error::NoRevision(_) => Self::NoRevision,
            Error::Io(error) => Self::Io(error),
            error => Self::Repository(error),
        }
    }
}

pub(crate) struct Backup {
    location: String,
    encryption: Encryption,
    cluster: u64,
    /// Held while the backup is read. A request that is cancelled while it waits for the lock reads nothing.
    read_lock: Arc<tokio::sync::Mutex<()>>,
    revisions: Cache<RevisionTable>,
    changes: Cache<KeyChanges>,
}

/// All keys at a revision. The rows are [`KeyValue`]s.
struct RevisionTable {
    revision: i64,
    table: Table,
}

/// The changes to one key that the backup has recorded for the revisions from `first` to `last`.
pub(crate) struct KeyChanges {
    key: Bytes,
    pub(crate) first: i64,
    pub(crate) last: i64,
    /// The [`Change`]s, keyed by revision. The earliest change can be older than `first`.
    table: Table,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Change {
    #[prost(int64, tag = "1")]
    pub(crate) revision: i64,
    /// When the backup received the change, or `None` if the change was made before the snapshot.
    #[prost(int64, optional, tag = "2")]
    pub(crate) time: Option<Millis>,
    /// None for a deletion.
    #[prost(message, optional, tag = "3")]
    pub(crate) kv: Option<KeyValue>,
}

impl Backup {
    /// # Errors
    /// [`BackupError`] if the location contains no backup of this cluster.
    pub(crate) async fn open(
        location: String,
        encryption: Encryption,
        cluster: u64,
    ) -> Result<Self, BackupError> {
        let (backup, timeline) = list(&location, &encryption, cluster).await?;
        backup.check_identity(&timeline).await?;
        let revision_cache = Cache::new(CACHED_REVISIONS_MAX);
        let changes = Cache::new(CACHED_KEYS_MAX);
        Ok(Self {
            location,
            encryption,
            cluster,
            read_lock: Arc::default(),
            revisions: revision_cache,
            changes,
        })
    }

    /// Serves a range request as the cluster would have before its compaction, but without a header.
    ///
    /// # Errors
    /// [`BackupError`].
    pub(crate) async fn range(
        &self,
        request: &pb::RangeRequest,
    ) -> Result<pb::RangeResponse, BackupError> {
        let revision = request.revision;
        let is_match = |table: &RevisionTable| table.revision == revision;
        if request.range_end.is_empty() && self.revisions.find(is_match).is_none() {
            let changes = self.changes(&request.key, revision).await?;
            if changes.last < revision {
                return Err(BackupError::NoRevision);
            }
            let kvs = Vec::from_iter(changes.at(revision)?.and_then(|change| change.kv));
            let count = i64::from(!kvs.is_empty());
            return Ok(pb::RangeResponse { kvs, count, ..Default::default() });
        }
        let read = async move |backup: &_, timeline: &_| {
            RevisionTable::read(backup, timeline, revision).await
        };
        Ok(self.find_or_read(&self.revisions, is_match, read).await?.range(request)?)
    }

    /// Returns a key's changes up to a revision. If that revision is in a gap of the backup, the changes end just
    /// before the gap.
    ///
    /// # Errors
    /// [`BackupError::NoRevision`] if the backup starts later, or an error from reading the backup.
    pub(crate) async fn changes(
        &self,
        key: &Bytes,
        at: i64,
    ) -> Result<Arc<KeyChanges>, BackupError> {
        let is_match =
            |cached: &KeyChanges| cached.key == key && (cached.first..=cached.last).contains(&at);
        let key = key.clone();
        let read =
            async move |backup: &_, timeline: &_| KeyChanges::read(backup, timeline, key, at).await;
        self.find_or_read(&self.changes, is_match, read).await
    }

    async fn find_or_read<T: Send + Sync + 'static>(
        &self,
        cached: &Cache<T>,
        is_match: impl Fn(&T) -> bool,
        read: impl AsyncFnOnce(&etched_backup::Backup, &Timeline) -> Result<T, Error> + Send + 'static,
    ) -> Result<Arc<T>, BackupError> {
        if let Some(found) = cached.find(&is_match) {
            return Ok(found);
        }
        let read_guard = Arc::clone(&self.read_lock).lock_owned().await;
        if let Some(found) = cached.find(&is_match) {
            return Ok(found);
        }
        let cached = cached.clone();
        self.read(async move |backup: &_, timeline: &_| {
            let _reading = read_guard;
            Ok(cached.insert(read(backup, timeline).await?))
        })
        .await
    }

    /// Runs `read` on the cluster's timeline, on a dedicated thread.
    ///
    /// # Errors
    /// [`BackupError`].
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read: impl AsyncFnOnce(&etched_backup::Backup, &Timeline) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, BackupError> {
        let location = self.location.clone();
        let cluster = self.cluster;
        let encryption = self.encryption.clone();
        let work = move || {
            block_on(async {
                let (backup, timeline) = list(&location, &encryption, cluster).await?;
                Ok(read(&backup, &timeline).await?)
            })?
        };
        tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
    }
}

/// Lists the repository. Each read does this again, because a running backup adds and removes objects.
async fn list(
    location: &str,
    encryption: &Encryption,
    cluster: u64,
) -> Result<(etched_backup::Backup, Timeline), BackupError> {
    let backup = etched_backup::Backup::open(
        Repository::open(location, false)?.with_encryption(encryption.clone()),
    )
    .await?;
    let timeline = backup.timelines.iter().rfind(|timeline| timeline.name.cluster == cluster);
    match timeline.cloned() {
        Some(timeline) => Ok((backup, timeline)),
        None => Err(BackupError::OtherCluster(location.to_owned(), cluster)),
    }
}

impl RevisionTable {
    async fn read(
        backup: &etched_backup::Backup,
        timeline: &Timeline,
        revision: i64,
    ) -> Result<Self, Error> {
        let view = View::at(backup, timeline, revision, KeyRange::all(), &temp_dir()).await?;
        // Use an external sort. The view could also sort the keys, but its index alone would exhaust the console's
        // memory budget.
        let mut sorter = Sorter::new()?;
        view.history(&mut |change| {
            let key = change.event.kv.as_ref().map(|kv| kv.key.to_vec()).unwrap_or_default();
            let row = change.into_value().map(|kv| kv.encode_to_vec()).unwrap_or_default();
            Ok(sorter.set(key, row)?)
        })?;
        drop(view);
        Ok(Self { revision, table: sorter.finish()? })
    }

    fn range(&self, request: &pb::RangeRequest) -> io::Result<pb::RangeResponse> {
        let start = self.table.rows_below(&request.key)?;
        let end = match &*request.range_end {
            [] => self.table.rows_below(&[&request.key[..], &[0]].concat())?,
            [0] => self.table.rows,
            end => self.table.rows_below(end)?.max(start),
        };
        let limit = match request.limit {
            _ if request.count_only => 0,
            0 => usize::MAX,
            limit => usize::try_from(limit).map_err(io::Error::other)?,
        };
        let kv = |row| match request.keys_only {
            true => Ok(KeyValue { key: self.table.key(row)?.into(), ..KeyValue::default() }),
            false => decoded(&self.table, row),
        };
        let mut kvs = Vec::new();
        let mut bytes = 0;
        for row in (start..end).take(limit) {
            let kv: KeyValue = kv(row)?;
            bytes += kv.encoded_len();
            kvs.push(kv);
            if bytes > RESPONSE_BYTES {
                break;
            }
        }
        let count = (end - start).cast_signed();
        let more = (kvs.len() as u64) < end - start;
        Ok(pb::RangeResponse { kvs, count, more, ..Default::default() })
    }
}

impl KeyChanges {
    async fn read(
        backup: &etched_backup::Backup,
        timeline: &Timeline,
        key: Bytes,
        at: i64,
    ) -> Result<Self, Error> {
        let span = timeline.spans().into_iter().rfind(|span| span.first <= at);
        let last = span.ok_or(Error::NoRevision(at))?.last.min(at);
        let keys = KeyRange::single(&key);
        let view = View::with_oldest_history(backup, timeline, last, keys, &temp_dir()).await?;
        let mut table = TableWriter::new()?;
        view.history(&mut |change| {
            let revision = change.revision.main;
            let time = (revision > view.base().revision).then_some(change.time);
            let change = Change { revision, time, kv: change.into_value() };
            Ok(table.push(&revision.to_be_bytes(), &change.encode_to_vec())?)
        })?;
        Ok(Self { key, first: view.base().floor, last, table: table.finish()? })
    }

    /// Returns the latest change at or before `revision`, which must be in `first..=last`. `None` means that the key
    /// has not existed since `first`.
    ///
    /// # Errors
    /// [`BackupError::Io`].
    pub(crate) fn at(&self, revision: i64) -> Result<Option<Change>, BackupError> {
        let rows = self.table.rows_below(&(revision + 1).to_be_bytes())?;
        Ok(rows.checked_sub(1).map(|row| decoded(&self.table, row)).transpose()?)
    }
}

fn decoded<M: Message + Default>(table: &Table, row: u64) -> io::Result<M> {
    M::decode(&*table.row(row)?).map_err(io::Error::other)
}

/// A cache of the most recent results of one kind.
struct Cache<T> {
    results: Arc<Mutex<VecDeque<Arc<T>>>>,
    capacity: usize,
}

impl<T> Clone for Cache<T> {
    fn clone(&self) -> Self {
        Self { results: Arc::clone(&self.results), capacity: self.capacity }
    }
}

impl<T> Cache<T> {
    fn new(capacity: usize) -> Self {
        Self { results: Arc::default(), capacity }
    }

    fn find(&self, is_match: impl Fn(&T) -> bool) -> Option<Arc<T>> {
        let results = self.results.lock().unwrap_or_else(PoisonError::into_inner);
        results.iter().find(|result| is_match(result)).cloned()
    }

    fn insert(&self, result: T) -> Arc<T> {
        let result = Arc::new(result);
        let mut results = self.results.lock().unwrap_or_else(PoisonError::into_inner);
        results.push_front(Arc::clone(&result));
        results.truncate(self.capacity);
        result
    }
}

//! Restores one revision into a data directory or a snapshot file.
//!
//! ```text
//! View ──records that the cluster had not compacted──> `etched_datadir` restore ──> directory ──> snapshot file
//! ```
//! The restore blocks, so it runs on a dedicated thread. The result is created atomically.
//!
//! All members of a new cluster need identical data, even if they are restored at different times. The directory
//! therefore contains only the leases that have keys attached at the revision. It contains no alarms, because those
//! refer to the old members.

use std::cell::Cell;
use std::collections::{BTreeSet, HashMap};
use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use etched_bolt::{Bucket, etcd};
use etched_datadir::buckets::contents::RestoreSource;
use etched_datadir::error::RestoreError as DirectoryError;
use etched_datadir::import::{Import, ImportError};
use etched_datadir::progress::Progress;
use etched_datadir::restore::{Restore, io};
use etched_keys::KeyRange;
use etched_mvcc::Revision;
use etched_proto::leasepb::Lease;
use prost::Message as _;

use crate::backup::Backup;
use crate::changes;
use crate::directory::{SnapshotFile, TargetServer, make_directory};
use crate::error::Error;
use crate::format::Auth;
use crate::names::Millis;
use crate::recorded_auth::{RecordedAuth, has_root};
use crate::timeline::Timeline;
use crate::view::{View, decode_key};

/// The TTL in seconds for a lease that expired before the backup could query it. Its keys exist at the restored
/// revision, and must still expire.
pub const UNKNOWN_TTL: i64 = 60;

/// The reason why a revision cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Backup(#[from] Error),
    #[error(transparent)]
    Directory(#[from] DirectoryError),
}

/// A summary of a completed restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// The corruption found in each skipped base.
    pub damaged_bases: Vec<String>,
    /// Set if users or roles changed between this time and the restored revision. The directory then contains the users
    /// and roles from before the change.
    pub stale_auth_time: Option<Millis>,
    /// The auth state in the restored directory.
    pub auth: Auth,
    /// Number of leases whose TTL is not in the backup. They are restored with [`UNKNOWN_TTL`].
    pub unknown_leases: usize,
    /// The compact revision of the restored data.
    pub floor: i64,
}

/// What the result of a restore may lack.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct RestoreOptions {
    pub history: HistoryRetention,
    /// Restore without authentication, instead of failing with [`Error::NoRoot`].
    pub allows_no_auth: bool,
}

/// How much key history a restore keeps.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum HistoryRetention {
    /// Keep the history that the cluster had not compacted, so the result is about as large as the cluster was.
    #[default]
    Uncompacted,
    /// Keep the history from this revision on. This revision must not be later than the restored revision.
    From(i64),
}

/// Creates the data directory described by `plan`, ignoring its `snapshot` and `skip_hash_check` fields. While the
/// restore runs, the directory also holds temporary copies of the base snapshot and of the later changes.
///
/// # Errors
/// [`RestoreError`]. Nothing is left behind on failure.
pub async fn restore(
    backup: &Backup,
    timeline: &Timeline,
    revision: i64,
    mut options: RestoreOptions,
    plan: &Restore,
    server: TargetServer,
    progress: &Arc<Progress>,
) -> Result<Restored, RestoreError> {
    let plan = plan.with_checked_wal_dir()?;
    let dir = plan.data_dir.clone();
    let is_new = !dir.exists();
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
    created.map_err(io("mkdir", &dir))?;
    // Bumping the revision marks all history as compacted.
    if plan.bump_revision.is_some() {
        options.history = HistoryRetention::From(revision);
    }
    let progress = Arc::clone(progress);
    let restored = async {
        let (contents, restored) =
            Contents::fetch(backup, timeline, revision, options, &dir).await?;
        let restore_task = tokio::task::spawn_blocking(move || {
            make_directory(&plan, &contents, server, &mut |done, total| progress.set(done, total))?;
            Ok(Restored { unknown_leases: contents.unknown_leases.get(), ..restored })
        });
        restore_task.await.expect("the restore task does not panic")
    };
    let restored = restored.await;
    if restored.is_err() && is_new {
        // Removal fails if the directory is not empty. In that case this restore did not create its contents.
        let _ = std::fs::remove_dir(&dir);
    }
    restored
}

/// Creates a snapshot file in the format of `etcdctl snapshot save`. Uses a temporary directory next to the file.
///
/// # Errors
/// [`RestoreError`]. Nothing is left behind on failure.
pub async fn restore_snapshot(
    backup: &Backup,
    timeline: &Timeline,
    revision: i64,
    options: RestoreOptions,
    file: &Path,
    progress: &Arc<Progress>,
) -> Result<Restored, RestoreError> {
    let file = SnapshotFile::prepare(file)?;
    let server = TargetServer::Etched;
    let restored =
        restore(backup, timeline, revision, options, &file.plan, server, progress).await?;
    file.write()?;
    Ok(restored)
}

/// The data of one revision.
struct Contents {
    view: View,
    /// The revision at which to compact during the import, if it is above the snapshot's compact revision.
    compaction: Option<i64>,
    /// Whether authentication was enabled between the snapshot and the revision, and the snapshot's users allow that.
    enables_auth: bool,
    unknown_leases: Cell<usize>,
}

impl Contents {
    async fn fetch(
        backup: &Backup,
        timeline: &Timeline,
        revision: i64,
        RestoreOptions { history, allows_no_auth }: RestoreOptions,
        scratch: &Path,
    ) -> Result<(Self, Restored), Error> {
        let recorded = RecordedAuth::read(backup, timeline, revision).await?;
        let mut bases = recorded.bases(backup, timeline).await?;
        if let HistoryRetention::From(floor) = history {
            bases.sort_by_key(|base| base.floor > floor);
        }
        let open = |bases| {
            View::from_first_intact_base(
                backup,
                timeline,
                bases,
                revision,
                KeyRange::all(),
                scratch,
            )
        };
        let mut view = open(bases.clone()).await?;
        if recorded.is_enabled_after(&view) && !has_root(&view)? {
            bases.retain(|base| base.time > view.base().time);
            match open(bases).await {
                Err(error) if error.is_damage() || matches!(error, Error::NoRevision(_)) => {}
                later => view = later?,
            }
        }
        let floor = match history {
            HistoryRetention::Uncompacted => {
                view.floor.max(last_floor(backup, timeline, revision).await?)
            }
            HistoryRetention::From(floor) => floor.max(view.base().floor),
        };
        let lacks_auth = recorded.is_enabled_after(&view);
        let enables_auth = lacks_auth && has_root(&view)?;
        if lacks_auth && !enables_auth && !allows_no_auth {
            return Err(Error::NoRoot(revision));
        }
        let has_users = recorded.matches(&view) && !lacks_auth;
        let restored = Restored {
            damaged_bases: view.damages().to_vec(),
            stale_auth_time: (!has_users).then_some(view.base().time),
            auth: Auth { enabled: view.auth.enabled || enables_auth, ..view.auth },
            unknown_leases: 0,
            floor,
        };
        let compaction = (floor > view.base().floor).then_some(floor);
        Ok((Self { view, compaction, enables_auth, unknown_leases: Cell::default() }, restored))
    }

    fn import_all(&self, importer: &mut Import<'_, '_>) -> Result<(), Error> {
        let mut leases =
            Leases { ttls: self.view.leases.clone().into_iter().collect(), ..Leases::default() };
        let mut buckets = self.view.database.root().entries()?;
        while let Some(entry) = buckets.next()? {
            let name = String::from_utf8_lossy(entry.key).into_owned();
            let bucket = buckets.bucket()?;
            let bucket = bucket.ok_or_else(|| ImportError::Unknown(format!("key {name:?}")))?;
            importer.begin_bucket(&name)?;
            match &*name {
                etcd::KEY => self.import_records(&mut leases, importer)?,
                etcd::LEASE => leases.read(&bucket)?,
                etcd::ALARM => {}
                _ => import_pairs(&name, &bucket, importer)?,
            }
        }
        for (id, ttl) in leases.attached() {
            self.unknown_leases.update(|count| count + usize::from(ttl.is_none()));
            let lease = Lease { id, ttl: ttl.unwrap_or(UNKNOWN_TTL), remaining_ttl: 0 };
            importer.pair(etcd::LEASE, &id.to_be_bytes(), lease.encode_to_vec().into())?;
        }
        if self.enables_auth {
            importer.pair(etcd::AUTH, b"authEnabled", Bytes::from_static(&[1]))?;
        }
        if let Some(main) = self.compaction {
            let mut buffer = [0; etcd::Revision::BYTES_MAX];
            let row = etcd::Revision { main, sub: 0, tombstone: false }.encode(&mut buffer);
            for name in [etcd::meta::SCHEDULED_COMPACT_REV, etcd::meta::FINISHED_COMPACT_REV] {
                importer.pair(etcd::META, name.as_bytes(), Bytes::copy_from_slice(row))?;
            }
        }
        Ok(())
    }

    /// Imports only the records that survive the compaction. A server would remove the compacted records itself, but
    /// its database file would not shrink.
    fn import_records(
        &self,
        leases: &mut Leases,
        importer: &mut Import<'_, '_>,
    ) -> Result<(), Error> {
        let floor = self.compaction.unwrap_or_default();
        let mut remaining = self.remaining()?.into_iter().peekable();
        self.view.for_each_stored(&mut |at, value| {
            if at.main <= floor && remaining.next_if_eq(&at).is_none() {
                return Ok(());
            }
            let value = Bytes::copy_from_slice(value);
            leases.record(&Attachment::decode(value.clone()).unwrap_or_default());
            Ok(importer.pair(etcd::KEY, at.encode(&mut [0; etcd::Revision::BYTES_MAX]), value)?)
        })
    }

    /// Returns the sorted revisions at or below the compact revision that survive the compaction, which are the last
    /// revision of each key. A tombstone survives only if it is at the compact revision itself.
    fn remaining(&self) -> Result<Vec<etcd::Revision>, Error> {
        let Some(floor) = self.compaction else { return Ok(Vec::new()) };
        let mut last = HashMap::new();
        self.view.for_each_stored(&mut |at, value| {
            if at.main < floor && at.tombstone {
                last.remove(&decode_key(value)?);
            } else if at.main <= floor {
                last.insert(decode_key(value)?, at);
            }
            Ok(())
        })?;
        let mut remaining: Vec<_> = last.into_values().collect();
        remaining.sort_unstable();
        Ok(remaining)
    }
}

impl RestoreSource for Contents {
    fn check(&self) -> Result<(), DirectoryError> {
        RestoreSource::check(&self.view.database)
    }

    fn size(&self) -> u64 {
        self.view.database.size() + self.view.changes_end
    }

    fn import_into(&self, importer: &mut Import<'_, '_>) -> Result<(), ImportError> {
        self.import_all(importer).map_err(|error| match error {
            Error::Import(error) => error,
            Error::Database(error) => error.into(),
            Error::Io(error) => etched_bolt::Error::Io(error).into(),
            error => etched_bolt::Error::Io(std::io::Error::other(error)).into(),
        })
    }
}

/// Returns the last compact revision that was set while `revision` was the current revision. Such a compaction may be
/// recorded only in a piece without changes.
async fn last_floor(backup: &Backup, timeline: &Timeline, revision: i64) -> Result<i64, Error> {
    let end = Revision::start_of(revision + 1);
    let idle = timeline.pieces.iter().rfind(|piece| piece.start == end && piece.end == end);
    let Some(piece) = idle else { return Ok(0) };
    match changes::read(backup.repository(), timeline.name, *piece).await {
        Err(error) if error.is_damage() => Ok(0),
        part => Ok(part?.floors.into_iter().filter(|floor| *floor <= revision).max().unwrap_or(0)),
    }
}

fn import_pairs(
    name: &str,
    bucket: &Bucket<'_, File>,
    importer: &mut Import<'_, '_>,
) -> Result<(), ImportError> {
    let mut pairs = bucket.entries()?;
    while let Some(pair) = pairs.next()? {
        importer.pair(name, pair.key, Bytes::copy_from_slice(pair.value))?;
    }
    Ok(())
}

/// The key and lease fields of a `KeyValue`. Decoding this type skips the value.
#[derive(Clone, PartialEq, prost::Message)]
struct Attachment {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(int64, tag = "6")]
    lease: i64,
}

/// Tracks which leases have keys attached during the import.
#[derive(Default)]
struct Leases {
    /// The lease ID of each key that has a lease.
    by_key: HashMap<Vec<u8>, i64>,
    /// The granted TTLs that the backup has recorded, by lease ID.
    ttls: HashMap<i64, i64>,
}

impl Leases {
    /// Updates a key's lease from its latest change.
    fn record(&mut self, Attachment { key, lease }: &Attachment) {
        if *lease == 0 {
            self.by_key.remove(&**key);
        } else {
            self.by_key.insert(key.to_vec(), *lease);
        }
    }

    /// Reads the snapshot's leases. A TTL already read from a piece takes precedence, because it may be newer.
    fn read(&mut self, bucket: &Bucket<'_, File>) -> Result<(), ImportError> {
        let mut entries = bucket.entries()?;
        while let Some(entry) = entries.next()? {
            let invalid_lease =
                || ImportError::Unknown(format!("lease \"{}\"", entry.key.escape_ascii()));
            let lease = Lease::decode(entry.value).map_err(|_| invalid_lease())?;
            self.ttls.entry(lease.id).or_insert(lease.ttl);
        }
        Ok(())
    }

    /// Returns the ID and TTL of each lease that has keys attached, sorted by ID.
    fn attached(self) -> impl Iterator<Item = (i64, Option<i64>)> {
        let ids: BTreeSet<i64> = self.by_key.into_values().collect();
        ids.into_iter().map(move |id| (id, self.ttls.get(&id).copied().filter(|ttl| *ttl > 0)))
    }
}

//! Makes a data directory with the data of one revision.
//!
//! ```text
//! base ────> temporary file, a bbolt database ──records up to the base──┐
//! pieces ──one at a time─────────────────────records up to the revision─┴──> restore of `etched_datadir`
//! ```
//! The restore blocks, so it has a thread of its own. The directory appears complete or not at all.
//!
//! All members of a new cluster need equal data, also if they are restored at different times. So the directory has only
//! the leases that keys are attached to at the revision, and no alarms, which concern the old members.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, HashMap};
use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use etched_bolt::{Bucket, Database, etcd};
use etched_datadir::buckets::contents::RestoreSource;
use etched_datadir::error::RestoreError as DirectoryError;
use etched_datadir::import::{Import, ImportError};
use etched_datadir::progress::Progress;
use etched_datadir::restore::{Restore, io};
use etched_proto::leasepb::Lease;
use etched_proto::mvccpb::KeyValue;
use etched_proto::mvccpb::event::EventType;
use prost::Message as _;
use tokio::sync::mpsc;

use crate::backup::Backup;
use crate::changes::{Change, Keys, Part};
use crate::directory::{Server, make_directory};
use crate::error::Error;
use crate::format::{Auth, BaseContent};
use crate::names::{Base, Millis};
use crate::timeline::Timeline;

/// The TTL in seconds of a lease that had ended before the backup could ask for its TTL. Its keys exist at the restored
/// revision, and must end too.
pub const UNKNOWN_TTL: i64 = 60;

/// The reason why a revision cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Backup(#[from] Error),
    #[error(transparent)]
    Directory(#[from] DirectoryError),
}

/// What was restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// What is wrong with each base that was left out.
    pub damaged_bases: Vec<String>,
    /// Users and roles had changed between this time and the revision, and the directory has the older ones.
    pub old_users: Option<Millis>,
    /// Leases whose TTL the backup does not have. They get [`UNKNOWN_TTL`].
    pub unknown_leases: usize,
}

/// Makes the data directory of `plan`, whose fields `snapshot` and `skip_hash_check` are not used. Puts a temporary file
/// of the size of the database into it.
///
/// # Errors
/// [`RestoreError`]. Then nothing is left behind.
pub async fn restore(
    backup: &Backup,
    timeline: &Timeline,
    revision: i64,
    plan: &Restore,
    server: Server,
    progress: &Arc<Progress>,
) -> Result<Restored, RestoreError> {
    let plan = plan.with_checked_wal_dir()?;
    let dir = plan.data_dir.clone();
    let is_new = !dir.exists();
    let made = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
    made.map_err(io("mkdir", &dir))?;
    let restored = fill(backup, timeline, revision, plan, server, progress).await;
    if restored.is_err() && is_new {
        // This fails if there is something in it, which is then not ours.
        let _ = std::fs::remove_dir(&dir);
    }
    restored
}

async fn fill(
    backup: &Backup,
    timeline: &Timeline,
    revision: i64,
    plan: Restore,
    server: Server,
    progress: &Arc<Progress>,
) -> Result<Restored, RestoreError> {
    let Fetched { base, snapshot, old_users, damaged_bases } =
        fetch_base(backup, timeline, revision, &plan.data_dir).await?;
    let mut changes = backup.changes(timeline, base.revision + 1..=revision, Keys::all())?;
    let database = Database::open(snapshot).map_err(Error::from)?;
    let (parts, to_come) = mpsc::channel(1);
    let contents = Contents {
        database,
        last_record: base.revision.min(revision),
        parts: to_come.into(),
        failure: RefCell::default(),
        unknown_leases: Cell::default(),
    };
    let progress = Arc::clone(progress);
    let making = tokio::task::spawn_blocking(move || make(&plan, &contents, server, &progress));
    loop {
        let part = changes.next().await;
        let is_last = !matches!(part, Ok(Some(_)));
        // If nobody takes the part, the restore has failed, and its result says why.
        if parts.send(part).await.is_err() || is_last {
            break;
        }
    }
    let unknown_leases = making.await.expect("a restore does not panic")?;
    Ok(Restored { damaged_bases, old_users, unknown_leases })
}

/// The snapshot of a base, in a temporary file.
struct Fetched {
    base: Base,
    snapshot: File,
    old_users: Option<Millis>,
    damaged_bases: Vec<String>,
}

/// Fetches the best base that is whole. If there is none, the error is that of the best one.
async fn fetch_base(
    backup: &Backup,
    timeline: &Timeline,
    revision: i64,
    folder: &Path,
) -> Result<Fetched, Error> {
    let (mut timeline, mut damages) = (timeline.clone(), Vec::new());
    loop {
        let (base, old_users) = match base_for(backup, &timeline, revision).await {
            Err(error @ Error::NoRevision(_)) => {
                return Err(damages.into_iter().next().unwrap_or(error));
            }
            found => found?,
        };
        let mut snapshot = tempfile::tempfile_in(folder)?;
        match backup.fetch_snapshot(&timeline, base, &mut snapshot).await {
            Ok(()) => {
                let damaged_bases = damages.iter().map(Error::to_string).collect();
                return Ok(Fetched { base, snapshot, old_users, damaged_bases });
            }
            Err(error) if error.is_damage() => damages.push(error),
            Err(error) => return Err(error),
        }
        timeline.bases.retain(|other| *other != base);
    }
}

/// The base to begin with. If it has other users than the revision had, also returns its time. Passwords are only in
/// snapshots, so the next base after the revision or an older one may be the better one.
async fn base_for(
    backup: &Backup,
    timeline: &Timeline,
    revision: i64,
) -> Result<(Base, Option<Millis>), Error> {
    let newest = timeline.newest_base(revision)?;
    let state = match backup.state(timeline, revision).await {
        // Then it is not known which users the revision had.
        Err(error) if error.is_damage() => return Ok((newest, Some(newest.time))),
        state => state?,
    };
    let Some(auth) = state.and_then(|state| state.auth) else { return Ok((newest, None)) };
    let next = timeline.bases.iter().find(|base| base.revision > revision);
    let next = next.filter(|base| base.floor <= revision).copied();
    let is_older = |base: &&Base| **base < newest && timeline.reaches(base, revision);
    let older = timeline.bases.iter().rev().filter(is_older).copied();
    for base in [Some(newest), next].into_iter().flatten().chain(older) {
        match backup.users_of(timeline, base).await {
            Ok(users) if users != Some(auth) => {}
            Err(error) if !error.is_damage() => return Err(error),
            // The caller finds the same damage, and leaves such a base out.
            _ => return Ok((base, None)),
        }
    }
    Ok((newest, Some(newest.time)))
}

/// Returns the number of leases whose TTL is not known.
fn make(
    plan: &Restore,
    contents: &Contents,
    server: Server,
    progress: &Progress,
) -> Result<usize, RestoreError> {
    let mut tell = |done, total| progress.set(done, total);
    let made = make_directory(plan, contents, server, &mut tell);
    match contents.failure.take() {
        Some(error) => Err(error.into()),
        None => Ok(made.map(|()| contents.unknown_leases.get())?),
    }
}

/// The data of one revision.
struct Contents {
    database: Database<File>,
    /// The last revision whose records come from the database. Later ones come from the pieces.
    last_record: i64,
    parts: RefCell<mpsc::Receiver<Result<Option<Part>, Error>>>,
    /// Why the pieces could not be read.
    failure: RefCell<Option<Error>>,
    unknown_leases: Cell<usize>,
}

impl RestoreSource for Contents {
    fn check(&self) -> Result<(), DirectoryError> {
        RestoreSource::check(&self.database)
    }

    fn size(&self) -> u64 {
        self.database.size()
    }

    fn import_into(&self, filling: &mut Import<'_, '_>) -> Result<(), ImportError> {
        let mut leases = Leases::default();
        let mut buckets = self.database.root().entries()?;
        while let Some(entry) = buckets.next()? {
            let name = String::from_utf8_lossy(entry.key).into_owned();
            let bucket = buckets.bucket()?;
            let bucket = bucket.ok_or_else(|| ImportError::Unknown(format!("key {name:?}")))?;
            filling.begin(&name)?;
            match &*name {
                etcd::KEY => self.give_records(&bucket, &mut leases, filling)?,
                etcd::LEASE => leases.read(&bucket)?,
                etcd::ALARM => {}
                _ => give_pairs(&name, &bucket, filling)?,
            }
        }
        for (id, ttl) in leases.attached() {
            self.unknown_leases.update(|count| count + usize::from(ttl.is_none()));
            let lease = Lease { id, ttl: ttl.unwrap_or(UNKNOWN_TTL), remaining_ttl: 0 };
            let row = lease.encode_to_vec().into();
            filling.pair(etcd::LEASE, &lease.id.to_be_bytes(), row)?;
        }
        Ok(())
    }
}

impl Contents {
    fn give_records(
        &self,
        bucket: &Bucket<'_, File>,
        leases: &mut Leases,
        filling: &mut Import<'_, '_>,
    ) -> Result<(), ImportError> {
        let mut records = bucket.entries()?;
        while let Some(record) = records.next()? {
            // The import reports a key that is no revision.
            if etcd::Revision::read(record.key).is_some_and(|at| at.main > self.last_record) {
                break;
            }
            let value = Bytes::copy_from_slice(record.value);
            leases.note(&Attachment::decode(value.clone()).unwrap_or_default());
            filling.pair(etcd::KEY, record.key, value)?;
        }
        loop {
            match self.parts.borrow_mut().blocking_recv() {
                Some(Ok(Some(part))) => give_changes(part, leases, filling)?,
                Some(Ok(None)) => return Ok(()),
                ended => {
                    // This error only ends the import. The caller gets the one of the backup.
                    *self.failure.borrow_mut() = ended.and_then(Result::err);
                    return Err(ImportError::Unknown("an unreadable piece".to_owned()));
                }
            }
        }
    }
}

fn give_pairs(
    name: &str,
    bucket: &Bucket<'_, File>,
    filling: &mut Import<'_, '_>,
) -> Result<(), ImportError> {
    let mut pairs = bucket.entries()?;
    while let Some(pair) = pairs.next()? {
        filling.pair(name, pair.key, Bytes::copy_from_slice(pair.value))?;
    }
    Ok(())
}

fn give_changes(
    part: Part,
    leases: &mut Leases,
    filling: &mut Import<'_, '_>,
) -> Result<(), ImportError> {
    leases.ttls.extend(part.ttls());
    for Change { revision, event, .. } in part.changes {
        let tombstone = event.r#type() == EventType::Delete;
        let mut kv = event.kv.unwrap_or_default();
        if tombstone {
            // As in the store of a server.
            kv = KeyValue { key: kv.key, ..KeyValue::default() };
        }
        leases.note(&Attachment { key: kv.key.clone(), lease: kv.lease });
        let at = etcd::Revision { main: revision.main, sub: revision.sub, tombstone };
        let mut buffer = [0; etcd::Revision::BYTES_MAX];
        filling.pair(etcd::KEY, at.bytes(&mut buffer), kv.encode_to_vec().into())?;
    }
    Ok(())
}

/// Two fields of a [`KeyValue`]. Decoding them passes over the value.
#[derive(Clone, PartialEq, prost::Message)]
struct Attachment {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(int64, tag = "6")]
    lease: i64,
}

/// The leases of the keys.
#[derive(Default)]
struct Leases {
    /// The leases of the keys that have one.
    of_keys: HashMap<Vec<u8>, i64>,
    /// The granted TTLs that the backup knows.
    ttls: HashMap<i64, i64>,
}

impl Leases {
    /// Notes the newest change of a key.
    fn note(&mut self, Attachment { key, lease }: &Attachment) {
        if *lease == 0 {
            self.of_keys.remove(&**key);
        } else {
            self.of_keys.insert(key.to_vec(), *lease);
        }
    }

    /// Reads the leases of the snapshot. A piece may have a newer TTL.
    fn read(&mut self, bucket: &Bucket<'_, File>) -> Result<(), ImportError> {
        let mut entries = bucket.entries()?;
        while let Some(entry) = entries.next()? {
            let wrong = || ImportError::Unknown(format!("lease \"{}\"", entry.key.escape_ascii()));
            let lease = Lease::decode(entry.value).map_err(|_| wrong())?;
            self.ttls.entry(lease.id).or_insert(lease.ttl);
        }
        Ok(())
    }

    /// The leases that have keys and their TTLs, in the order of their ids.
    fn attached(self) -> impl Iterator<Item = (i64, Option<i64>)> {
        let ids: BTreeSet<i64> = self.of_keys.into_values().collect();
        ids.into_iter().map(move |id| (id, self.ttls.get(&id).copied().filter(|ttl| *ttl > 0)))
    }
}

impl Backup {
    /// The state of users and roles in the snapshot of a base.
    async fn users_of(&self, timeline: &Timeline, base: Base) -> Result<Option<Auth>, Error> {
        let name = format!("{}/bases/{base}", timeline.name);
        let content: BaseContent = self.place().read(&name).await?;
        Ok(content.auth)
    }
}

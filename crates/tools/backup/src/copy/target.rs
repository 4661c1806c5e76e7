//! The data directory that a copy creates. It is built in a staging directory until it is complete.
//!
//! The staging directory is named like an unfinished restore, so etched refuses to start on it. The `copyOf` row marks
//! a database from which a later copy can resume. A database without that row is replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etched_bolt::{Database, etcd, snapshot};
use etched_datadir::error::RestoreError;
use etched_datadir::import::{self, ImportError, Members, REVISION_MAX};
use etched_datadir::load::{LoadedStore, OFFLINE_LEASE_OPTIONS, compact_state};
use etched_datadir::paths::Paths;
use etched_datadir::restore::{self, Restore};
use etched_mvcc::{Attachment, IndexLoader, KvHash, Record, Revision};
use etched_proto::leasepb::Lease;
use etched_proto::mvccpb::event::EventType;
use etched_proto::mvccpb::{Event, KeyValue};
use etched_storage::Error::{Damaged, Foreign, Missing};
use etched_storage::{Commit, Durability, Options, Storage, Table};
use etched_system::Unfinished;
use etched_wal::disk::{Disk as _, RealDisk};
use prost::Message as _;

use super::error::{AttemptError, CopyError};
use crate::changes::next_position;
use crate::directory::disk;
use crate::format::Auth;

/// The `meta` row that holds the source's cluster ID. It is removed when the copy is complete.
const COPY_OF: &[u8] = b"copyOf";
/// The TTL in seconds for a lease that has ended at the source but still has keys in the copy.
const ENDED_LEASE_TTL: i64 = 1;
/// Keys of rows in the `auth` table.
const AUTH_REVISION: &[u8] = b"authRevision";
const AUTH_ENABLED: &[u8] = b"authEnabled";
/// The key of the downgrade row in the `cluster` table.
const DOWNGRADE: &[u8] = b"downgrade";
/// Interval between checkpoints, which bounds the changes that a killed copy loses.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);

/// A data directory under construction.
pub(super) struct Target {
    plan: Restore,
    unfinished: Paths,
    /// Holds the lock on the directory.
    _lock: File,
    storage: Option<Arc<Storage>>,
    /// The last copied revision, which is complete.
    revision: i64,
    /// Granted TTLs in seconds, by lease ID. Leases whose TTL is not known yet are absent.
    leases: BTreeMap<i64, i64>,
    /// The leases in the source's most recent lease list.
    listed: BTreeSet<i64>,
    /// Every lease seen in a lease list or watch event since [`Self::forget_leases`], including those that have ended.
    seen_leases: BTreeSet<i64>,
    checkpointed: Instant,
    /// Whether there are changes after the last checkpoint.
    unsaved: bool,
}

impl Target {
    /// Locks the directory, and opens the database of an earlier copy, if there is one.
    ///
    /// # Errors
    /// The directory contains something else, or another copy is using it.
    pub(super) fn open(plan: &Restore) -> Result<Self, CopyError> {
        let dir = &plan.data_dir;
        RealDisk.create_dir(dir).map_err(restore::io("mkdir", dir))?;
        let plan = plan.with_checked_wal_dir()?;
        let _lock = restore::lock_directory(dir)?;
        let unfinished = plan.unfinished();
        let mut target = Self {
            plan,
            unfinished,
            _lock,
            storage: None,
            revision: 0,
            leases: BTreeMap::new(),
            listed: BTreeSet::new(),
            seen_leases: BTreeSet::new(),
            checkpointed: Instant::now(),
            unsaved: false,
        };
        let options = Options { create: false, ..Options::default() };
        match Storage::open(&target.unfinished.store, options) {
            Ok((storage, _)) => target.attach(Arc::new(storage))?,
            // There is no usable database. `begin` removes whatever is left of it.
            Err(Missing { .. } | Damaged { .. } | Foreign { .. }) => {}
            Err(error) => return Err(ImportError::from(error).into()),
        }
        Ok(target)
    }

    /// Resumes from this database if it is marked as a copy.
    fn attach(&mut self, storage: Arc<Storage>) -> Result<(), CopyError> {
        let meta_rows = storage.rows(Table::Meta).map_err(ImportError::from)?;
        if !meta_rows.iter().any(|(key, _)| key == COPY_OF) {
            return Ok(());
        }
        let last = storage.view().last().map_err(ImportError::from)?.unwrap_or_default();
        let compact = compact_state(&storage).map_err(startup_error)?;
        let floor = compact.scheduled.max(compact.finished).unwrap_or_default();
        // An empty database is at revision 1. If the last change was compacted away, the current revision is the
        // compact revision.
        self.revision = last.main.max(floor).max(1);
        self.leases.clear();
        for (_, row) in storage.rows(Table::Lease).map_err(ImportError::from)? {
            let lease =
                Lease::decode(row).map_err(|error| CopyError::Snapshot(error.to_string()))?;
            self.leases.insert(lease.id, lease.ttl);
        }
        self.storage = Some(storage);
        Ok(())
    }

    /// Revision of the last copied change; None before a complete snapshot was imported.
    pub(super) fn revision(&self) -> Option<i64> {
        self.storage.as_ref().map(|_| self.revision)
    }

    /// Returns the ID of the cluster that this database was copied from.
    pub(super) fn cluster(&self) -> Result<Option<u64>, CopyError> {
        Ok(self.row(Table::Meta, COPY_OF)?.and_then(number))
    }

    /// The state of users and roles in the copy.
    pub(super) fn auth(&self) -> Result<Auth, CopyError> {
        let revision = self.row(Table::Auth, AUTH_REVISION)?.and_then(number).unwrap_or_default();
        let enabled = self.row(Table::Auth, AUTH_ENABLED)?.is_some_and(|value| value == [1][..]);
        Ok(Auth { enabled, revision })
    }

    /// Whether the source has a version that can serve the v2 API.
    pub(super) fn may_have_had_v2_keys(&self) -> Result<bool, CopyError> {
        let version = self.row(Table::Cluster, etcd::CLUSTER_VERSION.as_bytes())?;
        Ok(matches!(version.as_deref(), Some(b"3.4.0" | b"3.5.0")))
    }

    fn row(&self, table: Table, name: &[u8]) -> Result<Option<Bytes>, ImportError> {
        let Some(storage) = &self.storage else { return Ok(None) };
        let mut rows = storage.rows(table)?.into_iter();
        Ok(rows.find(|(key, _)| key == name).map(|(_, value)| value))
    }

    /// Abandons the database. [`Self::begin`] removes its files.
    pub(super) fn abandon(&mut self) {
        self.storage = None;
    }

    /// Returns the staging directory.
    pub(super) fn directory(&self) -> PathBuf {
        self.unfinished.member.clone()
    }

    /// Removes the old copy, and creates an unnamed file for a snapshot. A signal empties the staging directory until
    /// the second result is dropped.
    pub(super) fn begin(&mut self) -> Result<(File, Unfinished), CopyError> {
        self.storage = None;
        disk().begin(&self.plan, &self.unfinished)?;
        Ok((self.temp_file()?, restore::empty_on_signal(&self.unfinished.member)?))
    }

    /// Creates an unnamed temporary file in the staging directory.
    pub(super) fn temp_file(&self) -> Result<File, CopyError> {
        let directory = &self.unfinished.member;
        Ok(tempfile::tempfile_in(directory).map_err(restore::io("create", directory))?)
    }

    /// Imports a snapshot from its file.
    pub(super) fn import_snapshot(&mut self, file: File, cluster_id: u64) -> Result<(), CopyError> {
        snapshot::verify(&file).map_err(ImportError::from)?;
        let database = Database::open(file).map_err(ImportError::from)?;
        let store = &self.unfinished.store;
        let snap = store.parent().expect("the database path has a parent directory");
        RealDisk.create_dir(snap).map_err(restore::io("mkdir", snap))?;
        let (storage, _) = Storage::open(store, Options::default()).map_err(ImportError::from)?;
        let mut indexing = Some(IndexLoader::default());
        import::fill(Some(&storage), Members::Replaced, &mut indexing, &mut |_| (), |importer| {
            importer.import_database(&database)?;
            importer.commit(Durability::Buffered)
        })?;
        let storage = Arc::new(storage);
        // Validate the database now, so that an error does not surface only after hours of following the source.
        LoadedStore::read(OFFLINE_LEASE_OPTIONS, &storage, indexing).map_err(startup_error)?;
        let row = Bytes::copy_from_slice(&cluster_id.to_be_bytes());
        let rows = vec![(Table::Meta, Bytes::from_static(COPY_OF), Some(row))];
        let commit = Commit { rows, ..Commit::default() };
        storage.commit(&commit, Durability::Checkpoint).map_err(ImportError::from)?;
        self.attach(storage)
    }

    /// Appends the events of complete revisions in order. Also checkpoints earlier changes when due, even if `events`
    /// is empty.
    pub(super) fn append(&mut self, events: Vec<Event>) -> Result<(), AttemptError> {
        let mut commit = Commit::default();
        let mut next = Revision::start_of(self.revision + 1);
        for event in events {
            let deleted = event.r#type() == EventType::Delete;
            let kv = event.kv.unwrap_or_default();
            let position = next_position(next, kv.mod_revision).ok_or_else(|| {
                AttemptError::Restart(format!(
                    "the source sent revision {} directly after revision {}",
                    kv.mod_revision, self.revision
                ))
            })?;
            next = Revision { sub: position.sub + 1, ..position };
            self.revision = position.main;
            if kv.lease != 0 {
                self.seen_leases.insert(kv.lease);
            }
            // For a deletion, the database records only the key.
            let kv = if deleted { KeyValue { key: kv.key, ..KeyValue::default() } } else { kv };
            let record = Record { tombstone: deleted, bytes: kv.encode_to_vec().into() };
            record.check(position).map_err(|error| AttemptError::Restart(error.to_string()))?;
            commit.records.push((position, record));
        }
        self.unsaved |= !commit.records.is_empty();
        if !self.unsaved {
            return Ok(());
        }
        let is_due = self.checkpointed.elapsed() >= CHECKPOINT_INTERVAL;
        if is_due {
            self.checkpointed = Instant::now();
            self.unsaved = false;
        } else if commit.records.is_empty() {
            return Ok(());
        }
        let durability = if is_due { Durability::Checkpoint } else { Durability::Buffered };
        Ok(self.commit(&commit, durability)?)
    }

    fn storage(&self) -> &Arc<Storage> {
        self.storage.as_ref().expect("storage is open once the snapshot has been imported")
    }

    fn commit(&self, commit: &Commit, durability: Durability) -> Result<(), CopyError> {
        Ok(self.storage().commit(commit, durability).map_err(ImportError::from)?)
    }

    /// Records the source's current lease list, and drops the TTLs of leases that are not in it.
    pub(super) fn retain_leases(&mut self, leases: &[i64]) {
        self.listed = leases.iter().copied().collect();
        self.seen_leases.extend(leases);
        self.leases.retain(|id, _| self.listed.contains(id));
    }

    /// Discards the TTLs of all leases, because a client may have revoked a lease and granted another with the same ID.
    pub(super) fn forget_leases(&mut self) {
        self.seen_leases.clear();
        self.leases.clear();
    }

    /// Listed leases whose TTL is not known.
    pub(super) fn leases_without_ttl(&self) -> Vec<i64> {
        self.listed.iter().copied().filter(|id| !self.leases.contains_key(id)).collect()
    }

    /// Returns the leases in the source's most recent lease list.
    pub(super) fn listed_leases(&self) -> BTreeSet<i64> {
        self.listed.clone()
    }

    /// Sets the granted TTL of a lease, in seconds.
    pub(super) fn add_lease(&mut self, id: i64, ttl: i64) {
        self.leases.insert(id, ttl);
    }

    /// Completes the data directory, if the hash of its keys matches the source's hash.
    pub(super) fn finish(
        mut self,
        alarms: &BTreeSet<Bytes>,
        theirs: &KvHash,
    ) -> Result<(), CopyError> {
        self.put_unversioned_state(alarms, theirs.compact_revision)?;
        let opened = LoadedStore::read(OFFLINE_LEASE_OPTIONS, self.storage(), None)
            .map_err(startup_error)?;
        if opened.current_revision() > REVISION_MAX {
            return Err(RestoreError::TooHigh(opened.current_revision()).into());
        }
        let ours = opened.hash_kv(theirs.revision).map_err(startup_error)?;
        let ended_leases = self.ended_leases(&opened.attachments);
        drop(opened);
        self.commit(&ended_leases, Durability::Buffered)?;
        if ours.hash != theirs.hash {
            self.storage = None;
            let dir = &self.unfinished.member;
            RealDisk.remove_dir(dir).map_err(restore::io("remove", dir))?;
            let revision = theirs.revision;
            let ours = ours.hash;
            let theirs = theirs.hash;
            return Err(CopyError::Differs { revision, theirs, ours });
        }
        let members = restore::initial_members(&self.plan);
        if self.plan.wal_dir.is_none() {
            // Remove the WAL left by an attempt that was killed at this point.
            let _ = RealDisk.remove_dir(&self.unfinished.wal);
        }
        let storage =
            self.storage.take().expect("storage is open once the snapshot has been imported");
        // This closure removes the `copyOf` marker, and runs after the WAL is created. Until then, rerunning the
        // command resumes the copy.
        let last = || {
            let (applied, conf_state) = restore::initial_raft_state(&members);
            let mut rows = vec![(Table::Meta, Bytes::from_static(COPY_OF), None)];
            rows.extend(members.values().map(etched_cluster::member::Member::row));
            let commit =
                Commit { rows, applied, conf_state: Some(conf_state), ..Commit::default() };
            let committed = storage.commit(&commit, Durability::Checkpoint);
            drop(storage);
            Ok(committed.map_err(ImportError::from)?)
        };
        Ok(disk().publish(&self.plan, &self.unfinished, &members, 0, last)?)
    }

    /// Returns a commit that adds the leases which ended at the source after the last copied change. The copy still
    /// holds their keys, which would never expire without a lease.
    fn ended_leases(&self, attachments: &[Attachment]) -> Commit {
        let attached_leases: BTreeSet<i64> = attachments.iter().map(|key| key.lease).collect();
        let expired = attached_leases
            .intersection(&self.seen_leases)
            .filter(|id| !self.leases.contains_key(id));
        let rows = expired.map(|id| lease_row(*id, ENDED_LEASE_TTL));
        let rows = rows.map(|(key, value)| (Table::Lease, key, Some(value))).collect();
        Commit { rows, ..Commit::default() }
    }

    /// Stores the state that a watch does not report: leases, alarms and the compact revision. Clears any downgrade in
    /// progress, because it applies to the source's members and would never finish here.
    fn put_unversioned_state(&self, alarms: &BTreeSet<Bytes>, floor: i64) -> Result<(), CopyError> {
        let mut commit = Commit::default();
        let leases = self.leases.iter().map(|(id, ttl)| lease_row(*id, *ttl));
        self.replace(&mut commit, Table::Lease, leases.collect())?;
        let alarms = alarms.iter().map(|alarm| (alarm.clone(), Bytes::new()));
        self.replace(&mut commit, Table::Alarm, alarms.collect())?;
        commit.rows.push((Table::Cluster, Bytes::from_static(DOWNGRADE), None));
        let compact = compact_state(self.storage()).map_err(startup_error)?;
        if Some(floor) > compact.scheduled.max(compact.finished) && floor > 0 {
            let mut buffer = [0; etcd::Revision::BYTES_MAX];
            let row = etcd::Revision { main: floor, sub: 0, tombstone: false };
            let row = Bytes::copy_from_slice(row.encode(&mut buffer));
            let key = Bytes::from_static(etcd::meta::SCHEDULED_COMPACT_REV.as_bytes());
            commit.rows.push((Table::Meta, key, Some(row)));
        }
        self.commit(&commit, Durability::Checkpoint)
    }

    /// Replaces all rows of a table.
    fn replace(
        &self,
        commit: &mut Commit,
        table: Table,
        rows: BTreeMap<Bytes, Bytes>,
    ) -> Result<(), CopyError> {
        let stored_rows = self.storage().rows(table).map_err(ImportError::from)?;
        let deleted = stored_rows.into_iter().filter(|(key, _)| !rows.contains_key(key));
        commit.rows.extend(deleted.map(|(key, _)| (table, key, None)));
        commit.rows.extend(rows.into_iter().map(|(key, value)| (table, key, Some(value))));
        Ok(())
    }
}

/// The key and the value of a lease in the table `lease`.
fn lease_row(id: i64, ttl: i64) -> (Bytes, Bytes) {
    let row = Lease { id, ttl, remaining_ttl: 0 }.encode_to_vec();
    (Bytes::copy_from_slice(&id.to_be_bytes()), row.into())
}

fn number(value: Bytes) -> Option<u64> {
    value.as_ref().try_into().ok().map(u64::from_be_bytes)
}

fn startup_error(error: impl Into<etched_datadir::error::StartError>) -> CopyError {
    RestoreError::Unstartable(Box::new(error.into())).into()
}

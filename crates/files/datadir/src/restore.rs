//! Makes a data directory for a new cluster from a snapshot.
//!
//! ```text
//! <data-dir>/member.restore/
//!   snapshot ──> every bucket ──> store ──check hash──> load as at startup ──> new WAL ───┐
//! <data-dir>/member <──────────────────────── one rename, after all is synced ───────────┘
//! ```
//! Keys, leases, users and alarms are preserved. The members, the ids and the WAL are created for the new cluster.
//!
//! Invariants:
//! - The `member` directory appears atomically, and only when it is complete.
//! - Until then, `member.restore` prevents a server from starting. A failed restore removes that directory, and
//!   a signal empties it. If a restore is killed, the next restore removes what it left behind.
//! - The data directory is locked throughout the restore.
//!
//! A restore holds one batch of records in memory. At the end it also holds the key index, as startup does.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use etched_bolt::{Database, snapshot};
use etched_cluster::id;
use etched_cluster::member::Member;
use etched_consensus::{ConfChange, ConfChangeKind};
use etched_mvcc::IndexLoader;
use etched_proto::etcdserverpb::Metadata;
use etched_proto::raftpb::ConfState;
use etched_storage::{Applied, Durability, Options, Storage};
use etched_system::{Removal, Unfinished};
use etched_wal::disk::{Disk, RealDisk};
use etched_wal::{Entry, EntryKind, HardState, SnapshotMark, Wal};
use prost::Message as _;
use rustix::io::Errno;

use crate::buckets::contents::{EtchedStoreCopy, RestoreSource};
use crate::buckets::hashed;
use crate::error::{RestoreError, StartError};
use crate::import::{self, ImportError, Members};
use crate::load::{LoadedStore, OFFLINE_LEASE_OPTIONS, OpenStore};
use crate::paths::{Paths, resolved};

/// Added to the snapshot's term to cover elections since the snapshot was taken. Clients such as Patroni ignore a
/// member whose term has decreased.
const TERM_BUMP: u64 = 1000;
/// The snapshot's term is capped here, so that raft's term cannot overflow. No real cluster reaches it.
const OLD_TERM_MAX: u64 = 1 << 48;

/// A snapshot, and the new cluster that it is restored for.
#[derive(Debug, Clone)]
pub struct Restore {
    /// The snapshot. With `skip_hash_check`, it may also be a copy of a `member/snap/db` of etcd or etched.
    pub snapshot: PathBuf,
    /// Do not check the hash at the end of the file.
    pub skip_hash_check: bool,
    /// The new data directory. It must be empty or missing.
    pub data_dir: PathBuf,
    /// The WAL directory, which must not contain a WAL yet. Defaults to `<data_dir>/member/wal`, and may not be
    /// anywhere else inside `member`.
    pub wal_dir: Option<PathBuf>,
    /// The name of the member that will use this data directory. It must be a key of `members`.
    pub name: String,
    /// The peer URLs of all members, keyed by member name.
    pub members: BTreeMap<String, Vec<String>>,
    /// `--initial-cluster-token`, from which the IDs are derived.
    pub token: String,
    /// Raise the revision by this amount, and mark all earlier revisions as compacted. With `None`, the cluster
    /// continues from the snapshot's last revision.
    pub bump_revision: Option<u64>,
}

impl Restore {
    /// The name of the restore's working directory inside the data directory.
    pub const UNFINISHED: &str = crate::paths::RESTORE_DIR;

    fn paths(&self) -> Paths {
        Paths::below(&self.data_dir, self.wal_dir.clone())
    }

    /// Validates `wal_dir`, and returns a copy of the plan in which `wal_dir` is `None` if it resolves to the default
    /// WAL directory.
    ///
    /// # Errors
    /// `wal_dir` is in a directory that the restore creates, or contains the data directory.
    pub fn with_checked_wal_dir(&self) -> Result<Self, RestoreError> {
        let Some(dir) = &self.wal_dir else { return Ok(self.clone()) };
        let data = resolved(&self.data_dir).map_err(io("open", &self.data_dir))?;
        let wal = resolved(dir).map_err(io("open", dir))?;
        let member = Paths::below(&data, None);
        let is_default = wal == member.wal;
        let is_inside = |directory: &Path| wal.starts_with(directory);
        if !is_default
            && (is_inside(&member.member)
                || is_inside(&data.join(Self::UNFINISHED))
                || data.starts_with(&wal))
        {
            return Err(RestoreError::LogPlace { dir: dir.clone() });
        }
        Ok(Self { wal_dir: self.wal_dir.clone().filter(|_| !is_default), ..self.clone() })
    }

    pub fn unfinished(&self) -> Paths {
        Paths::inside(self.data_dir.join(Self::UNFINISHED), self.wal_dir.clone())
    }
}

/// Restores a snapshot. Periodically calls `progress` with the bytes read and the total.
///
/// # Errors
/// [`RestoreError`]. At most an empty directory is left behind.
pub fn restore(plan: &Restore, progress: &mut dyn FnMut(u64, u64)) -> Result<(), RestoreError> {
    let plan = &plan.with_checked_wal_dir()?;
    let file = File::open(&plan.snapshot).map_err(io("open", &plan.snapshot))?;
    let length = file.metadata().map_err(io("stat", &plan.snapshot))?.len();
    if length < snapshot::HASH_BYTES as u64 {
        return Err(RestoreError::TooShort { path: plan.snapshot.clone(), length });
    }
    let open = || -> Result<Box<dyn RestoreSource>, RestoreError> {
        Ok(match EtchedStoreCopy::open(&plan.snapshot, &file)? {
            Some(copy) => Box::new(copy),
            None => Box::new(Database::open(&file).map_err(ImportError::from)?),
        })
    };
    if plan.skip_hash_check {
        return restore_contents(plan, &*open()?, progress);
    }
    hashed::while_hashing(&file, open, |contents| restore_contents(plan, contents, progress))
}

/// Creates the data directory from `contents` instead of from [`Restore::snapshot`]. `plan` must come from
/// [`Restore::with_checked_wal_dir`].
///
/// # Errors
/// As [`restore`].
pub fn restore_contents(
    plan: &Restore,
    contents: &dyn RestoreSource,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(), RestoreError> {
    let log = etched_wal::Options::default();
    let restore_disk = RestoreDisk { disk: RealDisk, open_store: &Storage::open, log };
    RealDisk.create_dir(&plan.data_dir).map_err(io("mkdir", &plan.data_dir))?;
    // The lock is held throughout, so any unfinished directory belongs to this restore or to one that was killed.
    let lock = lock_directory(&plan.data_dir)?;
    let restored = restore_disk.restore(plan, contents, progress);
    drop(lock);
    restored
}

/// Locks a directory. The lock is released when the returned file is dropped or the process dies.
pub fn lock_directory(dir: &Path) -> Result<File, RestoreError> {
    let directory = File::open(dir).map_err(io("open", dir))?;
    match directory.try_lock() {
        Ok(()) => Ok(directory),
        // NFS cannot lock directories, so there we rely on the database file's lock.
        Err(TryLockError::Error(error)) if Errno::from_io_error(&error) == Some(Errno::BADF) => {
            Ok(directory)
        }
        Err(TryLockError::Error(error)) => Err(io("lock", dir)(error)),
        Err(TryLockError::WouldBlock) => Err(RestoreError::AtWork { dir: dir.to_owned() }),
    }
}

/// Makes a signal empty the working directory `dir`. The directory itself stays, because a server would otherwise start
/// without the data.
///
/// # Errors
/// [`RestoreError::Io`].
pub fn empty_on_signal(dir: &Path) -> Result<Unfinished, RestoreError> {
    Unfinished::new(dir, Removal::Contents).map_err(io("open", dir))
}

/// Fails if the data directory has an unfinished restore.
///
/// # Errors
/// [`StartError::RestoreUnfinished`], [`StartError::Io`].
pub fn check_no_unfinished<D: Disk>(disk: &D, data_dir: &Path) -> Result<(), StartError> {
    let exists = |dir: &Path| {
        let access_error = |source| {
            let action = format!("access data directory: open {}", dir.display());
            StartError::Io { action, source }
        };
        dir_exists(disk, dir).map_err(access_error)
    };
    // Checked first, so that the error names the data directory if that is not readable.
    exists(data_dir)?;
    let dir = data_dir.join(Restore::UNFINISHED);
    // If a complete `member` directory also exists, the unfinished directory is only a leftover.
    if exists(&dir)? && !exists(&Paths::below(data_dir, None).member)? {
        return Err(StartError::RestoreUnfinished { dir });
    }
    Ok(())
}

fn dir_exists<D: Disk>(disk: &D, dir: &Path) -> io::Result<bool> {
    match disk.list(dir) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

pub fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> RestoreError + use<> {
    let path = path.to_owned();
    move |source| RestoreError::Io { action, path, source }
}

/// The disk to restore to, and the function that opens database files on it.
pub struct RestoreDisk<'p, D> {
    pub disk: D,
    pub open_store: &'p OpenStore<'p>,
    pub log: etched_wal::Options,
}

impl<D: Disk> RestoreDisk<'_, D> {
    /// Creates the data directory from `contents`.
    ///
    /// # Errors
    /// [`RestoreError`]. No files are left behind. If a killed restore was blocking startup, startup remains blocked.
    pub fn restore(
        &self,
        plan: &Restore,
        contents: &dyn RestoreSource,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), RestoreError> {
        contents.check()?;
        let unfinished = plan.unfinished();
        let was_unfinished = dir_exists(&self.disk, &unfinished.member).unwrap_or_default();
        self.begin(plan, &unfinished)?;
        let registered = empty_on_signal(&unfinished.member)?;
        let filled = self.fill(plan, contents, progress, &unfinished);
        let _uninterrupted = registered.finish();
        let result = filled.and_then(|(store, term)| {
            // Keep the database open until the rename. On file systems without directory locks, a concurrent restore
            // detects the running restore through the database file's lock.
            let close_store = || {
                drop(store);
                Ok(())
            };
            self.publish(plan, &unfinished, &initial_members(plan), term, close_store)
        });
        if result.is_err() {
            // Ignore a cleanup failure, so that the original error is reported.
            let _ = self.disk.remove_dir(&unfinished.member);
            if was_unfinished {
                // Without this directory, the server would start as an empty cluster.
                let _ = self.disk.create_dir(&unfinished.member);
            }
        }
        result
    }

    /// Creates the restore's working directory, removing any that a killed restore left behind.
    pub fn begin(&self, plan: &Restore, unfinished: &Paths) -> Result<(), RestoreError> {
        let Self { disk, open_store, .. } = self;
        let member = plan.paths().member;
        let dir = &unfinished.member;
        disk.create_dir(&plan.data_dir).map_err(io("mkdir", &plan.data_dir))?;
        if dir_exists(disk, &member).map_err(io("open", &member))? {
            return Err(io("mkdir", &member)(io::ErrorKind::AlreadyExists.into()));
        }
        if dir_exists(disk, dir).map_err(io("open", dir))? {
            let options = Options { create: false, ..Options::default() };
            // Detects a concurrent restore where directories cannot be locked. Any other error means that the directory
            // is not in use.
            if let Err(error @ etched_storage::Error::InUse { .. }) =
                open_store(&unfinished.store, options)
            {
                return Err(ImportError::from(error).into());
            }
            disk.remove_dir(dir).map_err(io("remove", dir))?;
        }
        disk.create_new_dir(dir).map_err(io("mkdir", dir))
    }

    /// Builds the complete store, syncs it, and checks that a member can start from it. Also returns the snapshot's
    /// term.
    fn fill(
        &self,
        plan: &Restore,
        contents: &dyn RestoreSource,
        progress: &mut dyn FnMut(u64, u64),
        unfinished: &Paths,
    ) -> Result<(Arc<Storage>, u64), RestoreError> {
        let snap = unfinished.snap();
        self.disk.create_dir(snap).map_err(io("mkdir", snap))?;
        let opened = (self.open_store)(&unfinished.store, import::options());
        let (storage, _) = opened.map_err(ImportError::from)?;
        let storage = Arc::new(storage);
        let size = contents.size();
        let mut read = |bytes: u64| progress(bytes.min(size), size);
        let members = initial_members(plan);
        let mut indexing = Some(IndexLoader::default());
        let mut term = 0;
        import::fill(Some(&storage), Members::Replaced, &mut indexing, &mut read, |importer| {
            // Do not limit the size of the key index, because the final validation needs the whole index in memory
            // anyway.
            importer.limits.index_bytes = usize::MAX;
            contents.import_into(importer)?;
            term = importer.source_applied.term;
            if let Some(bump) = plan.bump_revision {
                importer.bump(bump)?;
            }
            importer.commit.rows.extend(members.values().map(Member::row));
            let (applied, conf_state) = initial_raft_state(&members);
            importer.commit.applied = applied;
            importer.commit.conf_state = Some(conf_state);
            importer.commit(Durability::Checkpoint)
        })?;
        let opened = LoadedStore::read(OFFLINE_LEASE_OPTIONS, &storage, indexing)
            .map_err(|error| RestoreError::Unstartable(Box::new(error)))?;
        if opened.current_revision() > import::REVISION_MAX {
            return Err(RestoreError::TooHigh(opened.current_revision()));
        }
        read(size);
        Ok((storage, term))
    }

    /// Creates the WAL, calls `last`, and renames the directory into place. `last` must close the database file,
    /// because an SMB share cannot rename a directory with open files.
    pub fn publish(
        &self,
        plan: &Restore,
        unfinished: &Paths,
        members: &BTreeMap<u64, Member>,
        old_term: u64,
        last: impl FnOnce() -> Result<(), RestoreError>,
    ) -> Result<(), RestoreError> {
        let disk = &self.disk;
        let from = &unfinished.member;
        let to = plan.paths().member;
        let log_dir = &unfinished.wal;
        // An existing directory may be a mount point, so on error remove only the WAL inside it.
        let has_log_dir = dir_exists(disk, log_dir).map_err(io("open", log_dir))?;
        let wal = self.create_log(plan, log_dir, members)?;
        let mut result = write_log(wal, members, old_term)
            .and_then(|()| last())
            .and_then(|()| disk.rename(from, &to).map_err(io("rename", from)));
        if result.is_ok() {
            result = disk.sync_dir(&plan.data_dir).map_err(io("sync", &plan.data_dir));
            if result.is_err() {
                let _ = disk.remove_dir(&to);
            }
        }
        if result.is_err() && has_log_dir {
            let _ = etched_wal::remove(disk, log_dir);
        } else if result.is_err() && plan.wal_dir.is_some() {
            let _ = disk.remove_dir(log_dir);
        }
        result
    }

    fn create_log(
        &self,
        plan: &Restore,
        dir: &Path,
        members: &BTreeMap<u64, Member>,
    ) -> Result<Wal<D>, RestoreError> {
        let ids: Vec<u64> = members.keys().copied().collect();
        let node_id =
            members.values().find(|member| member.name == plan.name).map(|member| member.id);
        let metadata = Metadata { node_id, cluster_id: Some(id::cluster_id(&ids)) };
        Ok(Wal::create(self.disk.clone(), dir, &metadata.encode_to_vec(), &self.log)?)
    }
}

/// The new cluster's members, by id.
pub fn initial_members(plan: &Restore) -> BTreeMap<u64, Member> {
    let members = plan.members.iter().map(|(name, peer_urls)| {
        let id = id::member_id(peer_urls, &plan.token);
        let name = name.clone();
        let peer_urls = peer_urls.clone();
        (id, Member { id, name, peer_urls, ..Member::default() })
    });
    members.collect()
}

/// Returns the last log position and the raft configuration of a new cluster with these members.
pub fn initial_raft_state(members: &BTreeMap<u64, Member>) -> (Applied, ConfState) {
    let applied = Applied { index: members.len() as u64, term: 1 };
    let voters = members.keys().copied().collect();
    (applied, ConfState { voters, ..ConfState::default() })
}

/// Returns the entries with which the log of a new cluster begins. Each adds one member.
pub fn first_entries<'m>(members: impl IntoIterator<Item = &'m Member>) -> Vec<Entry> {
    let entries = members.into_iter().zip(1..).map(|(member, index)| {
        let kind = ConfChangeKind::AddNode;
        let change = ConfChange { id: 0, kind, node_id: member.id, context: member.json() };
        Entry { term: 1, index, kind: EntryKind::ConfChange, data: change.encode() }
    });
    entries.collect()
}

/// Writes a committed entry for each member, and a snapshot mark after them.
fn write_log<D: Disk>(
    mut wal: Wal<D>,
    members: &BTreeMap<u64, Member>,
    old_term: u64,
) -> Result<(), RestoreError> {
    let (Applied { index, term }, conf_state) = initial_raft_state(members);
    let vote = members.keys().next().copied().unwrap_or_default();
    // The entries use the same term as in a restore by etcdutl, and only the hard state has a higher term. To members
    // restored by etcdutl, the local member appears to have lost some elections.
    let hard_state =
        HardState { term: old_term.min(OLD_TERM_MAX) + TERM_BUMP, vote, commit: index };
    wal.save(Some(&hard_state), &first_entries(members.values()), true)?;
    wal.save_snapshot(&SnapshotMark { index, term, conf_state: Some(conf_state) })?;
    Ok(wal.close()?)
}

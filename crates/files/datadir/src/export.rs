//! Exports an etched data directory as an etcd data directory.
//!
//! ```text
//! <data-dir>  store, at index A ──every bucket──> <out-dir>/member.restore/snap/db     ─┐
//!             log: ids, hard state, entries after A ──> <out-dir>/member.restore/wal   ─┤
//! <out-dir>/member <──── one rename, after all is synced and checked ───────────────────┘
//! ```
//! etcd starts with the database at index A and applies the later WAL entries, as etched would. The export preserves
//! the ids, term, vote and all acknowledged entries, so it is also safe in a multi-member cluster. The new WAL starts
//! at A, as if its older segments had been purged. A peer that needs earlier entries is sent a snapshot. Releases older
//! than etcd 3.7 also need a `.snap` file at A, and [a cluster version that they support](crate::etcd_release).
//!
//! Invariants:
//! - The source is never modified. It is locked in the same way as by a server, so it cannot change during the export.
//! - `member` appears atomically, after it has passed the same checks as a conversion from etcd.
//! - An unfinished restore uses the same name, `member.restore`, so etched refuses to start from an unfinished export.
//!   A signal empties that directory, and the next export removes it.
//!
//! An export holds in memory one page for each level of etcd's B+tree, and the WAL entries after index A. If there are
//! such entries and the cluster version must be lowered, the export also holds the key index in memory.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use etched_apply::entry::with_decoded;
use etched_apply::raft_request::{DecodedEntry, RequestKind, encode_message};
use etched_apply::v2_request::V2Request;
use etched_bolt::Database;
use etched_cluster::state::Cluster;
use etched_proto::etcdserverpb::AlarmRequest;
use etched_storage::{OpenedState, Options, Storage, View};
use etched_wal::disk::{Disk, DiskFile as _, OpenMode, RealDisk};
use etched_wal::{Contents, Entry, EntryKind, HardState, SnapshotMark, Wal};

use crate::error::{RestoreError, StartError};
use crate::etcd_release::Release;
use crate::load::{LoadedStore, OFFLINE_LEASE_OPTIONS};
use crate::owners::Ownership;
use crate::paths::{self, Paths};
use crate::progress::Progress;
use crate::restore::{self, Restore};
use crate::takeover::error::{self, TwoLogs};
use crate::takeover::{self, DiskSource, Examined, two_logs};
use crate::{snap_file, snapshot};

/// Approximate size of one WAL write. A segment ends only after the write that fills it, so this bounds the segment
/// size.
const BATCH_BYTES: usize = 8 << 20;

/// The source and the target of an export.
#[derive(Debug, Clone)]
pub struct Export {
    /// An etched data directory that is not in use.
    pub data_dir: PathBuf,
    /// The WAL directory. Defaults to `<data_dir>/member/wal`.
    pub wal_dir: Option<PathBuf>,
    /// The new data directory. It must be empty or missing.
    pub out_dir: PathBuf,
}

/// The result of an export.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Exported {
    /// Id of the member.
    pub member_id: u64,
    /// Id of its cluster.
    pub cluster_id: u64,
    /// Index of the last entry that the database has applied.
    pub index: u64,
    /// Term of that entry.
    pub term: u64,
    /// Number of later WAL entries, which etcd applies at startup.
    pub waiting: u64,
    /// Bytes of the database.
    pub database_bytes: u64,
}

/// The reason why an export has failed.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// A database file error.
    #[error(transparent)]
    Storage(#[from] etched_storage::Error),
    /// An error in the source or target WAL.
    #[error(transparent)]
    Wal(#[from] etched_wal::Error),
    /// The target directory cannot be prepared.
    #[error(transparent)]
    Folder(#[from] RestoreError),
    /// etcd's database cannot be written.
    #[error("cannot write etcd's database: {0}")]
    Database(String),
    /// The new directory is not empty.
    #[error("out-dir {} is not empty", dir.display())]
    NotEmpty {
        /// The directory.
        dir: PathBuf,
    },
    /// One of the directories contains the other.
    #[error("{} and out-dir {} must not contain each other", dir.display(), out_dir.display())]
    Overlap {
        /// The old directory.
        dir: PathBuf,
        /// The new directory.
        out_dir: PathBuf,
    },
    /// The WAL is missing.
    #[error("the write-ahead log in {} is missing", dir.display())]
    NoLog {
        /// The expected directory.
        dir: PathBuf,
    },
    /// There are two logs.
    #[error(transparent)]
    TwoLogs(#[from] TwoLogs),
    /// The source directory belongs to a server that has never written an entry.
    #[error("nothing was ever written to {}: start etcd on an empty directory instead", dir.display())]
    Nothing {
        /// The data directory.
        dir: PathBuf,
    },
    /// The database is older than the last snapshot mark in the WAL. Either a received snapshot was not installed, or
    /// the database was replaced with an old copy.
    #[error(
        "the database is at index {store}, but its WAL continues after index {mark}: start etched on this data \
         directory once more, and stop it once it is serving"
    )]
    Behind {
        /// Index of the store.
        store: u64,
        /// Index of the mark.
        mark: u64,
    },
    /// Store and log belong to different histories.
    #[error(
        "the WAL has no entry {index} of term {term}, where the database ends: they do not belong together"
    )]
    Term {
        /// Index of the store.
        index: u64,
        /// The term that the database has recorded for that index.
        term: u64,
    },
    /// The exported directory failed validation.
    #[error("the data directory written for etcd failed validation and was removed: {0}")]
    Unfit(Box<error::TakeOverError>),
    /// An I/O operation failed.
    #[error("{action} {}: {source}", path.display())]
    Io {
        /// The operation, named as in Go's error messages.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

pub(crate) fn io_error(
    action: &'static str,
    path: &Path,
) -> impl FnOnce(io::Error) -> ExportError + use<> {
    let path = path.to_owned();
    move |source| ExportError::Io { action, path, source }
}

/// Creates an etcd data directory. `progress` counts the bytes of its database.
///
/// # Errors
/// [`ExportError`]. At most an empty directory is left behind.
pub fn export(plan: &Export, progress: &Arc<Progress>) -> Result<Exported, ExportError> {
    export_for(Release::OWN, plan, progress).map(|(exported, _)| exported)
}

/// Like [`export`], but targets the given etcd release. Also returns whether the exported member has a lower cluster
/// version than its peers. If so, the member must not start until its peers have been stopped and exported too.
///
/// # Errors
/// Same as [`export`].
pub fn export_for(
    release: Release,
    plan: &Export,
    progress: &Progress,
) -> Result<(Exported, bool), ExportError> {
    check_no_overlap(plan)?;
    let mut source = SourceDirectory::open(plan, release)?;
    let is_version_lowered = source.lower_versions()?;
    check_empty(&plan.out_dir)?;
    let ownership = Ownership::new(&Paths::below(&plan.data_dir, None), Some(&plan.out_dir))
        .map_err(io_error("stat", &plan.data_dir))?;
    create_owned(&plan.out_dir, &ownership)?;
    // The lock is held throughout, so any unfinished directory belongs to this export or to one that was killed.
    let lock = restore::lock_directory(&plan.out_dir)?;
    check_empty(&plan.out_dir)?;
    let unfinished = Paths::inside(plan.out_dir.join(Restore::UNFINISHED), None);
    let dir = &unfinished.member;
    RealDisk.remove_dir(dir).map_err(io_error("remove", dir))?;
    let registered = restore::empty_on_signal(dir)?;
    let written = source.write(&RealDisk, &unfinished, &ownership, progress);
    let _uninterrupted = registered.finish();
    let exported =
        written.and_then(|exported| publish(&unfinished, &plan.out_dir).map(|()| exported));
    if exported.is_err() {
        // Ignore a cleanup failure, so that the original error is reported.
        let _ = RealDisk.remove_dir(dir);
    }
    drop(lock);
    Ok((exported?, is_version_lowered))
}

/// Restores a snapshot as an etcd data directory for a new cluster that runs `release`. The WAL is always placed in the
/// data directory.
///
/// # Errors
/// [`ExportError`]. Then nothing is left behind except an empty directory.
pub fn restore_for(
    release: Release,
    plan: &Restore,
    progress: &Progress,
) -> Result<(), ExportError> {
    RealDisk.create_dir(&plan.data_dir).map_err(io_error("mkdir", &plan.data_dir))?;
    let lock = restore::lock_directory(&plan.data_dir)?;
    let work_dir = plan.data_dir.join(Restore::UNFINISHED);
    RealDisk.remove_dir(&work_dir).map_err(io_error("remove", &work_dir))?;
    let registered = restore::empty_on_signal(&work_dir)?;
    let export_plan =
        Export { data_dir: work_dir.join("etched"), wal_dir: None, out_dir: work_dir.join("etcd") };
    let inner = Restore { data_dir: export_plan.data_dir.clone(), wal_dir: None, ..plan.clone() };
    let exported = restore::restore(&inner, &mut |done, total| progress.set(done, total))
        .map_err(ExportError::from)
        .and_then(|()| export_for(release, &export_plan, progress));
    let _uninterrupted = registered.finish();
    let exported =
        exported.and_then(|_| publish(&Paths::below(&export_plan.out_dir, None), &plan.data_dir));
    // Ignore a failure: an earlier error takes precedence, and after a success the leftover is harmless.
    let _ = RealDisk.remove_dir(&work_dir);
    drop(lock);
    exported
}

/// Rejects nested source and target directories, because leftovers are deleted from the target.
fn check_no_overlap(plan: &Export) -> Result<(), ExportError> {
    let resolve = |dir: &Path| paths::resolved(dir).map_err(io_error("open", dir));
    let out = resolve(&plan.out_dir)?;
    for dir in [Some(&plan.data_dir), plan.wal_dir.as_ref()].into_iter().flatten() {
        let read = resolve(dir)?;
        if read.starts_with(&out) || out.starts_with(&read) {
            let dir = dir.clone();
            return Err(ExportError::Overlap { dir, out_dir: plan.out_dir.clone() });
        }
    }
    Ok(())
}

/// Fails if a marker file shows that etched itself would not serve this data. etcd would ignore these marker files.
fn check_no_marker(paths: &Paths) -> Result<(), ExportError> {
    for (marker, fault) in [
        (paths.member.join(paths::OUTVOTED), "has other data than a quorum"),
        (paths.member.join(paths::DAMAGE), "has damage that is not repaired"),
        (paths.wal.join(paths::LOST_ENTRIES), "lacks entries that it has acknowledged"),
    ] {
        if marker.try_exists().map_err(io_error("stat", &marker))? && !is_store_damage(&marker) {
            return Err(ExportError::Database(format!(
                "{} records that this member {fault}. Remove the member from its cluster, and add an etcd member with \
                 an empty data directory. If this is the last copy of the data, make a new directory from it with \
                 etchedutl recover, and migrate that one",
                marker.display()
            )));
        }
    }
    Ok(())
}

/// Returns whether the marker file records only a failed read of the database. Such a fault may be transient. A
/// permanent fault makes the export fail anyway, because the export reads every record.
fn is_store_damage(marker: &Path) -> bool {
    const PREFIX: &[u8] = br#"{"kind":"store","#;
    let mut start = [0; PREFIX.len()];
    let read = std::fs::File::open(marker)
        .and_then(|mut file| io::Read::read_exact(&mut file, &mut start));
    read.is_ok() && start == PREFIX
}

/// Creates a directory and any missing parents, and applies `ownership` only to the newly created ones.
fn create_owned(dir: &Path, ownership: &Ownership) -> Result<(), ExportError> {
    let resolved = paths::resolved(dir).map_err(io_error("open", dir))?;
    let first_new = resolved.ancestors().take_while(|dir| dir.symlink_metadata().is_err()).last();
    RealDisk.create_dir(dir).map_err(io_error("mkdir", dir))?;
    first_new.map_or(Ok(()), |new| ownership.apply(new).map_err(io_error("chown", new)))
}

/// Fails unless the directory is empty, apart from an unfinished export and a new volume's `lost+found`.
fn check_empty(dir: &Path) -> Result<(), ExportError> {
    let names = match RealDisk.list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        names => names.map_err(io_error("open", dir))?,
    };
    if names.iter().all(|name| name == Restore::UNFINISHED || name == "lost+found") {
        return Ok(());
    }
    Err(ExportError::NotEmpty { dir: dir.to_owned() })
}

/// Renames the finished directory into place and fsyncs the rename.
fn publish(unfinished: &Paths, out_dir: &Path) -> Result<(), ExportError> {
    let from = &unfinished.member;
    let to = Paths::below(out_dir, None).member;
    RealDisk.sync_dir(from).map_err(io_error("sync", from))?;
    RealDisk.rename(from, &to).map_err(io_error("rename", from))?;
    RealDisk.sync_dir(out_dir).map_err(|error| {
        let _ = RealDisk.remove_dir(&to);
        io_error("sync", out_dir)(error)
    })
}

/// The source: a locked data directory of etched.
pub(crate) struct SourceDirectory {
    /// Keeps the store locked.
    storage: Arc<Storage>,
    view: Arc<View>,
    state: OpenedState,
    mark: SnapshotMark,
    log: Contents,
    /// The members and versions in the store.
    cluster: Cluster,
    release: Release,
}

impl SourceDirectory {
    pub(crate) fn open(plan: &Export, release: Release) -> Result<Self, ExportError> {
        let paths = Paths::below(&plan.data_dir, plan.wal_dir.clone());
        let (storage, state) = Storage::open_read_only(&paths.store, Options::default())?;
        check_no_marker(&paths)?;
        if !etched_wal::exists(&RealDisk, &paths.wal)? {
            return Err(ExportError::NoLog { dir: paths.wal });
        }
        let store = state.applied.index;
        two_logs::check(&RealDisk, &paths, store)?;
        let marks = etched_wal::valid_snapshots(&RealDisk, &paths.wal)?;
        let newest = marks.iter().map(|mark| mark.index).max().unwrap_or_default();
        if newest > store {
            return Err(ExportError::Behind { store, mark: newest });
        }
        // If the log has no snapshot mark, the default mark reads it from index 0.
        let mark = marks.into_iter().max_by_key(|mark| mark.index).unwrap_or_default();
        let log = etched_wal::read(&RealDisk, &paths.wal, &mark, store)?;
        if store == 0 && log.entries.is_empty() {
            return Err(ExportError::Nothing { dir: plan.data_dir.clone() });
        }
        let term_at_store = match store - mark.index {
            0 => Some(mark.term),
            offset => log.entries.get(offset as usize - 1).map(|entry| entry.term),
        };
        if term_at_store != Some(state.applied.term) {
            return Err(ExportError::Term { index: store, term: state.applied.term });
        }
        let view = storage.view();
        let cluster = Cluster::restore(|table| Ok::<_, snapshot::Error>(view.rows(table)?))
            .map_err(|error| ExportError::Database(error.to_string()))?;
        Ok(Self { storage: Arc::new(storage), view, state, mark, log, cluster, release })
    }

    /// Lowers the versions in the WAL entries. Returns whether the exported member gets a lower cluster version than
    /// its peers.
    pub(crate) fn lower_versions(&mut self) -> Result<bool, ExportError> {
        let mut is_lower = self.release.is_below(&self.cluster.version);
        for entry in &mut self.log.entries {
            if let Some(data) = self.release.lower_entry(entry) {
                entry.data = data;
                is_lower = true;
            } else if V2Request::from_entry(entry).is_some_and(|old| old.is_client_write()) {
                // Replace the v2 write with a no-op: this member has no v2 data, and etcd 3.6 would panic on the write.
                entry.data = no_op_request();
            }
        }
        if is_lower && !self.unapplied_entries().is_empty() {
            self.drop_refused_requests()
                .map_err(|error| ExportError::Database(error.to_string()))?;
        }
        let mut cluster = self.cluster.clone();
        let conf_changes =
            cluster.apply_conf_changes(self.unapplied_entries(), takeover::LEARNERS_UNKNOWN);
        Ok(is_lower && (conf_changes.is_err() || cluster.members.len() > 1))
    }

    /// Finds the unapplied requests that etched would reject, and replaces them with no-ops, because an older etcd
    /// would apply some of them. Rejection depends only on the raft log, so all members replace the same entries.
    fn drop_refused_requests(&mut self) -> Result<(), StartError> {
        let loaded = LoadedStore::read(OFFLINE_LEASE_OPTIONS, &self.storage, None)?;
        let (mut applier, _) = loaded.into_offline_applier();
        let unapplied =
            self.log.entries.iter_mut().filter(|entry| entry.index > self.state.applied.index);
        for entry in unapplied.filter(|entry| entry.kind == EntryKind::Normal) {
            let is_refused = with_decoded(entry, |decoded| {
                let Some(DecodedEntry { request: Some(request), caller, .. }) = decoded else {
                    return Ok(false);
                };
                let before = applier.revision();
                let applied = applier.replay(entry.index, &caller, request)?;
                Ok(applied.response.is_err() && applier.revision() == before)
            });
            match is_refused {
                Ok(true) => entry.data = no_op_request(),
                Ok(false) => {}
                // An entry that is fatal to etched must not block the rollback to etcd.
                Err(_) => break,
            }
        }
        Ok(())
    }

    /// Writes and fsyncs the etcd data directory, then validates it with the checks used for a conversion from etcd.
    pub(crate) fn write(
        &self,
        disk: &impl Disk,
        to: &Paths,
        ownership: &Ownership,
        progress: &Progress,
    ) -> Result<Exported, ExportError> {
        let snap = to.snap();
        for dir in [&*to.member, snap] {
            disk.create_new_dir(dir).map_err(io_error("mkdir", dir))?;
        }
        self.write_database(disk, &to.store, progress)?;
        snap_file::write(disk, to, &self.view, self.release).map_err(io_error("write", snap))?;
        disk.sync_dir(snap).map_err(io_error("sync", snap))?;
        self.write_log(disk, &to.wal)?;
        let file = RealDisk.open(&to.store, OpenMode::Read).map_err(io_error("open", &to.store))?;
        let Examined { found, .. } = Database::open(DiskSource(file))
            .map_err(error::TakeOverError::from)
            .and_then(|database| {
                takeover::examine(&RealDisk, to, &database, takeover::LEARNERS_UNKNOWN)
            })
            .map_err(|reason| ExportError::Unfit(Box::new(reason)))?;
        for dir in [&to.wal, &to.member] {
            ownership.apply(dir).map_err(io_error("chown", dir))?;
        }
        Ok(Exported {
            member_id: found.member_id,
            cluster_id: found.cluster_id,
            index: found.index,
            term: found.term,
            waiting: found.waiting,
            database_bytes: found.database_bytes,
        })
    }

    fn write_database(
        &self,
        disk: &impl Disk,
        path: &Path,
        progress: &Progress,
    ) -> Result<(), ExportError> {
        let file = disk.open(path, OpenMode::CreateNew).map_err(io_error("create", path))?;
        let mut written = Ok(());
        let result = &mut written;
        let file = &file;
        let built = snapshot::database_for(self.release, &self.view, &|| true, |size| {
            progress.set(0, size);
            let mut offset = 0;
            move |part: Vec<u8>| {
                let write_result = file.write_at(offset, &part);
                offset += part.len() as u64;
                progress.set(offset, size);
                write_result.map_err(|error| {
                    let kind = error.kind();
                    *result = Err(error);
                    kind.into()
                })
            }
        });
        // Report the I/O error first, because it includes the path.
        written.map_err(io_error("write", path))?;
        built.map_err(|error| ExportError::Database(error.to_string()))?;
        file.sync_data().map_err(io_error("sync", path))
    }

    /// Writes a log that begins at the store's index, with all later entries.
    fn write_log(&self, disk: &impl Disk, dir: &Path) -> Result<(), ExportError> {
        let Self { state, log, .. } = self;
        let index = state.applied.index;
        let term = state.applied.term;
        let options = etched_wal::Options::default();
        let mut wal = Wal::create(disk.clone(), dir, &log.metadata, &options)?;
        // If the store has no checkpoint, the log contains all entries and needs no snapshot mark.
        if index > 0 {
            wal.save_snapshot(&SnapshotMark { index, term, conf_state: state.conf_state.clone() })?;
        }
        for batch in batches(self.unapplied_entries()) {
            wal.save(None, batch, true)?;
        }
        // Write the hard state after the entries, because its commit index may cover them. Everything in the database
        // is committed, even if the old WAL has not recorded that yet.
        let HardState { term: newest, vote, commit } = log.hard_state;
        let hard_state = HardState { term: newest.max(term), vote, commit: commit.max(index) };
        wal.save(Some(&hard_state), &[], true)?;
        Ok(wal.close()?)
    }

    /// The entries after the store's index.
    fn unapplied_entries(&self) -> &[Entry] {
        let applied_count = self.state.applied.index - self.mark.index;
        self.log.entries.get(applied_count as usize..).unwrap_or_default()
    }
}

/// Returns an alarm query, which serves as a no-op. An empty entry is unsuitable, because etcd would interpret it as
/// the start of a new term.
fn no_op_request() -> Bytes {
    encode_message(0, RequestKind::Alarm, &AlarmRequest::default())
}

/// Splits the entries into batches of about [`BATCH_BYTES`]. A batch can be larger if it contains a large entry.
fn batches(mut entries: &[Entry]) -> impl Iterator<Item = &[Entry]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = entries.iter().take_while(|entry| {
            let fits = bytes < BATCH_BYTES;
            bytes += entry.data.len();
            fits
        });
        let (batch, rest) = entries.split_at(fitting.count());
        entries = rest;
        (!batch.is_empty()).then_some(batch)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_bounded_and_cover_all_entries() {
        let entry = |index, bytes: usize| Entry {
            index,
            term: 1,
            data: vec![0; bytes].into(),
            ..Entry::default()
        };
        let entries = [
            entry(1, 10),
            entry(2, BATCH_BYTES),
            entry(3, 3 * BATCH_BYTES),
            entry(4, 1),
            entry(5, 2),
        ];
        let indexes = |batch: &[Entry]| batch.iter().map(|entry| entry.index).collect::<Vec<_>>();
        let actual: Vec<_> = batches(&entries).map(indexes).collect();
        assert_eq!(actual, [vec![1, 2], vec![3], vec![4, 5]]);
        assert_eq!(batches(&[]).count(), 0);
    }
}

//! Creates a data directory for etched or for etcd from restored data, or a snapshot file from such a directory.
//!
//! ```text
//! etched: contents ──`etched_datadir` restore──> <data-dir>/member
//! etcd:   <data-dir>/member.restore/
//!           contents ──restore──> etched/member ──convert to bbolt database─> etched/member ─┐
//!         <data-dir>/member <─────────────────── one rename, after fsync ────────────────────┘
//! ```
//! The `member` directory is created atomically. Until then, the presence of `member.restore` prevents etched from
//! starting. A signal empties `member.restore`, and the next restore removes it.

use std::fs::File;
use std::io::{BufWriter, Error as IoError, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use etched_datadir::buckets::contents::RestoreSource;
use etched_datadir::error::RestoreError;
use etched_datadir::etcd_release::Release;
use etched_datadir::import::ImportError;
use etched_datadir::paths::Paths;
use etched_datadir::restore::{Restore, RestoreDisk, empty_on_signal, io, lock_directory};
use etched_datadir::{snap_file, snapshot};
use etched_storage::{Options, Storage};
use etched_system::ScratchDir;
use etched_wal::disk::{Disk as _, RealDisk};

/// Called with the number of bytes read so far, and the total.
type Progress<'p> = dyn FnMut(u64, u64) + 'p;

/// The server that will use a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetServer {
    Etched,
    /// A release of etcd. The WAL is always placed inside the data directory.
    Etcd(Release),
}

/// Restores `contents` into the data directory, which must already exist.
///
/// # Errors
/// [`RestoreError`]. The directory is left unchanged on failure.
pub(crate) fn make_directory(
    plan: &Restore,
    contents: &dyn RestoreSource,
    server: TargetServer,
    progress: &mut Progress<'_>,
) -> Result<(), RestoreError> {
    // The lock is held until the end, so an unfinished directory belongs to this restore or to one that was killed.
    let lock = lock_directory(&plan.data_dir)?;
    let result = match server {
        TargetServer::Etched => disk().restore(plan, contents, progress),
        TargetServer::Etcd(release) => make_for_etcd(release, plan, contents, progress),
    };
    drop(lock);
    result
}

pub(crate) fn disk() -> RestoreDisk<'static, RealDisk> {
    let log = etched_wal::Options::default();
    RestoreDisk { disk: RealDisk, open_store: &Storage::open, log }
}

fn make_for_etcd(
    release: Release,
    plan: &Restore,
    contents: &dyn RestoreSource,
    progress: &mut Progress<'_>,
) -> Result<(), RestoreError> {
    let plan = &Restore { wal_dir: None, ..plan.clone() };
    let unfinished = plan.unfinished();
    disk().begin(plan, &unfinished)?;
    let directory = &unfinished.member;
    let inner = Restore { data_dir: directory.join("etched"), ..plan.clone() };
    let restored_paths = Paths::below(&inner.data_dir, None);
    let registered = empty_on_signal(directory)?;
    let converted = disk()
        .restore(&inner, contents, progress)
        .and_then(|()| convert_to_bbolt(&restored_paths, release));
    let _uninterrupted = registered.finish();
    let published = converted.and_then(|()| publish(&restored_paths.member, &plan.data_dir));
    // Ignore cleanup errors: an earlier error takes precedence, and after a success a leftover is harmless.
    let _ = RealDisk.remove_dir(directory);
    published
}

/// Renames the completed directory to its final name.
fn publish(from: &Path, data_dir: &Path) -> Result<(), RestoreError> {
    let member = Paths::below(data_dir, None).member;
    RealDisk.rename(from, &member).map_err(io("rename", from))?;
    RealDisk.sync_dir(data_dir).map_err(|error| {
        let _ = RealDisk.remove_dir(&member);
        io("sync", data_dir)(error)
    })
}

/// Replaces the etched database file with an equivalent bbolt database for etcd.
fn convert_to_bbolt(paths: &Paths, release: Release) -> Result<(), RestoreError> {
    let store = &paths.store;
    let path = store.with_extension("etcd");
    let opened = Storage::open_read_only(store, Options::default());
    let (storage, _) = opened.map_err(ImportError::from)?;
    let created = File::options().write(true).create_new(true).mode(0o600).open(&path);
    let file = created.map_err(io("create", &path))?;
    let written = snapshot::database_for(release, &storage.view(), &|| true, |_| {
        let mut out = &file;
        move |part: Vec<u8>| out.write_all(&part)
    });
    written.map_err(to_io_error).and_then(|()| file.sync_all()).map_err(io("write", &path))?;
    snap_file::write(&RealDisk, paths, &storage.view(), release)
        .map_err(io("write", &paths.member))?;
    drop(storage);
    RealDisk.rename(&path, store).map_err(io("rename", &path))?;
    let directory = store.parent().expect("the database path has a parent directory");
    RealDisk.sync_dir(directory).map_err(io("sync", directory))
}

/// Returns a restore plan for a scratch directory that no server will run on.
pub(crate) fn scratch_plan(directory: &Path) -> Restore {
    let name = "default".to_owned();
    Restore {
        snapshot: "".into(),
        skip_hash_check: false,
        data_dir: directory.join("data"),
        wal_dir: None,
        members: [(name.clone(), vec!["http://localhost:2380".to_owned()])].into(),
        name,
        token: String::new(),
        bump_revision: None,
    }
}

/// A new file in the format of `etcdctl snapshot save`. Its data is first put into a temporary data directory beside
/// it, which is removed when this value is dropped, and after a signal.
pub(crate) struct SnapshotFile<'p> {
    path: &'p Path,
    parent: &'p Path,
    /// Describes the temporary data directory, which the caller creates.
    pub(crate) plan: Restore,
    _scratch: ScratchDir,
}

impl<'p> SnapshotFile<'p> {
    /// # Errors
    /// The file exists, or its directory is not writable.
    pub(crate) fn prepare(path: &'p Path) -> Result<Self, RestoreError> {
        let parent = path.parent().filter(|parent| *parent != Path::new(""));
        let parent = parent.unwrap_or(Path::new("."));
        // This comes first, because a killed run may have left both the file and its temporary directory.
        let scratch = ScratchDir::new_in(parent).map_err(io("create", path))?;
        if path.symlink_metadata().is_ok() {
            return Err(io("create", path)(ErrorKind::AlreadyExists.into()));
        }
        Ok(Self { path, parent, plan: scratch_plan(scratch.path()), _scratch: scratch })
    }

    /// Creates the file atomically from the data directory. The file is readable only by its owner.
    pub(crate) fn write(&self) -> Result<(), RestoreError> {
        let data_dir = &self.plan.data_dir;
        let store = Paths::below(data_dir, None).store;
        let opened = Storage::open_read_only(&store, Options::default());
        let (storage, _) = opened.map_err(ImportError::from)?;
        let write = || {
            let mut out = BufWriter::new(tempfile::NamedTempFile::new_in(data_dir)?);
            snapshot::write(&storage.view(), |part| out.write_all(&part.bytes))
                .map_err(to_io_error)?;
            let file = out.into_inner()?;
            file.as_file().sync_all()?;
            file.persist_noclobber(self.path)?;
            RealDisk.sync_dir(self.parent)
        };
        write().map_err(io("write", self.path))
    }
}

fn to_io_error(error: snapshot::Error) -> IoError {
    match error {
        snapshot::Error::Bolt(etched_bolt::Error::Io(error)) => error,
        error => IoError::other(error.to_string()),
    }
}

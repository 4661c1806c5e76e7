//! Converts an etched data directory back to etcd's format in place. An init container can run this conversion before
//! each start of etcd.
//!
//! ```text
//! member ──export──> member.restore
//! member ──> member.leaving;  member.restore ──> member;  member.leaving ──> member.etched
//! ```
//! Three renames are needed, because not all file systems can swap two directories atomically. `member.leaving` appears
//! only after the export is complete, so after an interruption the next run can finish the renames. A directory that
//! contains symlinks or mount points needs an [`Exchange`] instead.
//!
//! An export can take minutes. If other data is moved into place during it, the conversion fails and leaves that data
//! unchanged.

use std::path::{Path, PathBuf};

use etched_system::{Removal, Unfinished};
use etched_wal::disk::{Disk as _, PinnedDisk};

use crate::etcd_release::Release;
use crate::exchange::Exchange;
use crate::export::{Export, ExportError, SourceDirectory, io_error};
use crate::offline::Offline;
use crate::owners::Ownership;
use crate::paths::{BACKUP_DIR, LEAVING_DIR, Paths};
use crate::progress::Progress;
use crate::restore::{Restore, lock_directory};

/// The outcome of an in-place conversion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InPlaceOutcome {
    /// The directory was converted. etched's files are kept in these directories.
    Converted(Vec<PathBuf>),
    /// Nothing was done, because the directory contains no etched data.
    NotNeeded,
    /// Nothing was done, because the target release rejects the cluster version of the other members.
    NeedsAllStopped,
}

/// Converts `data_dir` for `release`. `all_stopped` permits lowering the cluster version.
///
/// # Errors
/// [`ExportError`]. etcd must not be started until a later run succeeds.
pub fn convert(
    release: Release,
    data_dir: &Path,
    all_stopped: bool,
    progress: &Progress,
) -> Result<InPlaceOutcome, ExportError> {
    if !exists(data_dir)? {
        return Ok(InPlaceOutcome::NotNeeded);
    }
    let _lock = lock_directory(data_dir)?;
    let outer = PinnedDisk::default();
    outer.0.pin(data_dir);
    let paths = Paths::below(data_dir, None);
    let exchange = Exchange::new(data_dir);
    let finish_exchange = |disk: &PinnedDisk, source| {
        exchange.finish(disk, source)?;
        Ok(InPlaceOutcome::Converted(exchange.backup_dirs().into()))
    };
    if exchange.is_unfinished() {
        return finish_exchange(&pin_member(data_dir), None);
    }
    let new = data_dir.join(Restore::UNFINISHED);
    let leaving_dir = data_dir.join(LEAVING_DIR);
    let backup_dir = data_dir.join(BACKUP_DIR);
    etched_storage::undo_interrupted_replacement(&paths.store)
        .map_err(io_error("open", &paths.store))?;
    let is_etched = exists(&paths.store)?
        && Offline::is_store(&paths.store).map_err(io_error("open", &paths.store))?;
    // Between the renames, the data exists only under names that no server opens.
    let _uninterrupted;
    if is_etched {
        let disk = pin_member(data_dir);
        let plan = Export { data_dir: data_dir.into(), wal_dir: None, out_dir: data_dir.into() };
        let mut source = SourceDirectory::open(&plan, release)?;
        if source.lower_versions()? && !all_stopped {
            return Ok(InPlaceOutcome::NeedsAllStopped);
        }
        for dir in [&leaving_dir, &new] {
            disk.remove_dir(dir).map_err(io_error("remove", dir))?;
        }
        let ownership = Ownership::new(&paths, None).map_err(io_error("stat", &paths.store))?;
        if exchange.is_needed() {
            _uninterrupted = exchange.prepare(&disk, &source, &ownership, progress)?;
            return finish_exchange(&disk, Some(source));
        }
        let registered = Unfinished::new(&new, Removal::Whole).map_err(io_error("open", &new))?;
        let written = source.write(&disk, &Paths::inside(new.clone(), None), &ownership, progress);
        let written = written.and_then(|_| {
            let sync = |dir| disk.sync_dir(dir).map_err(io_error("sync", dir));
            [&new, data_dir].into_iter().try_for_each(sync)?;
            disk.0.check().map_err(|displaced| io_error("rename", &paths.member)(displaced.into()))
        });
        // Close the files first, because an SMB share cannot rename a directory that contains open files. A pinned
        // directory is open too.
        drop((source, disk));
        _uninterrupted = registered.finish();
        if let Err(error) = written {
            // Ignore a cleanup failure, so that the original error is reported.
            let _ = outer.remove_dir(&new);
            return Err(error);
        }
        rename(&outer, data_dir, &paths.member, &leaving_dir)?;
    } else if !exists(&leaving_dir)? {
        return Ok(InPlaceOutcome::NotNeeded);
    }
    // This fails if etcd was started too early and has created an empty `member` directory.
    if exists(&new)? || !exists(&paths.member)? {
        rename(&outer, data_dir, &new, &paths.member)?;
    }
    outer.remove_dir(&backup_dir).map_err(io_error("remove", &backup_dir))?;
    rename(&outer, data_dir, &leaving_dir, &backup_dir)
        .map(|()| InPlaceOutcome::Converted(vec![backup_dir]))
}

/// Returns a disk that changes nothing once the data directory or the member's data has been replaced.
fn pin_member(data_dir: &Path) -> PinnedDisk {
    let disk = PinnedDisk::default();
    disk.0.pin(data_dir);
    Paths::below(data_dir, None).pin_all(&disk);
    disk
}

fn exists(path: &Path) -> Result<bool, ExportError> {
    path.try_exists().map_err(io_error("stat", path))
}

fn rename(disk: &PinnedDisk, data_dir: &Path, from: &Path, to: &Path) -> Result<(), ExportError> {
    disk.rename(from, to).map_err(io_error("rename", from))?;
    disk.sync_dir(data_dir).map_err(io_error("sync", data_dir))
}

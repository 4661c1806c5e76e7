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

use std::path::{Path, PathBuf};

use etched_wal::disk::{Disk as _, RealDisk};

use crate::exchange::Exchange;
use crate::export::{Export, ExportError, SourceDirectory, io_error};
use crate::offline::Offline;
use crate::owners::Ownership;
use crate::paths::Paths;
use crate::progress::Progress;
use crate::release::Release;
use crate::restore::{Restore, lock_directory};

const LEAVING: &str = "member.leaving";
/// The subdirectory of the data directory that etched's files are moved to.
const KEPT: &str = "member.etched";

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
    let exists = |path: &Path| path.try_exists().map_err(io_error("stat", path));
    let rename = |from: &Path, to: &Path| {
        RealDisk.rename(from, to).map_err(io_error("rename", from))?;
        RealDisk.sync_dir(data_dir).map_err(io_error("sync", data_dir))
    };
    if !exists(data_dir)? {
        return Ok(InPlaceOutcome::NotNeeded);
    }
    let _lock = lock_directory(data_dir)?;
    let exchange = Exchange::new(data_dir);
    let finish_exchange = |source| {
        exchange.finish(source).map(|()| InPlaceOutcome::Converted(exchange.backup_dirs().into()))
    };
    if exchange.is_unfinished() {
        return finish_exchange(None);
    }
    let own = Paths::below(data_dir, None);
    let new = data_dir.join(Restore::UNFINISHED);
    let leaving = data_dir.join(LEAVING);
    let kept = data_dir.join(KEPT);
    etched_storage::undo_interrupted_replacement(&own.store)
        .map_err(io_error("open", &own.store))?;
    let is_etched = exists(&own.store)?
        && Offline::is_store(&own.store).map_err(io_error("open", &own.store))?;
    if is_etched {
        let plan = Export { data_dir: data_dir.into(), wal_dir: None, out_dir: data_dir.into() };
        let mut source = SourceDirectory::open(&plan, release)?;
        if source.lower_versions()? && !all_stopped {
            return Ok(InPlaceOutcome::NeedsAllStopped);
        }
        for dir in [&leaving, &new] {
            RealDisk.remove_dir(dir).map_err(io_error("remove", dir))?;
        }
        let ownership = Ownership::new(&own, None).map_err(io_error("stat", &own.store))?;
        if exchange.is_needed() {
            exchange.prepare(&source, &ownership, progress)?;
            return finish_exchange(Some(source));
        }
        if let Err(error) = source.write(&Paths::inside(new.clone(), None), &ownership, progress) {
            // Ignore a cleanup failure, so that the original error is reported.
            let _ = RealDisk.remove_dir(&new);
            return Err(error);
        }
        for dir in [&new, data_dir] {
            RealDisk.sync_dir(dir).map_err(io_error("sync", dir))?;
        }
        // Close the files first, because an SMB share cannot rename a directory that contains open files.
        drop(source);
        rename(&own.member, &leaving)?;
    } else if !exists(&leaving)? {
        return Ok(InPlaceOutcome::NotNeeded);
    }
    // This fails if etcd was started too early and has created an empty `member` directory.
    if exists(&new)? || !exists(&own.member)? {
        rename(&new, &own.member)?;
    }
    RealDisk.remove_dir(&kept).map_err(io_error("remove", &kept))?;
    rename(&leaving, &kept).map(|()| InPlaceOutcome::Converted(vec![kept]))
}

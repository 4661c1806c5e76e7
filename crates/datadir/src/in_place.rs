//! Gives a data directory back to etcd under its own name. An init container can run this before each start of etcd.
//!
//! ```text
//! member ──export──> member.restore
//! member ──> member.leaving;  member.restore ──> member;  member.leaving ──> member.etched
//! ```
//! Not all file systems can exchange two directories at once. `member.leaving` appears only when the export is complete,
//! so the next run finishes these renames. A directory with links or mount points needs an [`Exchange`] instead.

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
/// The directory in the data directory that keeps the files of etched.
const KEPT: &str = "member.etched";

/// What has happened to the directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InPlaceOutcome {
    /// These directories keep the files of etched.
    Converted(Vec<PathBuf>),
    /// Nothing, because it has no data of etched.
    NotNeeded,
    /// Nothing, because the other members have a cluster version that the release refuses.
    NeedsAllStopped,
}

/// Converts `data_dir` for `release`. `all_stopped` allows a lower cluster version.
///
/// # Errors
/// [`ExportError`]. Then etcd must not start before another run has succeeded.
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
            // The first error is the one to report.
            let _ = RealDisk.remove_dir(&new);
            return Err(error);
        }
        for dir in [&new, data_dir] {
            RealDisk.sync_dir(dir).map_err(io_error("sync", dir))?;
        }
        // An SMB share does not rename a directory with open files.
        drop(source);
        rename(&own.member, &leaving)?;
    } else if !exists(&leaving)? {
        return Ok(InPlaceOutcome::NotNeeded);
    }
    // This fails if an etcd was started too early, and has made an empty member.
    if exists(&new)? || !exists(&own.member)? {
        rename(&new, &own.member)?;
    }
    RealDisk.remove_dir(&kept).map_err(io_error("remove", &kept))?;
    rename(&leaving, &kept).map(|()| InPlaceOutcome::Converted(vec![kept]))
}

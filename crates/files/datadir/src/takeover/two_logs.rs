//! Refuses to start when both the data directory and `--wal-dir` contain a WAL.
//!
//! A restore creates a new WAL in the data directory. If an operator restores without `--wal-dir` and then starts the
//! server with the usual `--wal-dir`, the old WAL would be applied to the restored database. Both WALs begin with the
//! same members, so the server cannot tell which WAL belongs to the database.

use std::path::Path;

use etched_wal::SnapshotMark;
use etched_wal::disk::Disk;

use crate::paths::{Paths, resolved};
use crate::takeover::error::TwoLogs;

/// Fails if the data directory contains a WAL in addition to the one in `paths`. A WAL that ends before the store's
/// applied index `store` is allowed, since it is just an old copy.
///
/// # Errors
/// [`TwoLogs`].
pub fn check<D: Disk>(disk: &D, paths: &Paths, store: u64) -> Result<(), TwoLogs> {
    let default_dir = paths.default_wal();
    let configured_dir = &paths.wal;
    // If a log cannot be listed, opening it later reports the error.
    let has_log = |dir: &Path| etched_wal::exists(disk, dir).unwrap_or(false);
    if is_same(&default_dir, configured_dir) || !has_log(&default_dir) || !has_log(configured_dir) {
        return Ok(());
    }
    if last_index(disk, &default_dir).is_ok_and(|end| end < store) {
        tracing::warn!(
            dir = %default_dir.display(),
            "the data directory contains an old write-ahead log; it is not read and can be removed"
        );
        return Ok(());
    }
    Err(TwoLogs { default_dir, configured_dir: configured_dir.clone() })
}

/// Logs the remedy if only the data directory contains a WAL, although `--wal-dir` is set. The start then fails, because
/// the database lacks its WAL.
pub fn warn_if_misplaced<D: Disk>(disk: &D, paths: &Paths) {
    let default_dir = paths.default_wal();
    let has_log = |dir: &Path| etched_wal::exists(disk, dir).unwrap_or(false);
    if !is_same(&default_dir, &paths.wal) && has_log(&default_dir) && !has_log(&paths.wal) {
        tracing::warn!(
            dir = %default_dir.display(),
            "the write-ahead log is in the data directory instead of --wal-dir; move its files there, omit the flag, or \
             restore again with --wal-dir"
        );
    }
}

/// Whether both paths refer to the same directory after resolving symlinks.
fn is_same(path: &Path, other: &Path) -> bool {
    path == other
        || resolved(path).is_ok_and(|path| resolved(other).is_ok_and(|other| path == other))
}

/// Index of the last entry.
fn last_index<D: Disk>(disk: &D, dir: &Path) -> Result<u64, etched_wal::Error> {
    let marks = etched_wal::valid_snapshots(disk, dir)?;
    let newest: SnapshotMark = marks.into_iter().max_by_key(|mark| mark.index).unwrap_or_default();
    // The data of the entries is not needed.
    let log = etched_wal::read(disk, dir, &newest, u64::MAX)?;
    Ok(log.entries.last().map_or(newest.index, |entry| entry.index))
}

//! The files that a conversion or a repair has kept, and that the server never reads.
//!
//! A kept database still holds values that were deleted later. An operator removes such values with a compaction and a
//! manual defragmentation, which therefore deletes the kept database too.
//!
//! Invariant: data that conflicted with the cluster's, or whose WAL was lost, is never deleted. It may be the only copy
//! of some writes. A repair records which file was merely corrupt, and any file without such a record stays.

use std::io;
use std::path::{Path, PathBuf};

use etched_bolt::Database;
use etched_bolt::etcd::{KEY, Revision};
use etched_wal::disk::{Disk, DiskFile as _, OpenMode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::paths::{
    DAMAGE, KEPT_PREFIX, OUTVOTED, Paths, QUARANTINE_SUFFIX, REPAIRS, SNAP_DIR,
    UNFINISHED_COPY_PREFIX, WAL_DIR,
};
use crate::takeover::examine::DiskSource;

/// Maximum size of a JSON file in `member`. A larger file was not written by etched.
const JSON_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of files that are listed. The rest are omitted.
const LISTED_MAX: usize = 1000;

/// A corrupt database that a repair has set aside.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CorruptDatabase {
    /// The number in the file's name.
    pub number: u64,
    /// The last revision of the database that replaced it. The corrupt file may be unreadable.
    pub revision: i64,
}

impl CorruptDatabase {
    pub fn path(self, paths: &Paths) -> PathBuf {
        let mut path = paths.store.clone().into_os_string();
        path.push(format!("{QUARANTINE_SUFFIX}{}", self.number));
        path.into()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeptFile {
    /// `snap/NAME` or `wal/NAME`, wherever the WAL directory is. It needs no quoting.
    pub name: String,
    pub bytes: u64,
}

/// Lists the kept files. A directory or file that cannot be read is left out.
pub fn list(disk: &impl Disk, paths: &Paths) -> Vec<KeptFile> {
    let mut files = Vec::new();
    for (label, directory) in [(SNAP_DIR, paths.snap()), (WAL_DIR, &paths.wal)] {
        let names = disk.list(directory).unwrap_or_default();
        let describe = |name: &String| {
            let file = disk.open(&directory.join(name), OpenMode::Read).ok()?;
            Some(KeptFile { name: format!("{label}/{name}"), bytes: file.size().ok()? })
        };
        let kept = names.iter().filter(|name| is_kept(name));
        files.extend(kept.filter_map(describe).take(LISTED_MAX - files.len()));
    }
    files
}

fn is_kept(name: &str) -> bool {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    is_plain
        && (name.contains(QUARANTINE_SUFFIX)
            || [KEPT_PREFIX, UNFINISHED_COPY_PREFIX].iter().any(|start| name.starts_with(start))
            || [".snap", ".broken"].iter().any(|end| name.ends_with(end)))
}

/// Returns the recorded corrupt databases, including those that have been deleted since.
pub fn corrupt_databases(disk: &impl Disk, paths: &Paths) -> Vec<CorruptDatabase> {
    #[derive(Deserialize)]
    struct Repair {
        corrupt_database: Option<CorruptDatabase>,
    }
    let repairs: Vec<Repair> = read_json(disk, &paths.member.join(REPAIRS)).unwrap_or_default();
    repairs.into_iter().filter_map(|repair| repair.corrupt_database).collect()
}

/// Reads a small JSON file. Returns `None` if it is missing or unreadable.
pub fn read_json<T: DeserializeOwned>(disk: &impl Disk, path: &Path) -> Option<T> {
    let file = disk.open(path, OpenMode::Read).ok()?;
    let mut bytes = vec![0; file.size().ok().filter(|size| *size <= JSON_BYTES_MAX)? as usize];
    let length = file.read_at(0, &mut bytes).ok()?;
    serde_json::from_slice(&bytes[..length]).ok()
}

/// Deletes the kept databases that have no revision above `compact_revision`, unless the store is marked as unfit.
/// Returns their open files, so that the caller can free the space in steps.
///
/// # Errors
/// Any I/O error.
pub fn remove_compacted<D: Disk>(
    disk: &D,
    paths: &Paths,
    compact_revision: i64,
) -> io::Result<Vec<D::File>> {
    let is_marked = |name: &&str| disk.open(&paths.member.join(name), OpenMode::Read).is_ok();
    let mut removed = Vec::new();
    if compact_revision <= 0 || [DAMAGE, OUTVOTED].iter().any(is_marked) {
        return Ok(removed);
    }
    let corrupt = corrupt_databases(disk, paths);
    for name in disk.list(paths.snap())? {
        let path = paths.snap().join(&name);
        let is_compacted = if is_name_of_conversion(&name) {
            // A file that cannot be read stays, because its revisions are unknown.
            ends_by(disk, &path, compact_revision).unwrap_or(false)
        } else {
            let is_this = |database: &&CorruptDatabase| database.path(paths) == path;
            corrupt.iter().rfind(is_this).is_some_and(|found| found.revision <= compact_revision)
        };
        if is_compacted || name.starts_with(UNFINISHED_COPY_PREFIX) {
            let file = disk.open(&path, OpenMode::Write).ok();
            disk.remove(&path)?;
            disk.sync_dir(paths.snap())?;
            tracing::info!(path = %path.display(), "deleted a kept database, because its history is compacted");
            removed.extend(file);
        }
    }
    Ok(removed)
}

/// Whether a conversion chose this name. An operator's own copy, such as `db.etcd-3.7.backup`, has another one.
fn is_name_of_conversion(name: &str) -> bool {
    let is_version = |rest: &str| rest.chars().all(|c| c.is_ascii_digit() || ".-".contains(c));
    name.strip_prefix(KEPT_PREFIX).is_some_and(is_version)
}

/// Whether the database of etcd at `path` has no record above `revision`.
fn ends_by(disk: &impl Disk, path: &Path, revision: i64) -> Result<bool, etched_bolt::Error> {
    let database = Database::open(DiskSource(disk.open(path, OpenMode::Read)?))?;
    let Some(records) = database.root().bucket(KEY.as_bytes())? else { return Ok(true) };
    let mut entries = records.entries()?;
    while let Some(entry) = entries.next()? {
        if Revision::parse(entry.key).is_none_or(|found| found.main > revision) {
            return Ok(false);
        }
    }
    Ok(true)
}

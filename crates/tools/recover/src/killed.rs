//! Tells the tools that read only a database file whether that file lacks writes.
//!
//! A member that is killed leaves its latest writes only in the WAL. A member that stops cleanly is never reported,
//! even if its WAL ends with entries that were not committed.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use etched_datadir::offline::Offline;
use etched_datadir::paths::Paths;
use etched_system::shell_quote;

use crate::directory::Directory;

/// The names of the segment that a running etcd keeps in reserve. etcd removes that file when it stops.
const ETCD_SPARE_SEGMENTS: [&str; 2] = ["0.tmp", "1.tmp"];

/// A database file whose latest writes may be only in the WAL.
#[derive(Debug, thiserror::Error)]
#[error(
    "{} belongs to a member that was killed or is still running, so its latest writes may be only in the WAL. Start \
     the member, and stop it cleanly. Or copy its data with the WAL applied: etchedutl recover {} --apply --data-dir \
     NEW_DIR",
    file.display(),
    data_dir.as_ref().map_or_else(|| "DATA_DIR".to_owned(), shell_quote)
)]
pub struct IncompleteDatabase {
    file: PathBuf,
    data_dir: Option<PathBuf>,
}

/// Checks a database of etched or etcd. Files that cannot be read are left to the caller to report.
///
/// # Errors
/// The member did not stop cleanly, and no WAL shows that the file has all entries.
pub fn check_complete(file: &Path) -> Result<(), IncompleteDatabase> {
    let data_dir = data_dir_of(file);
    let has_all_entries = |dir: &Path| {
        Directory::read(dir)
            .is_ok_and(|found| found.last.index == found.store.0 && !found.is_log_truncated)
    };
    if !was_killed(file, data_dir.as_deref()) || data_dir.as_deref().is_some_and(has_all_entries) {
        return Ok(());
    }
    Err(IncompleteDatabase { file: file.to_owned(), data_dir })
}

/// Returns the data directory whose database is `file`. `member` and `snap` may be symlinks, and so may `file`.
fn data_dir_of(file: &Path) -> Option<PathBuf> {
    [std::path::absolute(file), file.canonicalize()].into_iter().flatten().find_map(|file| {
        let dir = file.ancestors().nth(3)?;
        (Paths::below(dir, None).store == file).then(|| dir.to_owned())
    })
}

fn was_killed(file: &Path, data_dir: Option<&Path>) -> bool {
    // Reading a pipe would block, or consume its data.
    if !file.is_file() {
        return false;
    }
    if Offline::is_store(file).unwrap_or(false) {
        let mut head = [0; 16];
        let read = File::open(file).and_then(|mut file| file.read_exact(&mut head));
        return read.is_ok() && etched_storage::is_unclosed(&head);
    }
    let wal = data_dir.map(|dir| Paths::below(dir, None).wal);
    wal.is_some_and(|wal| ETCD_SPARE_SEGMENTS.iter().any(|name| wal.join(name).exists()))
}

//! Ends a member whose log lacks entries that it has acknowledged, and keeps it from starting again.
//!
//! Such a member could vote for a candidate that lacks acknowledged writes. Only the other members notice the
//! loss, and only until they restart. So a file in the folder of the log records it for later starts.

use std::io;
use std::path::Path;

use etched_apply::fatal::Fatal;
use etched_datadir::error::StartError;
use etched_wal::disk::{Disk, DiskFile as _, OpenMode};

/// The name of this file.
pub(crate) const MARKER: &str = "lost-entries";

/// Records the loss in the log's folder `dir`, and returns the error with which the member ends.
pub(super) fn record(disk: &impl Disk, dir: &Path, member: u64, commit: u64, last: u64) -> Fatal {
    let found = format!(
        "another member knows that this member has acknowledged commit index {commit}, but its raft log ends at {last}"
    );
    let write = || -> io::Result<()> {
        let file = disk.open(&dir.join(MARKER), OpenMode::Create)?;
        file.write_at(0, format!("{found}\n").as_bytes())?;
        file.sync_data()?;
        disk.sync_dir(dir)
    };
    if let Err(error) = write() {
        tracing::error!(error = %error, "cannot record the loss of entries; do not start this member again");
    }
    Fatal::LostEntries(format!("{found}. {}", advice(member)))
}

/// Whether the log in `dir` has lost entries.
pub(crate) fn is_recorded(disk: &impl Disk, dir: &Path) -> bool {
    disk.open(&dir.join(MARKER), OpenMode::Read).is_ok()
}

/// Refuses to start a member whose log in `dir` has lost entries. `is_forced` is for `--force-new-cluster`: the member
/// is then alone, and has promised nothing to anybody.
///
/// # Errors
/// [`StartError::Bootstrap`] with the remedy.
pub(crate) fn check(
    disk: &impl Disk,
    dir: &Path,
    member: u64,
    is_forced: bool,
) -> Result<(), StartError> {
    let path = dir.join(MARKER);
    if !is_recorded(disk, dir) {
        return Ok(());
    }
    if is_forced {
        let action = format!("remove {}", path.display());
        let removed = disk.remove(&path).and_then(|()| disk.sync_dir(dir));
        return removed.map_err(|source| StartError::Io { action, source });
    }
    Err(StartError::Bootstrap(format!(
        "the raft log lacks entries that this member has acknowledged, as {} records. {}",
        path.display(),
        advice(member)
    )))
}

fn advice(member: u64) -> String {
    format!(
        "The data directory is an older copy, or its disk has lost synced writes. The member must not vote again. Put \
         the right directory back, or replace the member: etcdctl member remove {member:x}, delete its data directory, \
         etcdctl member add, and start it with --initial-cluster-state existing"
    )
}

//! Finds a database or WAL segment that was deleted or moved while the member has it open.
//!
//! The member keeps running, because its open file may be the only copy of the data, which a snapshot can still save.

use std::path::{Path, PathBuf};

use etched_storage::locate_store;
use etched_wal::NeededSegments;

/// The files without which the member cannot start again.
#[derive(Clone)]
pub(crate) struct NeededFiles {
    pub(crate) database: PathBuf,
    pub(crate) segments: NeededSegments,
}

impl NeededFiles {
    /// Returns a missing file. This blocks while the file system hangs.
    pub(crate) fn find_missing(&self) -> Option<PathBuf> {
        let is_absent = |path: &Path| matches!(path.try_exists(), Ok(false));
        // A defragmentation renames the database briefly. It may begin or end during one lookup, so look twice.
        let lacks_database = (0..2).all(|_| is_absent(&locate_store(&self.database)));
        lacks_database.then(|| self.database.clone()).or_else(|| self.segments.find_missing())
    }
}

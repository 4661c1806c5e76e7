//! The files that a member has open and needs for its next start. `store::upkeep::directories` checks them.

use std::path::PathBuf;

use etched_wal::NeededSegments;

/// The files without which the member cannot start again.
#[derive(Clone)]
pub(crate) struct NeededFiles {
    pub(crate) database: PathBuf,
    pub(crate) segments: NeededSegments,
}

//! Restores a snapshot and later changes into a temporary folder, to compare them with a server.

use std::fs::File;
use std::path::Path;

use etched_datadir::restore::Restore;
use etched_mvcc::KvHash;
use etched_proto::mvccpb::Event;

use super::plan::{CopyError, Stop};
use super::target::Target;

/// A store that no server will use.
pub struct ScratchStore {
    target: Target,
}

impl ScratchStore {
    /// Begins in an empty folder, which the caller removes.
    ///
    /// # Errors
    /// [`CopyError`].
    pub fn new(folder: &Path) -> Result<Self, CopyError> {
        let plan = Restore {
            snapshot: "".into(),
            skip_hash_check: false,
            data_dir: folder.to_owned(),
            wal_dir: None,
            name: "default".to_owned(),
            members: Default::default(),
            token: String::new(),
            bump_revision: None,
        };
        Ok(Self { target: Target::open(&plan)? })
    }

    /// An empty file for the snapshot.
    ///
    /// # Errors
    /// [`CopyError`].
    pub fn snapshot_file(&mut self) -> Result<File, CopyError> {
        self.target.begin()
    }

    /// Imports the snapshot, and returns its last revision.
    ///
    /// # Errors
    /// [`CopyError`].
    pub fn fill(&mut self, snapshot: File, cluster_id: u64) -> Result<i64, CopyError> {
        self.target.fill(snapshot, cluster_id)?;
        Ok(self.target.revision().unwrap_or_default())
    }

    /// Adds the changes that follow.
    ///
    /// # Errors
    /// [`CopyError`], also if there is a gap before these changes.
    pub fn add(&mut self, events: Vec<Event>) -> Result<(), CopyError> {
        self.target.take(events).map_err(|stop| match stop {
            Stop::Failed(error) => error,
            Stop::Lost(reason) | Stop::LoggedOut(reason) | Stop::Restart(reason) => {
                CopyError::Snapshot(reason)
            }
        })
    }

    /// The HashKV of a server with these keys that has compacted everything before `floor`.
    ///
    /// # Errors
    /// [`CopyError`].
    pub fn hash(&self, floor: i64, revision: i64) -> Result<KvHash, CopyError> {
        self.target.hash(floor, revision)
    }
}

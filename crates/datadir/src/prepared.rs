//! Lets a start skip reading a store that the same process has just filled
//! (`docs/decisions/0047-a-new-store-is-not-read-back.md`).

use std::path::Path;

use etched_mvcc::IndexLoader;
use etched_storage::{BlockChecksums, Options};

use crate::load::{OpenStore, OpenedFile};

/// The key index and the checksums of a new store, from when it was made.
#[derive(Debug)]
pub struct PreparedIndex {
    /// The index of all records.
    pub indexing: IndexLoader,
    pub sums: BlockChecksums,
    /// The index of the log at which the store stands.
    pub applied: u64,
}

impl PreparedIndex {
    /// Opens the store with its checksums. None if that fails, or if it is another store: a server that waited for it may
    /// have changed it. Then the caller must open and read it as usual.
    pub fn open(
        self,
        path: &Path,
        options: &Options,
        open: &OpenStore<'_>,
    ) -> Option<(OpenedFile, IndexLoader)> {
        let Self { indexing, sums, applied } = self;
        let opened = open(path, Options { checksums: Some(sums), ..options.clone() }).ok()?;
        let holds = (opened.1.applied.index, opened.1.counts.records);
        (holds == (applied, indexing.records())).then_some((opened, indexing))
    }
}

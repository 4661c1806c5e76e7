//! Lets startup skip reading a database that the same process has just imported
//! (`docs/decisions/0047-a-new-store-is-not-read-back.md`).

use std::path::Path;

use etched_mvcc::IndexLoader;
use etched_storage::{BlockChecksums, Options};

use crate::load::{OpenStore, OpenedFile};

/// The key index and block checksums collected while a new store was filled.
#[derive(Debug)]
pub struct PreparedIndex {
    /// The index of all records.
    pub indexing: IndexLoader,
    pub sums: BlockChecksums,
    /// The store's applied index.
    pub applied: u64,
}

impl PreparedIndex {
    /// Opens the database with the collected checksums. Returns `None` on failure, or if the database has changed since
    /// the import, for example because another server was waiting for the file's lock. The caller must then open and
    /// load the database normally.
    pub fn open(
        self,
        path: &Path,
        options: &Options,
        open: &OpenStore<'_>,
    ) -> Option<(OpenedFile, IndexLoader)> {
        let Self { indexing, sums, applied } = self;
        let opened = open(path, Options { checksums: Some(sums), ..options.clone() }).ok()?;
        let actual = (opened.1.applied.index, opened.1.counts.records);
        (actual == (applied, indexing.records())).then_some((opened, indexing))
    }
}

//! Writes the saved key index, between the commits of the flusher.
//!
//! ```text
//! begin ──> add, add, ... ──> finish ──> remove_stale, ... ──> checkpoint
//!           the old index is still valid  removes the old index's rows
//! ```
//! Each step is a commit at the same applied index. After a crash, the file has the old index or the new one. A
//! defragmentation does not copy the index.

use std::ops::Range;
use std::sync::{Arc, MutexGuard, PoisonError};

use etched_mvcc::{Revision, SavedIndex};
use redb::WriteTransaction;

use super::{COMMIT_BYTES, Storage, Writer, space};
use crate::error::{Error, Result};
use crate::file::put_state;
use crate::index_state::{IndexExtent, IndexState};
use crate::index_view::{IndexTable, IndexView};
use crate::saved_index::RowKind;
use crate::types::{Durability, Margin};

/// Stale rows of each kind that one commit removes.
const STALE_ROWS: usize = 16;

/// The state of the saved index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexStatus {
    /// How much has changed since the index was saved, in bytes of records. `None` if there is no saved index.
    pub changed_bytes: Option<u64>,
    /// Total size of the rows in the index table, including stale rows.
    pub bytes: u64,
}

/// Exclusive write access to the saved index. Defragmentation is blocked until this is dropped.
#[derive(Debug)]
pub struct IndexWriter<'s> {
    storage: &'s Storage,
    _copy_lock: MutexGuard<'s, ()>,
}

impl Storage {
    /// Returns the saved index for use at startup. Returns `None` if there is none, or if page corruption could go
    /// undetected.
    ///
    /// # Errors
    /// Same as [`Self::check_index`].
    pub fn saved_index(&self) -> Result<Option<impl SavedIndex + use<>>> {
        // Hold the writer lock so that the view and the table belong to the same commit.
        let writer = self.writer();
        let view = self.view();
        let saved = view.state().index.saved.clone().filter(|saved| !saved.blocks.is_empty());
        let Some(index) = saved.filter(|_| writer.file.pages.has_initial_checksums()) else {
            return Ok(None);
        };
        Ok(Some(IndexView { table: IndexTable::open(&writer.file)?, view, index }))
    }

    /// Verifies all index rows, including stale ones. If a row is corrupt, this handle becomes unusable. A new handle
    /// can then [`defragment`](Self::defragment) the file, which drops the index.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Io`].
    pub fn check_index(&self) -> Result<()> {
        let Writer { file, state, .. } = &*self.writer();
        if state.index.rows.iter().all(Range::is_empty) {
            return Ok(());
        }
        let table = IndexTable::open(file)?;
        [RowKind::Block, RowKind::Removals].into_iter().try_for_each(|kind| {
            let mut numbers = state.index.rows[kind as usize].clone();
            numbers.try_for_each(|number| table.row(&file.guard, kind, number).map(drop))
        })
    }

    /// The state of the saved index after the last commit.
    pub fn index_status(&self) -> IndexStatus {
        let view = self.view();
        let IndexState { saved, changed, bytes, .. } = &view.state().index;
        let changed_bytes = saved.as_ref().map(|saved| changed.saturating_sub(saved.changed));
        IndexStatus { changed_bytes, bytes: *bytes }
    }

    /// Returns the index writer, after waiting for any defragmentation or other index writer to finish.
    pub fn index_writer(&self) -> IndexWriter<'_> {
        let copy_lock = self.copying.lock().unwrap_or_else(PoisonError::into_inner);
        IndexWriter { storage: self, _copy_lock: copy_lock }
    }
}

impl IndexWriter<'_> {
    /// Begins a new index. The caller must include all changes up to the returned revision.
    pub fn begin(&mut self) -> Revision {
        let mut writer = self.storage.writer();
        let through = writer.last.unwrap_or_default();
        let IndexState { rows: [blocks, removals], changed, saving, .. } = &mut writer.state.index;
        let blocks = blocks.end..blocks.end;
        *saving =
            Some(IndexExtent { through, blocks, first_removals: removals.end, changed: *changed });
        through
    }

    /// Adds the next blocks of the new index.
    ///
    /// # Errors
    /// As [`Storage::commit`].
    pub fn add(&mut self, blocks: &[Vec<u8>]) -> Result<()> {
        let bytes = blocks.iter().map(|block| 2 * block.len() as u64).sum();
        let writer = &mut self.storage.writer();
        let IndexState { rows, saving, .. } = &writer.state.index;
        assert_eq!(
            saving.as_ref().map(|saving| saving.blocks.end),
            Some(rows[RowKind::Block as usize].end),
            "the blocks of the index being saved are the last ones in the table"
        );
        self.commit(writer, bytes, Durability::Buffered, |write_txn, index| {
            blocks.iter().try_for_each(|block| index.append(write_txn, RowKind::Block, block))?;
            let saving = index.saving.as_mut().expect("begin was called first");
            saving.blocks.end += blocks.len() as u64;
            Ok(())
        })
    }

    /// Makes the new index the saved one.
    ///
    /// # Errors
    /// As [`Storage::commit`].
    pub fn finish(&mut self) -> Result<()> {
        self.commit(&mut self.storage.writer(), 0, Durability::Buffered, |_, index| {
            index.saved = Some(index.saving.take().expect("begin was called first"));
            Ok(())
        })
    }

    /// Discards both the saved index and the index being written.
    ///
    /// # Errors
    /// As [`Storage::commit`].
    pub fn discard(&mut self) -> Result<()> {
        self.commit(&mut self.storage.writer(), 0, Durability::Buffered, |_, index| {
            index.saved = None;
            index.saving = None;
            Ok(())
        })
    }

    /// Removes some rows that no index needs. Returns false if there were none.
    ///
    /// # Errors
    /// As [`Storage::commit`].
    pub fn remove_stale(&mut self) -> Result<bool> {
        let writer = &mut self.storage.writer();
        let has_stale = writer.state.index.has_stale_rows();
        if has_stale {
            self.commit(writer, 0, Durability::Buffered, |write_txn, index| {
                index.remove_stale(write_txn, STALE_ROWS)
            })?;
        }
        Ok(has_stale)
    }

    /// Makes the changes durable. `sync_log` has the same contract as in
    /// [`Defragmentation::finish`](super::Defragmentation::finish). If `sync_log` returns false, nothing is written.
    ///
    /// # Errors
    /// As [`Storage::commit`].
    pub fn checkpoint(&mut self, sync_log: impl FnOnce() -> bool) -> Result<()> {
        let writer = &mut self.storage.writer();
        if writer.buffered_bytes > 0 && sync_log() {
            self.commit(writer, 0, Durability::Checkpoint, |_, _| Ok(()))
        } else {
            Ok(())
        }
    }

    /// Commits a change that adds at most `bytes`.
    fn commit(
        &self,
        writer: &mut Writer,
        bytes: u64,
        durability: Durability,
        change: impl FnOnce(&WriteTransaction, &mut IndexState) -> std::result::Result<(), redb::Error>,
    ) -> Result<()> {
        let file = Arc::clone(&writer.file);
        file.guard.check()?;
        let margin = if bytes == 0 { Margin::None } else { Margin::Data };
        if !space::fits(self.storage, writer, COMMIT_BYTES + bytes, margin, durability)? {
            return Err(Error::NoSpace { file: file.guard.file(), usable: true });
        }
        let mut state = writer.state.clone();
        file.guard.run(|| {
            file.write(durability, |write_txn| {
                change(write_txn, &mut state.index)?;
                put_state(write_txn, &state)
            })
        })?;
        assert_eq!(state.counts, writer.state.counts, "an index changes no other table");
        writer.committed(state, bytes, durability);
        self.storage.publish(writer).map(drop)
    }
}

impl Drop for IndexWriter<'_> {
    fn drop(&mut self) {
        self.storage.writer().state.index.saving = None;
    }
}

//! Converts a file of an [old format](crate::old_formats) when it is first opened for writing.
//!
//! ```text
//! check the space ──> copy a batch, read it back, compare ──> other tables ──> saved index ──> rename
//!                        ^── a killed conversion resumes at the copy's last checkpoint
//! ```
//! Invariants:
//! - The old file is only read, so the release that wrote it can open it until the rename.
//! - A checkpoint of the copy holds only records that were compared with the old file. The comparison therefore resumes
//!   with the copy, and a large file is converted even if no start may take more than a few minutes.
//! - A copy is resumed only if it names the old file's header, which has redb's checksum of the whole contents.

use std::path::Path;
use std::sync::Arc;

use etched_mvcc::Revision;

use super::copy::{RecordBatch, all_rows};
use super::{Storage, space};
use crate::blocks::SpanWriter;
use crate::codec::{FileState, SOURCE_KEY};
use crate::error::{Error, Result};
use crate::file::{OpenFile, change_rows, put_internal, put_state};
use crate::guard::ErrorGuard;
use crate::index_state::IndexState;
use crate::index_view::IndexTable;
use crate::medium::Medium;
use crate::read_only::ReadOnlyMedium;
use crate::replace::locate_store;
use crate::saved_index::{INDEX, RowKind};
use crate::types::{ConversionNeeds, Durability, FORMAT_VERSION, Options};
use crate::view::View;

/// Each checkpoint writes a few bits per page of the file, so checkpoints are at least 1/n of the copy's size apart.
const CHECKPOINT_DIVISOR: u64 = 256;
/// The progress is logged whenever another 1/n of the records is converted.
const PROGRESS_STEPS: u64 = 20;
/// A server that writes the file can overwrite a checkpoint while it is being read.
const UNLOCKED_ATTEMPTS: usize = 5;

impl Storage {
    /// Returns what the conversion of the file at `path` needs, or `None` if it has the current format. A server may be
    /// using the file. The figures are then those of its last checkpoint.
    ///
    /// # Errors
    /// As [`open_read_only`](Self::open_read_only).
    pub fn conversion_needs(path: &Path) -> Result<Option<ConversionNeeds>> {
        let medium = Arc::new(ReadOnlyMedium::unlocked(&locate_store(path)));
        let open =
            || Self::open_on(medium.clone(), Options { create: false, ..Options::default() });
        let intact = (1..UNLOCKED_ATTEMPTS).find_map(|_| open().ok());
        let (storage, opened) = intact.map_or_else(open, Ok)?;
        if opened.format == FORMAT_VERSION {
            return Ok(None);
        }
        let view = storage.view();
        let space = space::for_copy(&*medium, &storage.options, &view, 0)?;
        Ok(Some(ConversionNeeds {
            format: opened.format,
            data_bytes: view.state().live_bytes(),
            needed_bytes: space.needed,
            available_bytes: space.available,
        }))
    }
}

/// Replaces `old`, the main file of `medium`, by a file of the current format, and closes both.
pub(super) fn convert(
    medium: &dyn Medium,
    options: &Options,
    old: &Arc<OpenFile>,
    state: FileState,
) -> Result<()> {
    let source = old.view(state)?;
    let resumed = OpenFile::resume_copy(medium, options, old.header_checksum);
    if resumed.is_none() {
        let discarded = medium.discard_copy();
        discarded.map_err(|error| old.guard.io("remove an unfinished copy of it", error))?;
    }
    let copied = resumed.as_ref().map_or(0, |(_, state)| state.all_row_bytes());
    let space::CopySpace { needed, available } = space::for_copy(medium, options, &source, copied)?;
    if available < needed {
        return Err(Error::NoSpaceToConvert { file: old.guard.file(), needed, available });
    }
    tracing::warn!(
        path = old.guard.file(),
        "old-format" = old.format,
        "new-format" = FORMAT_VERSION,
        "resumed-at-record" = resumed.as_ref().map(|(_, state)| state.counts.records),
        "upgrading the database to a newer format, which an older etched refuses; to go back, run \
         etchedutl migrate --to etcd --in-place before you start the older etched"
    );
    let started = resumed.map_or_else(|| create_copy(medium, options, old.header_checksum), Ok);
    let filled = started.and_then(|(file, state)| {
        Conversion { old, source: &source, options, file: &file, state }.run().map(|()| file)
    });
    let copy = filled.map_err(|error| {
        // If this fails, the next start resumes the copy or removes it.
        let _ = medium.discard_copy();
        match error {
            // Damage in the copy must not cause a repair of the intact old file.
            Error::Damaged { what, .. } if old.guard.damage.get().is_none() => {
                old.guard.nonfatal_io("write a converted copy", std::io::Error::other(what))
            }
            other => other,
        }
    })?;
    if old.was_unclosed {
        // The WAL may have entries that neither file has.
        copy.stop_writes();
    }
    medium.install_copy().map_err(|error| old.guard.io("put the copy in its place", error))?;
    old.stop_writes();
    Ok(())
}

fn create_copy(
    medium: &dyn Medium,
    options: &Options,
    source: u128,
) -> Result<(Arc<OpenFile>, FileState)> {
    let file = OpenFile::create(medium, &Arc::new(ErrorGuard::new(&medium.name())), options)?;
    file.guard.run(|| {
        file.write(Durability::Buffered, |write_txn| {
            put_internal(write_txn, SOURCE_KEY, Some(&source.to_le_bytes()))
        })
    })?;
    Ok((file, FileState::default()))
}

struct Conversion<'c> {
    old: &'c OpenFile,
    source: &'c View,
    options: &'c Options,
    file: &'c Arc<OpenFile>,
    state: FileState,
}

impl Conversion<'_> {
    fn run(mut self) -> Result<()> {
        self.copy_records()?;
        let rows = all_rows(self.source)?;
        self.write(Durability::Buffered, |write_txn, state| change_rows(write_txn, state, &rows))?;
        let copy = self.file.view(self.state.clone())?;
        if all_rows(&copy)? != rows || copy.counts() != self.source.counts() {
            return Err(self.file.guard.damaged("it does not hold the same rows as the file"));
        }
        drop(copy);
        let has_index = self.copy_index()?;
        let FileState { applied, conf_state, index, .. } = self.source.state().clone();
        let index = if has_index { index } else { IndexState::default() };
        self.state = FileState { applied, conf_state, index, ..self.state };
        self.write(Durability::Checkpoint, |write_txn, _| {
            if !has_index {
                write_txn.delete_table(INDEX)?;
            }
            put_internal(write_txn, SOURCE_KEY, None)
        })
    }

    fn copy_records(&mut self) -> Result<()> {
        let last = self.file.view(self.state.clone())?.last()?;
        let mut from = last.map_or(Revision::default(), RecordBatch::revision_after);
        let mut synced_bytes = self.state.record_bytes;
        loop {
            let batch = RecordBatch::read(self.source, from, self.options.fill.commit_bytes)?;
            let Some(end) = batch.end() else {
                return self.source.check_records(self.state.counts.records);
            };
            let before = self.state.counts.records;
            self.write(Durability::Buffered, |write_txn, state| {
                SpanWriter::open(write_txn, state)?.append(batch.records())
            })?;
            if RecordBatch::read(&self.file.view(self.state.clone())?, from, usize::MAX)? != batch {
                return Err(self
                    .file
                    .guard
                    .damaged("it does not hold the same records as the file"));
            }
            from = end;
            self.log_progress(before);
            let interval =
                (self.options.fill.sync_bytes as u64).max(synced_bytes / CHECKPOINT_DIVISOR);
            if self.state.record_bytes - synced_bytes >= interval {
                self.write(Durability::Checkpoint, |_, _| Ok(()))?;
                synced_bytes = self.state.record_bytes;
            }
        }
    }

    fn log_progress(&self, before: u64) {
        let done = self.state.counts.records;
        let total = self.source.counts().records.max(1);
        if done * PROGRESS_STEPS / total > before * PROGRESS_STEPS / total {
            let percent = done * 100 / total;
            tracing::info!(percent, records = done, "converting the database");
        }
    }

    /// Copies the saved key index, without which the start of a large database would read every record again. Returns
    /// false if there is none, or if it is damaged.
    fn copy_index(&mut self) -> Result<bool> {
        let index = &self.source.state().index;
        let Some(Ok(table)) = (index.bytes > 0).then(|| IndexTable::open(self.old)) else {
            return Ok(false);
        };
        for kind in [RowKind::Block, RowKind::Removals] {
            for number in index.rows[kind as usize].clone() {
                let Ok(row) = table.row(&self.old.guard, kind, number) else { return Ok(false) };
                self.write(Durability::Buffered, |write_txn, _| {
                    kind.insert(write_txn, number, &row).map(drop)
                })?;
            }
        }
        Ok(true)
    }

    fn write(
        &mut self,
        durability: Durability,
        change: impl FnOnce(
            &redb::WriteTransaction,
            &mut FileState,
        ) -> std::result::Result<(), redb::Error>,
    ) -> Result<()> {
        self.file.guard.run(|| {
            self.file.write(durability, |write_txn| {
                change(write_txn, &mut self.state)?;
                put_state(write_txn, &self.state)
            })
        })
    }
}

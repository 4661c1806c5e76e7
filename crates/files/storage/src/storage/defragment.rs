//! Returns free pages to the disk: copies the live rows into a new file and replaces the old one, while commits and
//! reads continue.
//!
//! ```text
//! begin ──> step, step, ... ──────────────> finish
//!           copy the next records from      commits are blocked: last step, WAL sync,
//!           the newest view, and replay     sync ──> rename + directory sync ──> publish
//!           changes to data already copied
//! ```
//! Invariant: after a step, the copy contains all records below `from` and all other rows of the view that the step
//! read. The copy is therefore complete once `from` is above the last record.
//!
//! If a crash occurs before the copy is renamed, the next open uses the old file and removes the copy. If it occurs
//! after the rename, the file holds the state of the last step, as after a checkpoint.

use std::{
    sync::{Arc, MutexGuard, PoisonError},
    thread,
};

use etched_failpoints::{Failpoint, hit};
use etched_mvcc::Revision;

use super::copy::{RecordBatch, all_rows};
use super::space::{self, CopySpace};
use super::{Storage, Writer};
use crate::{
    blocks::SpanWriter,
    codec::FileState,
    error::{Error, Result},
    file::{OpenFile, change_rows, put_state},
    guard::ErrorGuard,
    pages::{SyncInterval, with_sync_interval},
    retired::RetiredFile,
    types::{Durability, RowChange},
    view::View,
};

/// The number and the size of the batches that [`Defragmentation::step_quickly`] copies.
const QUICK_SLICES: usize = 16;
const SLICE_BYTES: usize = 1 << 20;
/// With paced writeback, the copy is checkpointed after this many bytes of records. The longer redb's buffer stays
/// full, the more pages it evicts out of order, until almost every page is a separate I/O operation.
const CHECKPOINT_BYTES: u64 = 12 << 20;
/// Each checkpoint writes a few bits per page of the file, so checkpoints are also at least 1/n of the copy's size
/// apart.
const CHECKPOINT_DIVISOR: u64 = 256;

/// The removals and changed rows of all commits since the last step of the copy.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    pub(crate) removed: Vec<Revision>,
    pub(crate) rows: Vec<RowChange>,
}

/// A defragmentation in progress. Dropping it early leaves the database file unchanged.
///
/// It holds neither the writer lock nor a view between steps, so the database can reuse pages that commits free.
#[derive(Debug)]
pub struct Defragmentation<'s> {
    storage: &'s Storage,
    file: Arc<OpenFile>,
    state: FileState,
    /// All records below this revision are copied.
    from: Revision,
    /// Whether the rows of the other tables are copied.
    rows_copied: bool,
    /// Stored bytes of the records that were copied since the last checkpoint.
    buffered_bytes: u64,
    /// Whether the copy has replaced the main file, in which case it must not be removed.
    installed: bool,
    _copy_lock: MutexGuard<'s, ()>,
}

/// Maximum number of syncs of the copy before commits are blocked.
const SYNCS_MAX: usize = 4;
/// Byte budget of a catch-up step, which copies the commits made during an fsync of the copy.
const SETTLE_BYTES: usize = 1 << 20;
/// Maximum number of catch-up steps between two syncs. Under heavier load, the final step takes longer.
const SETTLE_STEPS_MAX: usize = 256;

impl Storage {
    /// Copies all live rows into a new file without pausing, and replaces the database file with that copy. As for a
    /// checkpoint, the WAL must already contain a synced HardState; see [`Storage::commit`].
    ///
    /// # Errors
    /// As [`Defragmentation::step`] and [`Defragmentation::finish`].
    pub fn defragment(&self) -> Result<()> {
        let mut copy = self.begin_defragment()?;
        while copy.step_quickly()? {}
        copy.finish(|| true).map(drop)
    }

    /// Starts a defragmentation, first waiting for any that is in progress.
    ///
    /// # Errors
    /// [`Error::NoSpace`] with `usable` set, [`Error::Io`], [`Error::Stopped`].
    pub fn begin_defragment(&self) -> Result<Defragmentation<'_>> {
        let copy_lock = self.copying.lock().unwrap_or_else(PoisonError::into_inner);
        self.check_space_for_copy()?;
        // The copy has a separate guard, so that an error in the copy does not make the main file unusable.
        let guard = Arc::new(ErrorGuard::new(&self.medium.name()));
        let file = OpenFile::create(self.medium.as_ref(), &guard, &self.options);
        if file.as_ref().is_err_and(|error| !matches!(error, Error::InUse { .. })) {
            // If this fails, the next defragmentation or open removes the copy.
            let _ = self.medium.discard_copy();
        }
        let copy = Defragmentation {
            storage: self,
            file: file.map_err(mark_usable)?,
            state: FileState::default(),
            from: Revision::default(),
            rows_copied: false,
            buffered_bytes: 0,
            installed: false,
            _copy_lock: copy_lock,
        };
        let other = self.writer().journal.replace(Journal::default());
        assert!(other.is_none(), "only one defragmentation runs at a time");
        Ok(copy)
    }

    /// Checks that the disk currently has space for a copy. If space is short, this first returns the database's free
    /// pages to the file system.
    ///
    /// # Errors
    /// As [`Self::begin_defragment`].
    pub fn check_space_for_copy(&self) -> Result<()> {
        self.check()?;
        let CopySpace { needed, available } = self.needed_and_available(0)?;
        space::SpaceManager { storage: self, writer: &mut self.writer() }
            .release_for_copy(needed, needed.saturating_sub(available))?;
        self.check_space(0)
    }

    /// Returns the free disk space that a copy needs, in bytes.
    ///
    /// # Errors
    /// [`Error::Io`] if the operating system returns an error.
    pub fn bytes_for_copy(&self) -> Result<u64> {
        self.needed_and_available(0).map(|space| space.needed)
    }

    /// Checks that there is disk space to finish a copy that already holds `copied` bytes of rows.
    fn check_space(&self, copied: u64) -> Result<()> {
        let CopySpace { needed, available } = self.needed_and_available(copied)?;
        if available < needed {
            return Err(Error::NoSpace { file: self.view().guard().file(), usable: true });
        }
        Ok(())
    }

    fn needed_and_available(&self, copied: u64) -> Result<CopySpace> {
        space::for_copy(&*self.medium, &self.options, &self.view(), copied)
    }
}

/// Marks an out-of-space error in the copy as recoverable, since the main file is unaffected.
fn mark_usable(error: Error) -> Error {
    match error {
        Error::NoSpace { file, .. } => Error::NoSpace { file, usable: true },
        other => other,
    }
}

impl Defragmentation<'_> {
    /// Copies about `budget` bytes of records. Returns false if no more than half of the budget remained to be copied.
    /// The caller can then call [`finish`](Self::finish).
    ///
    /// # Errors
    /// [`Error::NoSpace`] with `usable` set if the copy does not fit, or any other error from writing the copy. The
    /// main file remains usable in these cases. If reading the main file fails, returns the errors of [`View::get`].
    pub fn step(&mut self, budget: usize) -> Result<bool> {
        let (view, journal) = self.begin_step()?;
        let slice = RecordBatch::read(&view, self.from, budget)?;
        self.copy(&view, &journal, &slice, Durability::Buffered)?;
        Ok(slice.bytes.len() > budget / 2)
    }

    /// Returns the latest view and the changes committed since the previous step.
    fn begin_step(&self) -> Result<(Arc<View>, Journal)> {
        self.storage.check_space(self.state.all_row_bytes())?;
        let mut writer = self.storage.writer();
        // Both are taken under the lock, so that they belong to the same commit.
        Ok((self.storage.view(), writer.take_journal()))
    }

    /// Like [`step`](Self::step), for use while clients are waiting for WAL fsyncs. It takes a third longer but halves
    /// their worst-case latency.
    ///
    /// # Errors
    /// Same as [`step`](Self::step).
    pub fn step_during_writes(&mut self, budget: usize) -> Result<bool> {
        with_sync_interval(SyncInterval::Short, || self.step(budget))
    }

    /// Like [`step`](Self::step) with a large budget, for use when a caller is waiting for the defragmentation. A
    /// second thread reads ahead while records are written. It syncs less often, which increases client latency.
    ///
    /// # Errors
    /// Same as [`step`](Self::step).
    pub fn step_quickly(&mut self) -> Result<bool> {
        let (view, mut journal) = self.begin_step()?;
        let mut slice = RecordBatch::read(&view, self.from, SLICE_BYTES)?;
        for left in (0..QUICK_SLICES).rev() {
            let is_full = slice.bytes.len() >= SLICE_BYTES;
            let from = slice.end().filter(|_| is_full && left > 0);
            let view = &*view;
            let journal = std::mem::take(&mut journal);
            let next = thread::scope(|scope| {
                let read = |from| move || RecordBatch::read(view, from, SLICE_BYTES);
                // If the thread cannot be spawned, the step ends early.
                let next = from
                    .and_then(|from| thread::Builder::new().spawn_scoped(scope, read(from)).ok());
                with_sync_interval(SyncInterval::Long, || {
                    self.copy(view, &journal, &slice, Durability::Buffered)
                })?;
                next.map(|next| {
                    next.join().expect("the reader returns errors instead of panicking")
                })
                .transpose()
            })?;
            let Some(next) = next else { return Ok(is_full) };
            slice = next;
        }
        unreachable!("the last batch starts no read-ahead")
    }

    /// Number of records in the copy.
    pub const fn records(&self) -> u64 {
        self.state.counts.records
    }

    /// Copies the remainder and replaces the file with the copy. This blocks commits but not reads. Reads in progress
    /// continue on the old file, which is returned.
    ///
    /// `sync_log` must write and fsync a HardState whose commit index is at least [`Storage::applied`]. That index does
    /// not change during the call. If `sync_log` returns false, the copy is abandoned.
    ///
    /// # Errors
    /// Same as [`step`](Self::step). After an error that follows the rename, the database handle rejects all writes.
    pub fn finish(mut self, sync_log: impl FnOnce() -> bool) -> Result<RetiredFile> {
        self.converge()?;
        let storage = self.storage;
        let mut writer = storage.writer();
        let guard = Arc::clone(&writer.file.guard);
        guard.check()?;
        let view = storage.view();
        let journal = writer.take_journal();
        if !sync_log() {
            let first = "the WAL could not be synced".to_owned();
            return Err(Error::Stopped { file: guard.file(), first });
        }
        let rest = RecordBatch::read(&view, self.from, usize::MAX)?;
        self.copy(&view, &journal, &rest, Durability::Checkpoint)?;
        if self.state.counts != *view.counts() {
            return Err(guard.damaged("a copy does not hold as many rows as the file"));
        }
        assert_eq!(self.state.applied, writer.state.applied, "the copy has the last commit");
        debug_assert_eq!(
            self.state.conf_state, writer.state.conf_state,
            "the copy has the latest membership"
        );
        assert!(
            writer.state.index.saving.is_none(),
            "no index is being saved during a defragmentation"
        );
        // If this fails, the operating system frees the old file all at once instead of gradually.
        let replaced = storage.medium.keep_main_open().unwrap_or_default();
        let readers = writer.file.liveness_handle();
        hit(Failpoint::DefragBeforeRename);
        let old = self.install(&mut writer, &guard)?;
        drop(writer);
        drop(old);
        Ok(RetiredFile::new(replaced, readers))
    }

    /// Repeatedly syncs the copy and catches up with the commits made during the sync, until few remain. Commits are
    /// blocked while the remainder is copied.
    fn converge(&mut self) -> Result<()> {
        for _ in 0..SYNCS_MAX {
            let state = self.state.clone();
            let written = self.file.guard.run(|| {
                self.file.write(Durability::Checkpoint, |write_txn| put_state(write_txn, &state))
            });
            written.map_err(mark_usable)?;
            let mut steps = 0;
            while self.step(SETTLE_BYTES)? && steps < SETTLE_STEPS_MAX {
                steps += 1;
            }
            if steps == 0 {
                break;
            }
        }
        Ok(())
    }

    fn install(&mut self, writer: &mut Writer, guard: &ErrorGuard) -> Result<Arc<View>> {
        let installed = self.storage.medium.install_copy();
        self.installed = installed.is_ok() || !self.storage.medium.is_old_file_in_place();
        let failed = if self.installed { ErrorGuard::io } else { ErrorGuard::nonfatal_io };
        installed.map_err(|error| failed(guard, "put the copy in its place", error))?;
        self.file.on_installed(&self.storage.options);
        // The old file is unlinked, so nothing more needs to be written to it.
        writer.file.stop_writes();
        writer.file = Arc::clone(&self.file);
        writer.state = FileState { activity: writer.state.activity, ..self.state.clone() };
        writer.buffered_bytes = 0;
        writer.journal = None;
        let old = self.storage.publish(writer)?;
        // Their readers keep no page of the new file.
        self.storage.old_views().clear();
        Ok(old)
    }

    /// Brings the copy up to date with `view`, and appends `slice`, which holds the next records of that view.
    fn copy(
        &mut self,
        view: &View,
        journal: &Journal,
        slice: &RecordBatch,
        durability: Durability,
    ) -> Result<()> {
        let rows = if self.rows_copied { journal.rows.clone() } else { all_rows(view)? };
        let from = self.from;
        assert!(
            slice.records().next().is_none_or(|(first, _)| first >= from),
            "a record is copied once"
        );
        // The remaining removals need no action: their records have not been copied yet, and are absent from the view.
        let removed = journal.removed.iter().copied().filter(|removed| *removed < from);
        let removed: Vec<Revision> = removed.collect();
        let mut state = self.state.clone();
        state.applied = view.applied();
        state.conf_state = view.conf_state().cloned();
        let file = &self.file;
        let bytes_max = CHECKPOINT_BYTES.max(state.record_bytes / CHECKPOINT_DIVISOR);
        let is_due = file.has_paced_writeback() && self.buffered_bytes >= bytes_max;
        let durability = if is_due { Durability::Checkpoint } else { durability };
        let written = file.guard.run(|| {
            file.write(durability, |write_txn| {
                SpanWriter::open(write_txn, &mut state)?.remove(&removed)?;
                SpanWriter::open(write_txn, &mut state)?.append(slice.records())?;
                change_rows(write_txn, &mut state, &rows)?;
                put_state(write_txn, &state)
            })
        });
        written.map_err(mark_usable)?;
        let added = state.record_bytes.saturating_sub(self.state.record_bytes);
        self.buffered_bytes = if is_due { 0 } else { self.buffered_bytes + added };
        self.state = state;
        self.rows_copied = true;
        self.from = slice.end().unwrap_or(from);
        Ok(())
    }
}

impl Drop for Defragmentation<'_> {
    fn drop(&mut self) {
        if !self.installed {
            self.storage.writer().journal = None;
            self.file.stop_writes();
            // If this fails, the next defragmentation or open removes the copy.
            let _ = self.storage.medium.discard_copy();
        }
    }
}

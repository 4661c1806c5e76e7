//! The server's handle to the file. There is one writer, and any number of readers.

mod clean;
mod convert;
mod copy;
mod defragment;
mod save_index;
mod space;

use std::{
    ops::ControlFlow,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, atomic::Ordering},
};

use bytes::Bytes;
use etched_failpoints::{Failpoint, hit};
use etched_mvcc::{RawRecord, Record, Records, RecordsError, Revision, VisitPart};
use etched_system::PinnedPaths;

use crate::{
    blocks::{CleaningPlan, SpanWriter},
    codec::FileState,
    encoded::{EncodedCommit, NewRecord},
    error::{Error, Result},
    file::{OpenFile, change_rows, put_state},
    guard::ErrorGuard,
    medium::{DiskSpace, FileMedium, Medium},
    pages::{SyncInterval, with_sync_interval},
    parallel::run_on_two_threads,
    read_only::ReadOnlyMedium,
    replace::locate_store,
    types::{
        Applied, CheckProgress, Commit, Durability, FORMAT_VERSION, Margin, OpenedState, Options,
        Sizes, Table,
    },
    view::View,
};

pub use defragment::Defragmentation;
use defragment::Journal;
pub use save_index::{IndexStatus, IndexWriter};
pub use space::{COMMIT_BYTES, record_bytes};

/// Size of one read in [`Storage::preload`]. A WAL fsync may queue behind such a read, for 2 ms at 125 MB/s.
const PRELOAD_BYTES: usize = 256 << 10;

/// The redb database that stores the applied state. Share it through an `Arc`.
#[derive(Debug)]
pub struct Storage {
    pub(crate) medium: Arc<dyn Medium>,
    pub(crate) options: Options,
    /// Held during defragmentation, so that only one runs at a time.
    pub(crate) copying: Mutex<()>,
    /// The view of the last commit. The lock is held only to clone or to replace it.
    view: RwLock<Arc<View>>,
    old_views: Mutex<clean::OldViews>,
    writer: Mutex<Writer>,
    /// The result of the last successful query for disk space.
    space: Mutex<DiskSpace>,
}

/// The state of the writer. Only the thread that has locked it changes the file.
#[derive(Debug)]
pub(crate) struct Writer {
    pub(crate) file: Arc<OpenFile>,
    pub(crate) state: FileState,
    /// The highest revision that this handle has written or found.
    last: Option<Revision>,
    /// An upper bound on the bytes of buffered commits since the last checkpoint, or 0 if there were none. Dropping the
    /// handle must not make those commits durable.
    pub(crate) buffered_bytes: u64,
    /// The index that the file must reach before it may be marked as cleanly closed; see [`Options::has_log`].
    complete_at: u64,
    /// Changes that a running defragmentation has yet to copy. `None` if none is running.
    pub(crate) journal: Option<Journal>,
    space: space::SpaceState,
    plan: CleaningPlan,
}

impl Storage {
    /// Opens or creates the file at `path`; its directory must exist. This is fast even for a large file, also after a
    /// crash. A file of an old format is first converted, which copies all its data.
    ///
    /// # Errors
    /// [`Error::InUse`], [`Error::Missing`], [`Error::TooNew`], [`Error::Foreign`],
    /// [`Error::Damaged`], [`Error::NoSpace`], [`Error::NoSpaceToConvert`], [`Error::Io`].
    pub fn open(path: &Path, options: Options) -> Result<(Self, OpenedState)> {
        let mut medium = FileMedium::new(path);
        medium.margin.clone_from(&options.margin_file);
        Self::open_on(Arc::new(medium), options)
    }

    /// As [`open`](Self::open), for a server. No file is changed once one of `pins` has been displaced.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_for_server(
        pins: &PinnedPaths,
        path: &Path,
        options: Options,
    ) -> Result<(Self, OpenedState)> {
        let mut medium = FileMedium::new(path);
        medium.margin.clone_from(&options.margin_file);
        medium.pins = pins.clone();
        medium.is_server = true;
        Self::open_on(Arc::new(medium), options)
    }

    /// Moves the database at `other` to this database's path. This handle keeps reading its own file, which no longer
    /// has a name. The caller must not commit to it or defragment it afterwards.
    ///
    /// # Errors
    /// Any I/O error. The path then refers to one of the two databases.
    pub fn replace_file(&self, other: &Path) -> std::io::Result<()> {
        self.medium.install_file(other)
    }

    /// Opens the file at `path` for reading. Changes nothing on the disk, even if the last writer was killed.
    ///
    /// # Errors
    /// As [`open`](Self::open); [`Error::Missing`] if there is no file.
    pub fn open_read_only(path: &Path, options: Options) -> Result<(Self, OpenedState)> {
        let options = Options { create: false, ..options };
        Self::open_on(Arc::new(ReadOnlyMedium::new(&locate_store(path))), options)
    }

    /// As [`open`](Self::open), on any medium.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_on(medium: Arc<dyn Medium>, options: Options) -> Result<(Self, OpenedState)> {
        let guard = Arc::new(ErrorGuard::new(&medium.name()));
        let opened = OpenFile::open(medium.as_ref(), &guard, &options)?;
        let created = opened.is_none();
        let (file, state) = match opened {
            Some((old, state)) if old.format < FORMAT_VERSION && !medium.is_read_only() => {
                let format = old.format;
                convert::convert(medium.as_ref(), &options, &old, state)?;
                drop(old);
                let (storage, opened) = Self::open_on(medium, options)?;
                return Ok((storage, OpenedState { format, ..opened }));
            }
            Some(opened) => opened,
            None if !options.create => return Err(Error::Missing { file: guard.file() }),
            None => {
                let file = OpenFile::create(medium.as_ref(), &guard, &options)?;
                let installed = medium.install_copy();
                installed.map_err(|error| guard.io("put it in its place", error))?;
                file.on_installed(&options);
                (file, FileState::default())
            }
        };
        if !created {
            // Safe now: this process has locked the main file, so no other process is making a copy.
            let discarded = medium.discard_copy();
            discarded.map_err(|error| guard.io("remove an unfinished copy of it", error))?;
        }
        let view = file.view(state.clone())?;
        let opened_state = OpenedState {
            created,
            applied: state.applied,
            conf_state: state.conf_state.clone(),
            counts: state.counts,
            format: file.format,
        };
        let last = view.bounds()?.map(|bounds| bounds.last);
        let buffered_bytes = 0;
        let journal = None;
        let plan = CleaningPlan::default();
        let space = space::SpaceState::default();
        let complete_at = if file.was_unclosed { u64::MAX } else { 0 };
        let writer =
            Writer { file, last, state, buffered_bytes, complete_at, journal, space, plan };
        let view = RwLock::new(Arc::new(view));
        let writer = Mutex::new(writer);
        // The checksums apply only to this file, not to a later copy.
        let options = Options { checksums: None, ..options };
        let space = Mutex::new(DiskSpace { available: u64::MAX, used: 0, total: u64::MAX });
        let (copying, old_views) = Default::default();
        Ok((Self { medium, options, copying, view, old_views, writer, space }, opened_state))
    }

    /// The options with which the file was opened.
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// Sets the last index of the raft log. Call this before the first commit. A file that was not closed cleanly is
    /// complete once it reaches this index.
    pub fn set_log_end(&self, index: u64) {
        let mut writer = self.writer();
        writer.complete_at = writer.complete_at.min(index);
    }

    /// Writes `commit` atomically. Readers see the previous commit until the new one is published, just before this
    /// call returns.
    ///
    /// Concurrent calls are serialized. [`Durability::Checkpoint`] also makes all earlier buffered commits durable.
    /// Before a checkpoint, the WAL must contain an fsynced HardState whose commit index is at least the applied index.
    ///
    /// # Errors
    /// [`Error::OutOfOrder`], and [`Error::NoSpace`] with `usable` set, leave the file unchanged. After any other
    /// error, including one from an earlier read, this handle rejects all writes ([`Error::Stopped`]). The next startup
    /// then brings the file up to date from the WAL.
    pub fn commit(&self, commit: &Commit, durability: Durability) -> Result<()> {
        let records = commit.records.iter().map(|(revision, Record { tombstone, bytes })| {
            (*revision, NewRecord::Plain { tombstone: *tombstone, bytes })
        });
        self.write(commit, records, durability)
    }

    /// Like [`commit`](Self::commit), but for records that are already encoded.
    ///
    /// # Errors
    /// Same as [`commit`](Self::commit).
    pub fn commit_encoded(&self, encoded: &EncodedCommit, durability: Durability) -> Result<()> {
        self.write(&encoded.commit, encoded.records(), durability)
    }

    /// Writes `commit`, whose records are supplied by `records`.
    fn write<'a>(
        &self,
        commit: &Commit,
        records: impl Iterator<Item = (Revision, NewRecord<'a>)>,
        durability: Durability,
    ) -> Result<()> {
        let mut writer = self.writer();
        let file = Arc::clone(&writer.file);
        file.guard.check()?;
        writer.check_order(&file.guard, commit)?;
        writer.complete_at = writer.complete_at.max(commit.applied.index);
        let bytes = space::check(self, &mut writer, commit, durability)?;
        let mut state = writer.state.clone();
        state.applied = commit.applied;
        state.activity.received_bytes += commit.record_bytes();
        if let Some(conf_state) = &commit.conf_state {
            state.conf_state = Some(conf_state.clone());
        }
        let write = || {
            file.write(durability, |write_txn| {
                if !commit.records.is_empty() {
                    SpanWriter::open(write_txn, &mut state)?.append(records)?;
                }
                let peak_bytes = state.record_bytes;
                if !commit.removed.is_empty() {
                    SpanWriter::open(write_txn, &mut state)?.remove(&commit.removed)?;
                }
                let changed =
                    (peak_bytes - writer.state.record_bytes) + (peak_bytes - state.record_bytes);
                state.index.record_commit(
                    write_txn,
                    commit.records.len(),
                    &commit.removed,
                    changed,
                )?;
                change_rows(write_txn, &mut state, &commit.rows)?;
                let row_bytes = state.row_bytes.abs_diff(writer.state.row_bytes);
                state.activity.changed_bytes += changed + row_bytes;
                hit(Failpoint::CommitBeforePreCommitHook);
                put_state(write_txn, &state)?;
                hit(Failpoint::CommitAfterPreCommitHook);
                Ok(())
            })
        };
        with_sync_interval(self.sync_interval_for(commit), || file.guard.run(write))?;
        let unremoved = writer.state.counts.records + commit.records.len() as u64;
        let remaining_min = unremoved.saturating_sub(commit.removed.len() as u64);
        assert!(
            (remaining_min..=unremoved).contains(&state.counts.records),
            "a commit adds all its records, and removes only those that it lists"
        );
        writer.committed(state, bytes, durability);
        writer.last = commit.records.last().map(|(revision, _)| *revision).or(writer.last);
        if !commit.removed.is_empty() {
            writer.plan = CleaningPlan::default();
        }
        if let Some(journal) = &mut writer.journal {
            journal.removed.extend(&commit.removed);
            journal.rows.extend(commit.rows.iter().cloned());
        }
        hit(Failpoint::BeforeWritebackBuf);
        self.publish(&writer)?;
        hit(Failpoint::AfterWritebackBuf);
        space::SpaceManager { storage: self, writer: &mut writer }.drain_backlog().map(drop)
    }

    /// Commits are large when the database lags behind the WAL. Client writes then wait for the database, and syncing
    /// less often lets it catch up.
    fn sync_interval_for(&self, commit: &Commit) -> SyncInterval {
        let bytes: usize = commit.records.iter().map(|(_, record)| record.bytes.len()).sum();
        let is_large = bytes >= SyncInterval::Long.bytes(self.options.unsynced_bytes);
        if is_large { SyncInterval::Long } else { SyncInterval::Usual }
    }

    /// Removes compacted records in a separate buffered commit at the current applied index. Records that do not exist
    /// are skipped. Most of their space stays in use until [`clean`](Self::clean) frees it.
    ///
    /// # Errors
    /// As [`commit`](Self::commit).
    pub fn remove_records(&self, revisions: &[Revision]) -> Result<()> {
        let commit =
            Commit { applied: self.applied(), removed: revisions.to_vec(), ..Commit::default() };
        self.commit(&commit, Durability::Buffered)
    }

    /// Checks that the database file can still be written. Errors in a defragmentation's copy do not affect the result.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub fn check(&self) -> Result<()> {
        self.view().guard().check()
    }

    /// Returns whether this handle has become unusable because the volume was full. The file can then be reopened at
    /// its last checkpoint.
    pub fn has_run_out_of_space(&self) -> bool {
        self.view().guard().out_of_space.get().is_some()
    }

    /// The first damage that any read or write has found in the file.
    pub fn damage(&self) -> Option<String> {
        self.view().guard().damage.get().cloned()
    }

    /// Reads about `bytes` of the file starting at `offset`, and verifies the pages against their checksums. Commits
    /// are blocked during the call.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Io`].
    pub fn check_pages(&self, offset: u64, bytes: usize) -> Result<CheckProgress> {
        let file = &self.writer().file;
        file.pages
            .check(offset, bytes)
            .map_err(|error| file.guard.redb("read", redb::Error::Io(error)))
    }

    /// Reads about `bytes_max` of the file sequentially to warm the page cache, without blocking other work. Returns
    /// the number of bytes read. An error just ends the preload, because the file may shrink at any time.
    pub fn preload(&self, bytes_max: u64, should_continue: impl Fn() -> bool) -> u64 {
        let Some(device) = self.medium.device() else { return 0 };
        let mut offset = 0;
        let mut bytes = 0;
        let mut buffer = vec![0; PRELOAD_BYTES];
        device.reads.is_preloading.store(true, Ordering::Relaxed);
        while bytes < bytes_max && should_continue() {
            match self.view().preload(offset, &mut buffer) {
                Ok(read) if !read.is_empty() => {
                    (offset, bytes) = (read.end, bytes + read.end - read.start)
                }
                _ => break,
            }
        }
        device.reads.is_preloading.store(false, Ordering::Relaxed);
        bytes
    }

    /// Returns whether the file is on a real disk, where freeing a file's space takes time.
    pub fn has_device(&self) -> bool {
        self.medium.device().is_some()
    }

    /// Call this after appending to the WAL. Database syncs then leave disk bandwidth for the WAL, unless `is_urgent`
    /// is set.
    pub fn note_logged(&self, is_urgent: bool) {
        if let Some(writeback) = self.medium.device().and_then(|device| device.writeback.as_ref()) {
            writeback.note_logged(is_urgent);
        }
    }

    /// Returns whether writes are queued in memory because the disk is full. If so, the last checkpoint may not be
    /// durable yet.
    pub fn has_backlog(&self) -> bool {
        self.writer().file.pages.medium().is_ok_and(|file| file.has_backlog())
    }

    /// The index of the last commit.
    pub fn applied(&self) -> Applied {
        self.view().applied()
    }

    /// A view of the last commit. Later commits do not change it.
    pub fn view(&self) -> Arc<View> {
        Arc::clone(&self.view.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Every row of a table in the order of its keys.
    ///
    /// # Errors
    /// As [`View::rows`].
    pub fn rows(&self, table: Table) -> Result<Vec<(Bytes, Bytes)>> {
        self.view().rows(table)
    }

    /// The size of the file.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub fn sizes(&self) -> Result<Sizes> {
        self.check()?;
        let allocated = self.space().used;
        let view = self.view();
        let state = view.state();
        let live_bytes = state.live_bytes();
        Ok(Sizes {
            // What was just committed may not be in the file yet.
            file_bytes: allocated.max(live_bytes),
            live_bytes,
            dead_bytes: state.spans.dead_bytes,
            activity: state.activity,
        })
    }

    /// The disk space of the medium. If the query fails, returns the last known value.
    fn space(&self) -> DiskSpace {
        let queried = self.medium.space();
        let mut last = self.space.lock().unwrap_or_else(PoisonError::into_inner);
        *last = queried.unwrap_or(*last);
        *last
    }

    /// Returns the free space on the medium. If that is unknown, the medium is assumed to have room.
    pub fn available_bytes(&self) -> u64 {
        self.space().available
    }

    /// Returns whether there is space for `bytes` more bytes in addition to `margin`. If space may be short, this first
    /// searches the file for free pages.
    ///
    /// # Errors
    /// As [`commit`](Self::commit).
    pub fn has_space_for(&self, bytes: u64, margin: Margin) -> Result<bool> {
        space::fits(self, &mut self.writer(), bytes, margin, Durability::Checkpoint)
    }

    /// Returns how many bytes fit after trying to make room for `wanted` bytes, as
    /// [`has_space_for`](Self::has_space_for) does.
    ///
    /// # Errors
    /// Same as [`commit`](Self::commit).
    pub fn spare_bytes(&self, wanted: u64, margin: Margin) -> Result<u64> {
        let spare =
            space::spare_bytes(self, &mut self.writer(), wanted, margin, Durability::Checkpoint)?;
        Ok(spare.unwrap_or_default())
    }

    /// Frees space for the next WAL segment if the volume is low on space and the database can spare some. Returns
    /// whether any space was freed.
    ///
    /// # Errors
    /// Same as [`commit`](Self::commit).
    pub fn release_for_log(&self) -> Result<bool> {
        let mut writer = self.writer();
        writer.file.guard.check()?;
        space::SpaceManager { storage: self, writer: &mut writer }.release_for_log()
    }

    pub(crate) fn writer(&self) -> MutexGuard<'_, Writer> {
        self.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Publishes a view of the last commit to readers, and returns the previous view.
    pub(crate) fn publish(&self, writer: &Writer) -> Result<Arc<View>> {
        let view = Arc::new(writer.file.view(writer.state.clone())?);
        let mut published = self.view.write().unwrap_or_else(PoisonError::into_inner);
        assert!(view.applied() >= published.applied(), "readers never see an older commit");
        let old = std::mem::replace(&mut *published, view);
        drop(published);
        if Arc::strong_count(&old) > 1 {
            self.old_views().push((Arc::downgrade(&old), old.state().activity.cleaned_bytes));
        }
        Ok(old)
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        let writer = self.writer();
        let is_behind = self.options.has_log && writer.state.applied.index < writer.complete_at;
        if writer.buffered_bytes > 0 || is_behind {
            writer.file.stop_writes();
        }
    }
}

impl Writer {
    /// Called after a commit that added at most `bytes`.
    fn committed(&mut self, state: FileState, bytes: u64, durability: Durability) {
        assert!(state.applied >= self.state.applied, "the applied index never decreases");
        self.state = state;
        self.buffered_bytes = match durability {
            Durability::Buffered => self.buffered_bytes + bytes.max(1),
            Durability::Checkpoint => 0,
        };
    }

    /// Takes the journal of changes that a running defragmentation has yet to copy.
    pub(crate) fn take_journal(&mut self) -> Journal {
        std::mem::take(
            self.journal.as_mut().expect("commits are journaled during a defragmentation"),
        )
    }

    fn check_order(&self, guard: &ErrorGuard, commit: &Commit) -> Result<()> {
        let refuse =
            |what, next, last| Err(Error::OutOfOrder { file: guard.file(), what, next, last });
        let as_revision = |applied: Applied| Revision {
            main: i64::try_from(applied.index).unwrap_or(i64::MAX),
            sub: i64::try_from(applied.term).unwrap_or(i64::MAX),
        };
        let applied = self.state.applied;
        if commit.applied.index < applied.index || commit.applied.term < applied.term {
            return refuse("applied index", as_revision(commit.applied), as_revision(applied));
        }
        let mut last = self.last.unwrap_or(Revision { main: 0, sub: -1 });
        for (revision, _) in &commit.records {
            if *revision <= last || revision.sub < 0 {
                return refuse("record", *revision, last);
            }
            last = *revision;
        }
        Ok(())
    }
}

impl Records for Storage {
    fn is_cold(&self) -> bool {
        self.medium.device().is_some_and(|device| device.reads.is_cold())
    }

    fn prefetch(&self, revisions: &[Revision]) {
        self.view().prefetch(revisions);
    }

    fn snapshot(&self) -> Option<Arc<dyn Records>> {
        Some(self.view())
    }

    fn visit_sorted(
        &self,
        revisions: &[Revision],
        visit: &mut dyn FnMut(usize, &[u8]),
    ) -> std::result::Result<(), RecordsError> {
        Records::visit_sorted(&*self.view(), revisions, visit)
    }

    fn get_many(
        &self,
        revisions: &[Revision],
        found: &mut Vec<Option<Record>>,
    ) -> std::result::Result<(), RecordsError> {
        Records::get_many(&*self.view(), revisions, found)
    }

    fn scan_gap_max(&self) -> i64 {
        Records::scan_gap_max(&*self.view())
    }

    fn get(&self, revision: Revision) -> std::result::Result<Option<Record>, RecordsError> {
        Records::get(&*self.view(), revision)
    }

    fn scan(
        &self,
        from: Revision,
        until: Revision,
        visit: &mut dyn FnMut(Revision, RawRecord<'_>) -> ControlFlow<()>,
    ) -> std::result::Result<(), RecordsError> {
        Records::scan(&*self.view(), from, until, visit)
    }

    fn scan_all(&self, parts: &mut [&mut VisitPart<'_>]) -> std::result::Result<(), RecordsError> {
        Records::scan_all(&*self.view(), parts)
    }

    fn run_in_parallel(&self, work: &(dyn Fn() + Sync)) {
        run_on_two_threads(work);
    }
}

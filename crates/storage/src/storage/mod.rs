//! The server's handle to the file. There is one writer, and any number of readers.

mod defragment;
mod save_index;
mod space;

use std::{
    ops::ControlFlow,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock},
};

use bytes::Bytes;
use etched_failpoints::{Failpoint, hit};
use etched_mvcc::{Record, Records, RecordsError, Revision, VisitPart};

use crate::{
    codec::State,
    error::{Error, Result},
    file::{OpenFile, append_records, change_rows, put_format, put_state},
    guard::Guard,
    medium::{FileMedium, Medium},
    pages::{Syncs, with_syncs},
    read_only::ReadOnlyMedium,
    removal::remove_records,
    types::{
        Applied, CheckedPart, Commit, Durability, FORMAT_VERSION, Margin, OpenedState, Options,
        Sizes, Table,
    },
    view::View,
};

pub use defragment::Defragmentation;
use defragment::Journal;
pub use save_index::{IndexStatus, IndexWriter};
pub use space::{COMMIT_BYTES, record_bytes};

/// Bytes in use in an empty store. This is etcd's figure, so that a quota of a few pages works as it does there.
const EMPTY_BYTES: u64 = 5 * 4096;

/// The redb file behind the log. Share it by `Arc`.
#[derive(Debug)]
pub struct Storage {
    pub(crate) medium: Arc<dyn Medium>,
    pub(crate) options: Options,
    /// Locked by a defragmentation: there is at most one.
    pub(crate) copying: Mutex<()>,
    /// The view of the last commit. The lock is held only to clone or to replace it.
    view: RwLock<Arc<View>>,
    writer: Mutex<Writer>,
}

/// The state of the writer. Only the thread that has locked it changes the file.
#[derive(Debug)]
pub(crate) struct Writer {
    pub(crate) file: Arc<OpenFile>,
    pub(crate) state: State,
    /// The format version in the file.
    format: u32,
    /// The highest revision that this handle has written or found.
    last: Option<Revision>,
    /// An upper bound for the bytes of buffered commits since the last checkpoint, or 0 if there were none. Dropping
    /// the handle must not make them durable.
    pub(crate) buffered_bytes: u64,
    /// The changes that a copy in progress still needs. None without such a copy.
    pub(crate) journal: Option<Journal>,
    /// Bytes of free pages in the file, as far as [`space`] knows them.
    pub(crate) free_bytes: u64,
}

impl Storage {
    /// Opens or creates the file at `path`; its folder must exist. This is fast even for a large file, also after a
    /// crash.
    ///
    /// # Errors
    /// [`Error::InUse`], [`Error::Missing`], [`Error::TooNew`], [`Error::Foreign`],
    /// [`Error::Damaged`], [`Error::NoSpace`], [`Error::Io`].
    pub fn open(path: &Path, options: Options) -> Result<(Self, OpenedState)> {
        Self::open_on(Arc::new(FileMedium::new(path)), options)
    }

    /// Opens the file at `path` for reading. Changes nothing on the disk, even if the last writer was killed.
    ///
    /// # Errors
    /// As [`open`](Self::open); [`Error::Missing`] if there is no file.
    pub fn open_read_only(path: &Path, options: Options) -> Result<(Self, OpenedState)> {
        let options = Options { create: false, ..options };
        Self::open_on(Arc::new(ReadOnlyMedium::new(path)), options)
    }

    /// As [`open`](Self::open), on any medium.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_on(medium: Arc<dyn Medium>, options: Options) -> Result<(Self, OpenedState)> {
        let guard = Arc::new(Guard::new(&medium.name()));
        let opened = OpenFile::open(medium.as_ref(), &guard, &options)?;
        let created = opened.is_none();
        let (file, format, state) = match opened {
            Some(opened) => opened,
            None if !options.create => return Err(Error::Missing { file: guard.file() }),
            None => {
                let file = OpenFile::create(medium.as_ref(), &guard, &options)?;
                let installed = medium.install_copy();
                installed.map_err(|error| guard.io("put it in its place", error))?;
                (file, FORMAT_VERSION, State::default())
            }
        };
        if !created {
            // Safe now: this process has locked the main file, so no other process is making a copy.
            let discarded = medium.discard_copy();
            discarded.map_err(|error| guard.io("remove an unfinished copy of it", error))?;
        }
        let view = file.view(state.clone())?;
        let boot = OpenedState {
            created,
            applied: state.applied,
            conf_state: state.conf_state.clone(),
            counts: state.counts,
            format,
        };
        let last = view.last()?;
        let (buffered_bytes, journal, free_bytes) = (0, None, 0);
        let writer = Writer { file, format, last, state, buffered_bytes, journal, free_bytes };
        let (view, writer) = (RwLock::new(Arc::new(view)), Mutex::new(writer));
        // The sums are those of this file. A copy gets its own.
        let options = Options { sums: None, ..options };
        Ok((Self { medium, options, copying: Mutex::default(), view, writer }, boot))
    }

    /// Writes `commit` as a whole or not at all. Readers see it when the call returns, and the commit before it until
    /// then.
    ///
    /// There is one call at a time, and others wait. [`Durability::Checkpoint`] also makes all earlier buffered commits
    /// durable. Before that, the log must have a synced HardState whose commit index is at least as high.
    ///
    /// # Errors
    /// After [`Error::OutOfOrder`], and [`Error::NoSpace`] with `usable`, nothing was changed. After any other error,
    /// also one of an earlier read, this handle writes nothing more ([`Error::Stopped`]). Then the next start brings
    /// the file up to date from the log.
    pub fn commit(&self, commit: &Commit, durability: Durability) -> Result<()> {
        let mut writer = self.writer();
        let file = Arc::clone(&writer.file);
        file.guard.check()?;
        writer.check_order(&file.guard, commit)?;
        let bytes = space::check(self, &mut writer, commit, durability)?;
        let mut state = writer.state.clone();
        state.applied = commit.applied;
        if let Some(conf_state) = &commit.conf_state {
            state.conf_state = Some(conf_state.clone());
        }
        let write = || {
            file.write(durability, |writing| {
                if !commit.records.is_empty() {
                    let records = commit.records.iter();
                    let records =
                        records.map(|(at, record)| (*at, record.tombstone, &*record.bytes));
                    append_records(writing, &mut state, records)?;
                }
                let most = state.record_bytes;
                if !commit.removed.is_empty() {
                    remove_records(writing, &mut state, &commit.removed)?;
                }
                let changed = (most - writer.state.record_bytes) + (most - state.record_bytes);
                state.index.note(writing, commit.records.len(), &commit.removed, changed)?;
                let rows = commit.rows.iter();
                let rows = rows.map(|(table, key, value)| (*table, &**key, value.as_deref()));
                change_rows(writing, &mut state, rows)?;
                if writer.format < FORMAT_VERSION {
                    put_format(writing)?;
                }
                hit(Failpoint::CommitBeforePreCommitHook);
                put_state(writing, &state)?;
                hit(Failpoint::CommitAfterPreCommitHook);
                Ok(())
            })
        };
        with_syncs(self.syncs_for(commit), || file.guard.run(write))?;
        writer.committed(state, bytes, durability);
        writer.last = commit.records.last().map(|(revision, _)| *revision).or(writer.last);
        if let Some(journal) = &mut writer.journal {
            journal.removed.extend(&commit.removed);
            journal.rows.extend(commit.rows.iter().cloned());
        }
        hit(Failpoint::BeforeWritebackBuf);
        self.publish(&writer)?;
        hit(Failpoint::AfterWritebackBuf);
        Ok(())
    }

    /// A commit is large when the file lags behind the log. Then writes wait for the file, and fewer syncs let it catch up.
    fn syncs_for(&self, commit: &Commit) -> Syncs {
        let bytes: usize = commit.records.iter().map(|(_, record)| record.bytes.len()).sum();
        let is_large = bytes >= Syncs::Long.bytes(self.options.unsynced_bytes);
        if is_large { Syncs::Long } else { Syncs::Usual }
    }

    /// Removes compacted records in a separate buffered commit at the same index. The revisions are in ascending order.
    /// Records that do not exist are skipped.
    ///
    /// Their pages can be used again after the second checkpoint. Until then, the file grows by the pages that removals
    /// rewrite.
    ///
    /// # Errors
    /// As [`commit`](Self::commit).
    pub fn remove_records(&self, revisions: &[Revision]) -> Result<()> {
        let commit =
            Commit { applied: self.applied(), removed: revisions.to_vec(), ..Commit::default() };
        self.commit(&commit, Durability::Buffered)
    }

    /// Checks that the file can still be written. An error in a copy of it does not matter.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub fn check(&self) -> Result<()> {
        self.view().guard().check()
    }

    /// The first damage that any read or write has found in the file.
    pub fn damage(&self) -> Option<String> {
        self.view().guard().damage.get().cloned()
    }

    /// Reads about `bytes` of the file from `offset` on, and compares the pages with their checksums. Commits wait for this.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Io`].
    pub fn check_pages(&self, offset: u64, bytes: usize) -> Result<CheckedPart> {
        let file = &self.writer().file;
        file.pages
            .check(offset, bytes)
            .map_err(|error| file.guard.redb("read", redb::Error::Io(error)))
    }

    /// Bytes of the pages of all tables. None unless the last commit is a checkpoint. This reads the branch pages, about
    /// a hundredth of the file, and commits wait for it.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Io`].
    pub fn page_bytes(&self) -> Result<Option<u64>> {
        let Writer { file, buffered_bytes: 0, .. } = &*self.writer() else { return Ok(None) };
        let counted = file
            .pages
            .medium()
            .and_then(|medium| crate::trees::verify(&*medium, false, &mut |_, _| {}));
        counted.map(Some).map_err(|error| file.guard.redb("read", redb::Error::Io(error)))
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
    /// [`Error::Io`] if the operating system returns an error.
    pub fn sizes(&self) -> Result<Sizes> {
        let view = self.view();
        let space = self.medium.space().map_err(|error| view.guard().io("stat", error))?;
        // What was just committed may not be in the file yet.
        let live_bytes = (view.live_bytes() + EMPTY_BYTES).min(space.taken.max(view.row_bytes()));
        Ok(Sizes { file_bytes: space.taken.max(live_bytes), live_bytes })
    }

    /// Free bytes on the medium of the file. A medium that cannot tell counts as one with space.
    pub fn available_bytes(&self) -> u64 {
        self.medium.space().map_or(u64::MAX, |space| space.available)
    }

    /// Whether there is space for this many more bytes and for `margin`. Slow if there may be too little: see
    /// [`allocated_bytes`](Self::allocated_bytes).
    ///
    /// # Errors
    /// [`Error::Io`] if the operating system returns an error.
    pub fn has_space_for(&self, bytes: u64, margin: Margin) -> Result<bool> {
        space::fits(self, &mut self.writer(), bytes, margin, Durability::Checkpoint)
    }

    /// As [`has_space_for`](Self::has_space_for), but without reading the file. Counts only the free space on the medium,
    /// and the free pages that an earlier call found.
    ///
    /// # Errors
    /// [`Error::Io`] if the operating system returns an error.
    pub fn surely_has_space_for(&self, bytes: u64, margin: Margin) -> Result<bool> {
        space::fits_without_walk(self, &self.writer(), bytes, margin, Durability::Checkpoint)
    }

    /// The most bytes for which [`surely_has_space_for`](Self::surely_has_space_for) is true.
    ///
    /// # Errors
    /// [`Error::Io`] if the operating system returns an error.
    pub fn spare_bytes(&self, margin: Margin) -> Result<u64> {
        let spare = space::spare_bytes(self, &self.writer(), margin, Durability::Checkpoint)?;
        Ok(spare.unwrap_or_default())
    }

    /// Bytes of used pages in the file. This is slow, because it reads all trees, and it waits for commits. Pages whose
    /// rows were removed by the last commits still count until the next checkpoint.
    ///
    /// # Errors
    /// As [`View::get`].
    pub fn allocated_bytes(&self) -> Result<u64> {
        self.writer().file.allocated_bytes()
    }

    pub(crate) fn writer(&self) -> MutexGuard<'_, Writer> {
        self.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives readers a view of the last commit. Returns the view that they had before.
    pub(crate) fn publish(&self, writer: &Writer) -> Result<Arc<View>> {
        let view = Arc::new(writer.file.view(writer.state.clone())?);
        let mut shown = self.view.write().unwrap_or_else(PoisonError::into_inner);
        Ok(std::mem::replace(&mut *shown, view))
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        let writer = self.writer();
        if writer.buffered_bytes > 0 {
            writer.file.stop_writes();
        }
    }
}

impl Writer {
    /// Called after a commit that added at most `bytes`.
    fn committed(&mut self, state: State, bytes: u64, durability: Durability) {
        self.format = FORMAT_VERSION;
        self.state = state;
        self.buffered_bytes = match durability {
            Durability::Buffered => self.buffered_bytes + bytes.max(1),
            Durability::Checkpoint => 0,
        };
    }

    /// Takes the changes that a copy needs to reach the last commit.
    pub(crate) fn take_journal(&mut self) -> Journal {
        self.journal.as_mut().map(std::mem::take).unwrap_or_default()
    }

    fn check_order(&self, guard: &Guard, commit: &Commit) -> Result<()> {
        let refuse =
            |what, next, last| Err(Error::OutOfOrder { file: guard.file(), what, next, last });
        let place = |applied: Applied| Revision {
            main: i64::try_from(applied.index).unwrap_or(i64::MAX),
            sub: i64::try_from(applied.term).unwrap_or(i64::MAX),
        };
        let applied = self.state.applied;
        if commit.applied.index < applied.index || commit.applied.term < applied.term {
            return refuse("applied index", place(commit.applied), place(applied));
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

    fn near(&self) -> i64 {
        Records::near(&*self.view())
    }

    fn get(&self, revision: Revision) -> std::result::Result<Option<Record>, RecordsError> {
        Records::get(&*self.view(), revision)
    }

    fn scan(
        &self,
        from: Revision,
        until: Revision,
        visit: &mut dyn FnMut(Revision, Record) -> ControlFlow<()>,
    ) -> std::result::Result<(), RecordsError> {
        Records::scan(&*self.view(), from, until, visit)
    }

    fn scan_all(&self, parts: &mut [&mut VisitPart<'_>]) -> std::result::Result<(), RecordsError> {
        Records::scan_all(&*self.view(), parts)
    }
}

//! A read-only snapshot of the database file at one commit, shared by any number of readers.
//!
//! A view holds a redb read transaction, so all its data belongs to one raft index. While a view exists, the file
//! cannot reuse the pages visible to it. Keep a view only for the duration of one response.

use std::{
    ops::{
        Bound::{self, Excluded, Unbounded},
        ControlFlow, Range,
    },
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use etched_mvcc::{RawRecord, Record, Records, RecordsError, Revision, VisitPart};
use redb::{ReadOnlyTable, ReadableDatabase, ReadableTable, ReadableTableMetadata, TableError};

use crate::{
    codec::{self, FileState, RevisionKey},
    error::{Error, Result},
    file::{OpenFile, RECORDS, table_definition},
    guard::ErrorGuard,
    index_state::IndexState,
    parallel::run_on_two_threads,
    parts::{self, PARTS, PartKey},
    prefetch,
    types::{Applied, Counts, Table},
};

/// Upper limit on the gap between two revisions that are read with one scan, however small the records are. Skipping a
/// row costs a twentieth of a lookup.
const SCAN_GAP_MAX: i64 = 20;
/// Bytes of a page that a row needs in addition to its record.
const ROW_BYTES: u64 = 24;
const PAGE_BYTES: u64 = 4096;
/// Batch sizes for reading many records with a cold page cache: the first batch, and all later ones.
const COLD_BATCHES: [usize; 2] = [8, 256];
/// A batch is prefetched if the previous batch had at least one cache miss per this many records.
const RECORDS_PER_MISS: usize = 16;

/// How a scan finds out that it has missed records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GapCheck {
    /// Look up the preceding record from the root at each new leaf.
    PerLeaf,
    /// The caller reads all records, and counts them.
    ByCount,
}

/// Reusable buffers for records that must be joined or decompressed.
#[derive(Default)]
struct Buffers {
    joined: Vec<u8>,
    unpacked: Vec<u8>,
}

/// The file at one commit.
pub struct View {
    // This field comes before `file`, because a table must be dropped before redb closes the database.
    records: ReadOnlyTable<RevisionKey, &'static [u8]>,
    parts: Option<ReadOnlyTable<PartKey, &'static [u8]>>,
    rows: Vec<ReadOnlyTable<&'static [u8], &'static [u8]>>,
    state: FileState,
    /// The value returned by [`Records::scan_gap_max`].
    scan_gap_max: i64,
    file: Arc<OpenFile>,
}

impl std::fmt::Debug for View {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("View").field("state", &self.state).finish_non_exhaustive()
    }
}

impl OpenFile {
    /// Makes a view of the last write.
    pub(crate) fn view(self: &Arc<Self>, state: FileState) -> Result<View> {
        self.guard.run(|| {
            let failed = |error: redb::Error| self.guard.redb("read", error);
            let read_txn = self.db().begin_read().map_err(|error| failed(error.into()))?;
            let records = read_txn.open_table(RECORDS).map_err(|error| failed(error.into()))?;
            let mut rows = Vec::with_capacity(Table::ALL.len());
            for table in Table::ALL {
                let opened = read_txn.open_table(table_definition(table));
                rows.push(opened.map_err(|error| failed(error.into()))?);
            }
            let parts = match read_txn.open_table(PARTS) {
                Err(TableError::TableDoesNotExist(_)) => None,
                opened => Some(opened.map_err(|error| failed(error.into()))?),
            };
            View::new(records, parts, rows, state, Arc::clone(self))
        })
    }
}

impl View {
    /// Creates a view. Fails if a table's row count differs from the count recorded in `state`.
    pub(crate) fn new(
        records: ReadOnlyTable<RevisionKey, &'static [u8]>,
        parts: Option<ReadOnlyTable<PartKey, &'static [u8]>>,
        rows: Vec<ReadOnlyTable<&'static [u8], &'static [u8]>>,
        state: FileState,
        file: Arc<OpenFile>,
    ) -> Result<Self> {
        let failed = |error| file.guard.redb("read", error);
        let mut found = Counts { records: records.len().map_err(failed)?, ..Counts::default() };
        for (count, table) in found.rows.iter_mut().zip(&rows) {
            *count = table.len().map_err(failed)?;
        }
        if found != state.counts {
            let what = format!("row counts are {found:?}, committed were {:?}", state.counts);
            return Err(file.guard.damaged(what));
        }
        let scan_gap_max = compute_scan_gap_max(&state);
        Ok(Self { records, parts, rows, state, scan_gap_max, file })
    }

    pub(crate) fn guard(&self) -> &ErrorGuard {
        &self.file.guard
    }

    pub(crate) const fn index_state(&self) -> &IndexState {
        &self.state.index
    }

    /// Returns the raft log position of this view.
    pub const fn applied(&self) -> Applied {
        self.state.applied
    }

    /// The membership at that index.
    pub const fn conf_state(&self) -> Option<&etched_proto::raftpb::ConfState> {
        self.state.conf_state.as_ref()
    }

    /// Returns the row count of each table.
    pub const fn counts(&self) -> &Counts {
        &self.state.counts
    }

    /// Returns the record at `revision`, if there is one.
    ///
    /// # Errors
    /// [`Error::Damaged`] on a checksum mismatch, [`Error::Io`], [`Error::Stopped`].
    pub fn get(&self, revision: Revision) -> Result<Option<Record>> {
        let guard = &self.file.guard;
        guard.run(|| {
            let found = self.records.get(revision).map_err(|error| guard.redb("read", error))?;
            let Some(stored) = found else { return Ok(None) };
            Ok(Some(self.record(revision, stored.value(), &mut Buffers::default())?.copied()))
        })
    }

    /// Whether recent reads have waited for the disk.
    pub fn is_cold(&self) -> bool {
        self.file.device.as_ref().is_some_and(|device| device.reads.is_cold())
    }

    fn misses(&self) -> u64 {
        self.file.device.as_ref().map_or(0, |device| device.reads.misses())
    }

    /// As [`PageChecker::preload`](crate::pages::PageChecker::preload).
    pub(crate) fn preload(&self, offset: u64, buffer: &mut [u8]) -> std::io::Result<Range<u64>> {
        self.file.pages.preload(offset, buffer)
    }

    /// Reads the pages of a record without decoding it.
    fn read_pages(&self, revision: Revision) -> Result<()> {
        let guard = &self.file.guard;
        guard.run(|| {
            let failed = |error| guard.redb("read", error);
            let row = self.records.get(revision).map_err(failed)?;
            let count = row.and_then(|row| Some(codec::decode_split_row(revision, row.value())?.0));
            if let (Some(count), Some(table)) = (count, &self.parts) {
                for number in 0..count {
                    table.get(&parts::key(revision, number)).map_err(failed)?;
                }
            }
            Ok(())
        })
    }

    /// Decodes the record for a row of the `key` table. Call inside [`ErrorGuard::run`].
    fn record<'a>(
        &self,
        revision: Revision,
        mut stored: &'a [u8],
        Buffers { joined, unpacked }: &'a mut Buffers,
    ) -> Result<RawRecord<'a>> {
        let guard = &self.file.guard;
        if let Some((count, rest)) = codec::decode_split_row(revision, stored) {
            let read = self.parts.as_ref().map(|table| parts::read(table, revision, count, joined));
            if read.transpose().map_err(|error| guard.redb("read", error))? != Some(true) {
                let Revision { main, sub } = revision;
                return Err(guard.damaged(format!("a part of record {main}.{sub} is missing")));
            }
            joined.extend_from_slice(rest);
            stored = joined;
        }
        codec::decode_record(revision, stored, unpacked)
            .map_err(|error| guard.damaged(error.to_string()))
    }

    /// Calls `visit` for every record in `from..until`, in order, until it breaks. Does not copy the records.
    ///
    /// # Errors
    /// As [`get`](Self::get), and [`Error::Damaged`] if the scan would miss a record. The records before the damaged
    /// or missed one were visited.
    pub fn scan(
        &self,
        from: Revision,
        until: Revision,
        visit: &mut dyn FnMut(Revision, RawRecord<'_>) -> ControlFlow<()>,
    ) -> Result<()> {
        self.scan_with(GapCheck::PerLeaf, from, until, visit)
    }

    /// Like [`scan`](Self::scan), but visits all records. It is faster, but detects a missed record only at the end of
    /// the scan.
    ///
    /// # Errors
    /// As [`scan`](Self::scan).
    pub fn scan_counted(
        &self,
        visit: &mut dyn FnMut(Revision, RawRecord<'_>) -> ControlFlow<()>,
    ) -> Result<()> {
        let mut count = 0;
        let mut flow = ControlFlow::Continue(());
        let from = Revision::start_of(0);
        let until = Revision::start_of(i64::MAX);
        self.scan_with(GapCheck::ByCount, from, until, &mut |revision, record| {
            count += 1;
            flow = visit(revision, record);
            flow
        })?;
        if flow.is_break() { Ok(()) } else { self.check_records(count) }
    }

    /// Like [`scan`](Self::scan), but `gap_check` selects how missed records are detected.
    ///
    /// A leaf that was overwritten with another leaf still holds valid records, so a scan would silently jump to their
    /// revisions. To detect this, the scan looks up the preceding record from the root whenever it enters a leaf, and
    /// checks that it is the last record visited. For the same reason, the scan starts one record before `from` and
    /// ends one record after the range.
    pub(crate) fn scan_with(
        &self,
        gap_check: GapCheck,
        from: Revision,
        until: Revision,
        visit: &mut dyn FnMut(Revision, RawRecord<'_>) -> ControlFlow<()>,
    ) -> Result<()> {
        if from >= until {
            return Ok(());
        }
        let guard = &self.file.guard;
        guard.run(|| {
            let failed = |error| guard.redb("read", error);
            let mut last = self.last_before(Excluded(from))?;
            let start = last.map_or(Unbounded, Excluded);
            let mut last_end = None;
            let mut buffers = Buffers::default();
            for row in self.records.range((start, Unbounded)).map_err(failed)? {
                let (key, stored) = row.map_err(failed)?;
                let revision = key.value();
                let stored = stored.value();
                // A damaged tree may return valid records in the wrong order.
                if revision < from || last >= Some(revision) {
                    let Revision { main, sub } = revision;
                    return Err(guard.damaged(format!("record {main}.{sub} is out of order")));
                }
                // The values in a leaf are adjacent in memory, so a jump in the address indicates a new leaf.
                let Range { start, end } = stored.as_ptr_range();
                if gap_check == GapCheck::PerLeaf && last_end.replace(end) != Some(start) {
                    self.check_before(Excluded(revision), last)?;
                }
                if revision >= until {
                    return Ok(());
                }
                last = Some(revision);
                if visit(revision, self.record(revision, stored, &mut buffers)?).is_break() {
                    return Ok(());
                }
            }
            self.check_before(Unbounded, last)
        })
    }

    /// The highest record below `end`. Call inside [`ErrorGuard::run`].
    fn last_before(&self, end: Bound<Revision>) -> Result<Option<Revision>> {
        let failed = |error| self.file.guard.redb("read", error);
        let row = self.records.range((Unbounded, end)).map_err(failed)?.next_back();
        Ok(row.transpose().map_err(failed)?.map(|(key, _)| key.value()))
    }

    fn check_before(&self, end: Bound<Revision>, last_seen: Option<Revision>) -> Result<()> {
        if self.last_before(end)? == last_seen {
            return Ok(());
        }
        let Revision { main, sub } = last_seen.unwrap_or_default();
        Err(self.file.guard.damaged(format!("a scan misses records after {main}.{sub}")))
    }

    /// Calls `visit` with the position in `revisions` and the record, for each revision that exists. `revisions` must
    /// be in ascending order.
    ///
    /// Nearby revisions are read with a single scan, which also passes over the records between them.
    ///
    /// # Errors
    /// Same as [`get`](Self::get). Records before the damaged one have already been visited.
    pub fn visit_sorted(
        &self,
        revisions: &[Revision],
        visit: &mut dyn FnMut(usize, RawRecord<'_>),
    ) -> Result<()> {
        debug_assert!(revisions.is_sorted(), "callers pass revisions in ascending order");
        // Concurrent reads would compete for the disk with a preload, which is much faster.
        let is_preloading = self
            .file
            .device
            .as_ref()
            .is_some_and(|device| device.reads.is_preloading.load(Ordering::Relaxed));
        if is_preloading || !self.is_cold() {
            return self.visit_runs(revisions, visit);
        }
        let mut first = 0;
        let mut has_missed = false;
        while first < revisions.len() {
            let end = revisions.len().min(first + COLD_BATCHES[usize::from(first > 0)]);
            let batch = &revisions[first..end];
            let before = self.misses();
            if has_missed {
                self.prefetch(batch);
            }
            self.visit_runs(batch, &mut |position, record| visit(first + position, record))?;
            first = end;
            has_missed = (self.misses() - before) as usize * RECORDS_PER_MISS >= batch.len();
        }
        Ok(())
    }

    fn visit_runs(
        &self,
        revisions: &[Revision],
        visit: &mut dyn FnMut(usize, RawRecord<'_>),
    ) -> Result<()> {
        let guard = &self.file.guard;
        guard.run(|| {
            let mut first = 0;
            let mut buffers = Buffers::default();
            while first < revisions.len() {
                let run = run_length(&revisions[first..], self.scan_gap_max);
                let visit = &mut |position, record: RawRecord<'_>| visit(first + position, record);
                self.visit_run(&revisions[first..first + run], &mut buffers, visit)?;
                first += run;
            }
            Ok(())
        })
    }

    fn visit_run(
        &self,
        revisions: &[Revision],
        buffers: &mut Buffers,
        visit: &mut dyn FnMut(usize, RawRecord<'_>),
    ) -> Result<()> {
        let guard = &self.file.guard;
        let failed = |error| guard.redb("read", error);
        let mut found = |position: usize, stored: &[u8]| {
            visit(position, self.record(revisions[position], stored, buffers)?);
            Ok(())
        };
        let [first, .., last] = revisions else {
            let stored = self.records.get(revisions[0]).map_err(failed)?;
            return stored.map_or(Ok(()), |stored| found(0, stored.value()));
        };
        let mut position = 0;
        let mut passed = 0;
        let mut rows = self.records.range(*first..=*last).map_err(failed)?;
        while let Some(row) = rows.next() {
            let (key, stored) = row.map_err(failed)?;
            let revision = key.value();
            passed += 1;
            while revisions.get(position).is_some_and(|wanted| *wanted < revision) {
                position += 1;
            }
            while revisions.get(position) == Some(&revision) {
                found(position, stored.value())?;
                position += 1;
                passed = 0;
            }
            // A main revision may have any number of records, so seek to the next wanted record after skipping too
            // many.
            if let (true, Some(next)) = (passed > self.scan_gap_max, revisions.get(position)) {
                rows = self.records.range(*next..=*last).map_err(failed)?;
                passed = 0;
            }
        }
        Ok(())
    }

    /// Returns all rows of a table in key order.
    ///
    /// # Errors
    /// As [`get`](Self::get), and [`Error::Damaged`] if the row count differs from the committed count.
    pub fn rows(&self, table: Table) -> Result<Vec<(Bytes, Bytes)>> {
        let guard = &self.file.guard;
        guard.run(|| {
            let failed = |error| guard.redb("read", error);
            let expected = self.state.counts.rows_in(table);
            let mut rows: Vec<(Bytes, Bytes)> = Vec::new();
            for row in self.rows[table.ordinal()].iter().map_err(failed)? {
                let (key, stored) = row.map_err(failed)?;
                let row = codec::decode_owned_row(table, key.value(), stored.value());
                let row = row.map_err(|error| guard.damaged(error.to_string()))?;
                if rows.last().is_some_and(|(last, _)| *last >= row.0) {
                    let name = table.name();
                    return Err(guard.damaged(format!("table {name} is out of order")));
                }
                rows.push(row);
            }
            self.check_count(table.name(), rows.len() as u64, expected)?;
            Ok(rows)
        })
    }

    /// Returns the revision of the last record.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub fn last(&self) -> Result<Option<Revision>> {
        let guard = &self.file.guard;
        guard.run(|| {
            let last = self.records.last().map_err(|error| guard.redb("read", error))?;
            Ok(last.map(|(key, _)| key.value()))
        })
    }

    /// Bytes of all live rows, and the last count of their pages.
    pub(crate) fn rows_and_pages(&self) -> (u64, crate::page_count::PageCount) {
        (self.state.all_row_bytes(), self.state.pages)
    }

    pub(crate) const fn received_bytes(&self) -> u64 {
        self.state.received_bytes
    }

    fn check_count(&self, table: &str, found: u64, expected: u64) -> Result<()> {
        if found == expected {
            return Ok(());
        }
        let what = format!("table {table} has {found} rows, committed were {expected}");
        Err(self.file.guard.damaged(what))
    }

    /// Returns the lowest and highest revisions in the table. Both are zero if the table is empty.
    pub(crate) fn first_and_last(&self) -> Result<(Revision, Revision)> {
        let guard = &self.file.guard;
        guard.run(|| {
            let failed = |error| guard.redb("read", error);
            let first = self.records.first().map_err(failed)?.map(|(key, _)| key.value());
            let last = self.records.last().map_err(failed)?.map(|(key, _)| key.value());
            Ok(first.zip(last).unwrap_or_default())
        })
    }

    /// Fails when `found` is not the number of records committed.
    ///
    /// # Errors
    /// [`Error::Damaged`].
    pub(crate) fn check_records(&self, found: u64) -> Result<()> {
        self.check_count("key", found, self.state.counts.records)
    }
}

/// Returns the length of the prefix of `revisions` that is dense enough for a scan to be cheaper than separate lookups.
fn run_length(revisions: &[Revision], gap_max: i64) -> usize {
    let is_far = |pair: &[Revision]| pair[1].main - pair[0].main > gap_max;
    revisions.windows(2).position(is_far).map_or(revisions.len(), |position| position + 1)
}

/// The largest gap between revisions for which a scan is cheaper than a lookup. A scan reads every page on its way and
/// a lookup reads one, so this is about the number of average records in one and a half pages.
fn compute_scan_gap_max(state: &FileState) -> i64 {
    let mean = state.record_bytes / state.counts.records.max(1) + ROW_BYTES;
    i64::try_from(PAGE_BYTES * 3 / 2 / mean).unwrap_or(SCAN_GAP_MAX).clamp(1, SCAN_GAP_MAX)
}

impl Records for View {
    fn prefetch(&self, revisions: &[Revision]) {
        prefetch::read_all(revisions, |revision| {
            let before = self.misses();
            // The guard stores any error, and the read that needs the record reports it.
            self.read_pages(*revision).is_ok() && self.misses() > before
        });
    }

    fn scan_gap_max(&self) -> i64 {
        self.scan_gap_max
    }

    fn visit_sorted(
        &self,
        revisions: &[Revision],
        visit: &mut dyn FnMut(usize, &[u8]),
    ) -> std::result::Result<(), RecordsError> {
        let visit = &mut |position, record: RawRecord<'_>| visit(position, record.bytes);
        Self::visit_sorted(self, revisions, visit).map_err(Error::into)
    }

    fn get_many(
        &self,
        revisions: &[Revision],
        found: &mut Vec<Option<Record>>,
    ) -> std::result::Result<(), RecordsError> {
        if let [revision] = revisions {
            found.push(Records::get(self, *revision)?);
            return Ok(());
        }
        let mut order: Vec<usize> = (0..revisions.len()).collect();
        order.sort_unstable_by_key(|&position| revisions[position]);
        let sorted: Vec<Revision> = order.iter().map(|&position| revisions[position]).collect();
        let start = found.len();
        found.resize(start + revisions.len(), None);
        let visit = &mut |nth: usize, record: RawRecord<'_>| {
            found[start + order[nth]] = Some(record.copied());
        };
        Self::visit_sorted(self, &sorted, visit).map_err(Error::into)
    }

    fn get(&self, revision: Revision) -> std::result::Result<Option<Record>, RecordsError> {
        Self::get(self, revision).map_err(Error::into)
    }

    fn scan(
        &self,
        from: Revision,
        until: Revision,
        visit: &mut dyn FnMut(Revision, RawRecord<'_>) -> ControlFlow<()>,
    ) -> std::result::Result<(), RecordsError> {
        Self::scan(self, from, until, visit).map_err(Error::into)
    }

    fn scan_all(&self, parts: &mut [&mut VisitPart<'_>]) -> std::result::Result<(), RecordsError> {
        Self::scan_all(self, parts).map_err(Error::into)
    }

    fn run_in_parallel(&self, work: &(dyn Fn() + Sync)) {
        run_on_two_threads(work);
    }
}

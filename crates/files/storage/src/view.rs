//! A read-only snapshot of the database file at one commit, shared by any number of readers.
//!
//! A view holds a redb read transaction, so all its data belongs to one raft index. While a view exists, the file
//! cannot reuse the pages visible to it. Keep a view only for the duration of one response.

use std::{
    ops::{ControlFlow, Range},
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use etched_mvcc::{RawRecord, Record, Records, RecordsError, Revision, VisitPart};
use redb::{ReadOnlyTable, ReadableDatabase, ReadableTable, ReadableTableMetadata};

use crate::{
    blocks::{BlockTables, DirectReads},
    codec::{self, Bounds, END, FileState, VisitStored, VisitStoredAt},
    error::{Error, Result},
    file::{OpenFile, table_definition},
    guard::ErrorGuard,
    old_formats::RowTables,
    parallel::run_on_two_threads,
    prefetch,
    types::{Applied, Counts, FORMAT_VERSION, Table},
};

/// Revisions count as close together if they are within [`SCAN_GAP_BYTES`] of average records, and at most this far
/// apart.
const SCAN_GAP_MAX: u64 = 20;
const SCAN_GAP_BYTES: u64 = 6 << 10;
/// Batch sizes for reading many records with a cold page cache: the first batch, and all later ones.
const COLD_BATCHES: [usize; 2] = [8, 256];
/// A batch is prefetched if the previous batch had at least one cache miss per this many records.
const RECORDS_PER_MISS: usize = 16;

enum RecordTables {
    Blocks(BlockTables),
    /// Only in a file that is not written.
    OldFormat(RowTables),
}

/// The file at one commit.
pub struct View {
    // This field comes before `file`, because a table must be dropped before redb closes the database.
    records: RecordTables,
    rows: Vec<ReadOnlyTable<&'static [u8], &'static [u8]>>,
    state: FileState,
    file: Arc<OpenFile>,
}

impl std::fmt::Debug for View {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("View").field("state", &self.state).finish_non_exhaustive()
    }
}

impl OpenFile {
    /// Makes a view of the last write. Fails if a table's row count differs from the count recorded in `state`.
    pub(crate) fn view(self: &Arc<Self>, state: FileState) -> Result<View> {
        self.guard.read(|| {
            let read_txn = self.db().begin_read()?;
            let records = if self.format == FORMAT_VERSION {
                RecordTables::Blocks(BlockTables::open(&read_txn, state.spans)?)
            } else {
                RecordTables::OldFormat(RowTables::open(&read_txn, state.counts.records)?)
            };
            let mut rows = Vec::with_capacity(Table::ALL.len());
            let mut found = state.counts;
            for (table, count) in Table::ALL.into_iter().zip(&mut found.rows) {
                let opened = read_txn.open_table(table_definition(table))?;
                *count = opened.len()?;
                rows.push(opened);
            }
            if found != state.counts {
                let what = format!("row counts are {found:?}, committed were {:?}", state.counts);
                return Err(redb::Error::Corrupted(what));
            }
            Ok(View { records, rows, state, file: Arc::clone(self) })
        })
    }
}

impl View {
    pub(crate) fn guard(&self) -> &ErrorGuard {
        &self.file.guard
    }

    pub(crate) const fn state(&self) -> &FileState {
        &self.state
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
        let mut found = None;
        self.visit_batch(&[revision], &mut |_, record| found = Some(record.copied()))?;
        Ok(found)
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

    /// The most recently written spans, up to half of redb's cache, are read through redb. They are the most likely to
    /// be read, and that cache is faster than the file. A database of that size is read only through redb.
    fn direct_reads(&self) -> DirectReads<'_> {
        let FileState { record_bytes, spans, .. } = &self.state;
        let bytes = record_bytes + spans.dead_bytes;
        let cached_spans = self.file.cache_bytes as u64 / 2 / (bytes / spans.spans.max(1)).max(1);
        let end_id =
            if cached_spans < spans.spans { spans.next_id.saturating_sub(cached_spans) } else { 0 };
        DirectReads { pages: &self.file.pages, end_id }
    }

    pub(crate) fn scan_stored(
        &self,
        revisions: Range<Revision>,
        visit: &mut VisitStored<'_>,
    ) -> Result<()> {
        self.file.guard.read(|| match &self.records {
            _ if revisions.is_empty() => Ok(()),
            RecordTables::Blocks(tables) => tables.scan(self.direct_reads(), revisions, visit),
            RecordTables::OldFormat(tables) => tables.scan(revisions, visit),
        })
    }

    fn visit_stored(&self, revisions: &[Revision], visit: &mut VisitStoredAt<'_>) -> Result<()> {
        self.file.guard.read(|| match &self.records {
            RecordTables::Blocks(tables) => {
                tables.visit_sorted(self.direct_reads(), revisions, visit)
            }
            RecordTables::OldFormat(tables) => tables.visit_sorted(revisions, visit),
        })
    }

    /// Returns `None` if there are no records.
    pub(crate) fn bounds(&self) -> Result<Option<Bounds>> {
        self.file.guard.read(|| match &self.records {
            RecordTables::Blocks(tables) => tables.bounds(),
            RecordTables::OldFormat(tables) => tables.bounds(),
        })
    }

    /// Verifies all blocks, including the dead records and the padding, which a scan does not read.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub fn verify_blocks(&self) -> Result<()> {
        self.file.guard.read(|| match &self.records {
            RecordTables::Blocks(tables) => tables.verify_blocks(),
            RecordTables::OldFormat(_) => Ok(()),
        })
    }

    /// Calls `visit` for every record in `from..until`, in order, until it breaks.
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
        let mut buffer = Vec::new();
        self.scan_stored(from..until, &mut |revision, stored| {
            Ok(visit(revision, codec::unpack_record(revision, stored, &mut buffer)?))
        })
    }

    /// Like [`scan`](Self::scan), but visits all records, and checks their number.
    ///
    /// # Errors
    /// As [`scan`](Self::scan).
    pub fn scan_counted(
        &self,
        visit: &mut dyn FnMut(Revision, RawRecord<'_>) -> ControlFlow<()>,
    ) -> Result<()> {
        let mut count = 0;
        let mut flow = ControlFlow::Continue(());
        self.scan(Revision::default(), END, &mut |revision, record| {
            count += 1;
            flow = visit(revision, record);
            flow
        })?;
        if flow.is_break() { Ok(()) } else { self.check_records(count) }
    }

    /// Calls `visit` with the position in `revisions` and the record, for each revision that exists. `revisions` must
    /// be in ascending order.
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
            return self.visit_batch(revisions, visit);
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
            self.visit_batch(batch, &mut |position, record| visit(first + position, record))?;
            first = end;
            has_missed = (self.misses() - before) as usize * RECORDS_PER_MISS >= batch.len();
        }
        Ok(())
    }

    fn visit_batch(
        &self,
        revisions: &[Revision],
        visit: &mut dyn FnMut(usize, RawRecord<'_>),
    ) -> Result<()> {
        let mut buffer = Vec::new();
        self.visit_stored(revisions, &mut |position, stored| {
            visit(position, codec::unpack_record(revisions[position], stored, &mut buffer)?);
            Ok(())
        })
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
            if rows.len() as u64 != expected {
                let what = format!("has {} rows, committed were {expected}", rows.len());
                return Err(guard.damaged(format!("table {} {what}", table.name())));
            }
            Ok(rows)
        })
    }

    /// Returns the revision of the last record.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub fn last(&self) -> Result<Option<Revision>> {
        Ok(self.bounds()?.map(|bounds| bounds.last_live))
    }

    /// Fails when `found` is not the number of records committed.
    ///
    /// # Errors
    /// [`Error::Damaged`].
    pub(crate) fn check_records(&self, found: u64) -> Result<()> {
        let expected = self.state.counts.records;
        if found == expected {
            return Ok(());
        }
        Err(self.file.guard.damaged(format!("it has {found} records, committed were {expected}")))
    }
}

impl Records for View {
    fn prefetch(&self, revisions: &[Revision]) {
        prefetch::read_all(revisions, |revision| {
            let before = self.misses();
            // The guard stores any error, and the read that needs the record reports it.
            self.visit_stored(&[*revision], &mut |_, _| Ok(())).is_ok() && self.misses() > before
        });
    }

    fn scan_gap_max(&self) -> i64 {
        let mean = self.state.record_bytes / self.state.counts.records.max(1);
        (SCAN_GAP_BYTES / mean.max(1)).clamp(1, SCAN_GAP_MAX).cast_signed()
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

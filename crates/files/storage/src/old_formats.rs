//! Reads the records of store formats 1 to 3, for their conversion and for tools that do not change the file.
//!
//! ```text
//! stored record  [ 64 KiB | 64 KiB | 16 KiB | 4 KiB | rest ]
//!                 └────── table `key_parts` ───────┘  └ table `key`, with the number of parts
//! ```
//! Each record is a row of the table `key`. Format 3 splits a record that is larger than a page. The joined parts, and
//! all other tables, have the same form as in format 4.

use std::ops::Bound::{self, Excluded, Unbounded};
use std::ops::Range;

use etched_mvcc::Revision;
use redb::{
    ReadOnlyTable, ReadTransaction, ReadableTable, ReadableTableMetadata, TableDefinition,
    TableError,
};

use crate::codec::{self, Bounds, REVISION_BYTES, RevisionKey, VisitStored, VisitStoredAt};

type Result<T> = std::result::Result<T, redb::Error>;
/// The revision, and the number of the part.
type PartKey = [u8; REVISION_BYTES + 2];

/// Only the old formats have a table of this name.
pub(crate) const RECORDS_TABLE: &str = "key";
pub(crate) const RECORDS: TableDefinition<'static, RevisionKey, &[u8]> =
    TableDefinition::new(RECORDS_TABLE);
/// This table is absent from a file that never held a large record.
pub(crate) const PARTS: TableDefinition<'static, &PartKey, &[u8]> =
    TableDefinition::new("key_parts");
/// The flags of a row that refers to parts.
pub(crate) const FLAG_SPLIT: u8 = 4;

/// The tables of records in an old file.
pub(crate) struct RowTables {
    records: ReadOnlyTable<RevisionKey, &'static [u8]>,
    parts: Option<ReadOnlyTable<&'static PartKey, &'static [u8]>>,
}

impl RowTables {
    pub(crate) fn open(read_txn: &ReadTransaction, committed: u64) -> Result<Self> {
        let records = read_txn.open_table(RECORDS)?;
        let found = records.len()?;
        if found != committed {
            let what = format!("table key has {found} rows, committed were {committed}");
            return Err(redb::Error::Corrupted(what));
        }
        let parts = match read_txn.open_table(PARTS) {
            Err(TableError::TableDoesNotExist(_)) => None,
            opened => Some(opened?),
        };
        Ok(Self { records, parts })
    }

    pub(crate) fn bounds(&self) -> Result<Option<Bounds>> {
        let first = self.records.first()?.map(|(key, _)| key.value());
        let ends = first.zip(self.last_within(Unbounded)?);
        Ok(ends.map(|(first, last)| Bounds { first, last, last_live: last }))
    }

    /// Visits the records in `from..until`, in order.
    ///
    /// A leaf that was overwritten with another leaf still holds valid records, so a scan would silently jump to their
    /// revisions. To detect this, the scan looks up the preceding record from the root whenever it enters a leaf.
    pub(crate) fn scan(
        &self,
        Range { start: from, end: until }: Range<Revision>,
        visit: &mut VisitStored<'_>,
    ) -> Result<()> {
        let mut last = self.last_within(Excluded(from))?;
        let mut last_end = None;
        let mut joined = Vec::new();
        for row in self.records.range((last.map_or(Unbounded, Excluded), Unbounded))? {
            let (key, stored) = row?;
            let revision = key.value();
            if revision < from || last >= Some(revision) {
                return Err(damaged(revision, "is out of order"));
            }
            // The values in a leaf are adjacent in memory, so a jump in the address indicates a new leaf.
            let Range { start, end } = stored.value().as_ptr_range();
            if last_end.replace(end) != Some(start) {
                self.check_previous(Excluded(revision), last)?;
            }
            last = Some(revision);
            if revision >= until
                || visit(revision, self.join(revision, stored.value(), &mut joined)?)?.is_break()
            {
                return Ok(());
            }
        }
        self.check_previous(Unbounded, last)
    }

    pub(crate) fn visit_sorted(
        &self,
        revisions: &[Revision],
        visit: &mut VisitStoredAt<'_>,
    ) -> Result<()> {
        let mut joined = Vec::new();
        for (position, &revision) in revisions.iter().enumerate() {
            if let Some(row) = self.records.get(revision)? {
                visit(position, self.join(revision, row.value(), &mut joined)?)?;
            }
        }
        Ok(())
    }

    fn last_within(&self, end: Bound<Revision>) -> Result<Option<Revision>> {
        Ok(self.records.upper_bound(end)?.peek_prev()?.map(|(key, _)| key.value()))
    }

    fn check_previous(&self, end: Bound<Revision>, previous: Option<Revision>) -> Result<()> {
        if self.last_within(end)? == previous {
            return Ok(());
        }
        Err(damaged(previous.unwrap_or_default(), "is followed by a gap"))
    }

    /// Returns the verified stored record for a row of the table `key`.
    fn join<'a>(
        &self,
        revision: Revision,
        row: &'a [u8],
        joined: &'a mut Vec<u8>,
    ) -> Result<&'a [u8]> {
        codec::verify_record(revision, row)?;
        let [_, _, _, _, FLAG_SPLIT, low, high, rest @ ..] = row else { return Ok(row) };
        joined.clear();
        let mut key = PartKey::default();
        key[..REVISION_BYTES].copy_from_slice(&codec::revision_bytes(revision));
        for number in 0..u16::from_le_bytes([*low, *high]) {
            key[REVISION_BYTES..].copy_from_slice(&number.to_be_bytes());
            let part = self.parts.as_ref().map(|parts| parts.get(&key)).transpose()?.flatten();
            joined.extend(part.ok_or_else(|| damaged(revision, "lacks a part"))?.value());
        }
        joined.extend_from_slice(rest);
        codec::verify_record(revision, joined)?;
        Ok(joined)
    }
}

fn damaged(Revision { main, sub }: Revision, what: &str) -> redb::Error {
    redb::Error::Corrupted(format!("record {main}.{sub} {what}"))
}

//! The rows that describe a span, and the rule that decides where a span ends.

use std::ops::{Bound, Range};

use etched_mvcc::Revision;
use redb::{AccessGuard, ReadableTable};

use super::{BLOCK_BYTES, BLOCK_HEAD_BYTES, BlockKey};
use crate::codec::{self, REVISION_BYTES, RevisionKey};
use crate::trees::BLOCK as PAGE_BYTES;

pub(super) const SPANS_TABLE: &str = "spans";
pub(super) const ENTRIES_TABLE: &str = "span_entries";

/// A span ends before a record that would take it past this size. A larger record has a span to itself.
pub(super) const SPAN_BYTES_MAX: usize = 8 * BLOCK_BYTES;
/// A span also ends at this many records, so that its entries fit into one page.
const ENTRIES_MAX: usize = 336;
const ENTRY_BYTES: usize = 12;

/// A row of the table `spans`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Span {
    pub(super) first: Revision,
    pub(super) id: u64,
    /// The total length of the stored records, including the dead ones.
    pub(super) bytes: usize,
    pub(super) count: usize,
    /// The [`weight`] of the dead records.
    pub(super) dead_bytes: u64,
    /// One bit for each entry.
    marks: [u8; ENTRIES_MAX / 8],
}

/// Returns the bytes that a stored record of this length adds to the totals of the file.
pub(super) const fn weight(length: usize) -> u64 {
    (REVISION_BYTES + length) as u64
}

/// Returns `bytes` of a span, rounded up to fill the pages of their blocks. redb's pages have a power of two as their
/// size.
pub(super) fn padded(bytes: usize) -> usize {
    if bytes > BLOCK_BYTES {
        return bytes.next_multiple_of(BLOCK_BYTES);
    }
    (bytes + BLOCK_HEAD_BYTES).next_power_of_two().max(PAGE_BYTES) - BLOCK_HEAD_BYTES
}

impl Span {
    pub(super) const fn new(first: Revision, id: u64) -> Self {
        Self { first, id, bytes: 0, count: 0, dead_bytes: 0, marks: [0; _] }
    }

    /// Returns the last span that begins within `end`.
    pub(super) fn last_within(
        spans: &impl ReadableTable<RevisionKey, &'static [u8]>,
        end: Bound<Revision>,
    ) -> Result<Option<Self>, redb::Error> {
        let row = spans.upper_bound(end)?.peek_prev()?;
        row.map(|(first, stored)| Self::decode(first.value(), stored.value())).transpose()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let numbers = [self.id, self.bytes as u64, self.count as u64, self.dead_bytes];
        let value = [numbers.map(u64::to_le_bytes).as_flattened(), &self.marks].concat();
        codec::encode_row(SPANS_TABLE, &codec::revision_bytes(self.first), &value)
    }

    pub(crate) fn decode(first: Revision, stored: &[u8]) -> Result<Self, redb::Error> {
        let value = codec::decode_row(SPANS_TABLE, &codec::revision_bytes(first), stored)?;
        let parse = || {
            let (numbers, marks) = value.split_last_chunk()?;
            let (&[id, bytes, count, dead_bytes], []) = numbers.as_chunks() else { return None };
            let [id, bytes, count, dead_bytes] =
                [id, bytes, count, dead_bytes].map(u64::from_le_bytes);
            let bytes = u32::try_from(bytes).ok()? as usize;
            let count = (1..=ENTRIES_MAX as u64).contains(&count).then_some(count as usize)?;
            let span = Self { first, id, bytes, count, dead_bytes, marks: *marks };
            (dead_bytes <= span.weight()).then_some(span)
        };
        parse().ok_or_else(|| damaged(first, "does not parse"))
    }

    /// The [`weight`] of all records, including the dead ones.
    pub(super) const fn weight(&self) -> u64 {
        (self.bytes + self.count * REVISION_BYTES) as u64
    }

    pub(super) const fn is_live(&self, number: usize) -> bool {
        self.marks[number / 8] >> (number % 8) & 1 == 0
    }

    pub(super) const fn mark_dead(&mut self, number: usize, length: usize) {
        self.marks[number / 8] |= 1 << (number % 8);
        self.dead_bytes += weight(length);
    }

    /// Returns whether merging the span with its neighbours would save little.
    pub(super) const fn is_half_full(&self) -> bool {
        2 * self.count >= ENTRIES_MAX || 2 * self.bytes >= SPAN_BYTES_MAX
    }

    /// Returns whether a stored record of this length belongs at the end of the span. A span of small records ends
    /// where a page is full, so that it needs little padding.
    pub(super) fn accepts(&self, revision: Revision, length: usize) -> bool {
        let is_long = 2 * self.count >= ENTRIES_MAX;
        let bytes_max = if is_long { padded(self.bytes) } else { SPAN_BYTES_MAX };
        self.count < ENTRIES_MAX
            && self.bytes + length <= bytes_max
            && self.distance(revision).is_some()
    }

    /// Returns the entry for a record that the span accepts, and that ends at `end`.
    pub(super) fn entry(&self, revision: Revision, end: usize) -> [[u8; 4]; 3] {
        let [main, sub] = self.distance(revision).expect("the span accepts the record");
        let end = u32::try_from(end).expect("a record is smaller than 2 GiB");
        [main, sub, end].map(u32::to_le_bytes)
    }

    /// Returns a revision relative to the first one. The sub revision is relative only within the first main revision.
    fn distance(&self, revision: Revision) -> Option<[u32; 2]> {
        let main = revision.main - self.first.main;
        let sub = if main == 0 { revision.sub - self.first.sub } else { revision.sub };
        Some([main.try_into().ok()?, sub.try_into().ok()?])
    }

    /// Returns the range of the span's bytes in the block that holds the byte at `offset`, and that block's key.
    pub(super) fn block_at(&self, offset: usize) -> (Range<usize>, BlockKey) {
        let start = offset - offset % BLOCK_BYTES;
        let end = self.bytes.min(start + BLOCK_BYTES);
        let mut key = BlockKey::default();
        key[..8].copy_from_slice(&self.id.to_be_bytes());
        key[8..].copy_from_slice(&(end as u32).to_be_bytes());
        (start..end, key)
    }

    /// Returns a part of a block, given the block's row.
    pub(super) fn part_of<'a>(
        &self,
        block: &'a Option<AccessGuard<'_, &'static [u8]>>,
        part: Range<usize>,
    ) -> Result<&'a [u8], redb::Error> {
        let bytes = block.as_ref().and_then(|block| block.value().get(part));
        bytes.ok_or_else(|| damaged(self.first, "lacks a block"))
    }

    pub(crate) fn encode_entries(&self, entries: &[u8]) -> Vec<u8> {
        codec::encode_row(ENTRIES_TABLE, &self.id.to_be_bytes(), entries)
    }
}

/// A row of the table `span_entries`: the revision and the end offset of each record of a span.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Entries<'a> {
    first: Revision,
    span_bytes: usize,
    rows: &'a [[u8; ENTRY_BYTES]],
}

impl<'a> Entries<'a> {
    pub(super) fn from_row(
        span: &Span,
        row: &'a Option<AccessGuard<'_, &'static [u8]>>,
    ) -> Result<Self, redb::Error> {
        let row = row.as_ref().ok_or_else(|| damaged(span.first, "has no entries"))?;
        Self::decode(span, row.value())
    }

    pub(super) fn from_unverified_row(
        span: &Span,
        row: &'a Option<AccessGuard<'_, &'static [u8]>>,
    ) -> Result<Self, redb::Error> {
        let value = row.as_ref().and_then(|row| row.value().get(codec::ROW_HEAD..));
        Self::parse(span, value.unwrap_or_default())
    }

    pub(crate) fn decode(span: &Span, stored: &'a [u8]) -> Result<Self, redb::Error> {
        Self::parse(span, codec::decode_row(ENTRIES_TABLE, &span.id.to_be_bytes(), stored)?)
    }

    fn parse(span: &Span, value: &'a [u8]) -> Result<Self, redb::Error> {
        match value.as_chunks() {
            (rows, []) if rows.len() == span.count => {
                Ok(Self { first: span.first, span_bytes: span.bytes, rows })
            }
            _ => Err(damaged(span.first, "has the wrong number of entries")),
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.rows.len()
    }

    pub(super) const fn as_bytes(&self) -> &'a [u8] {
        self.rows.as_flattened()
    }

    pub(crate) fn revision(&self, number: usize) -> Revision {
        self.revision_in(&self.rows[number])
    }

    fn revision_in(&self, entry: &[u8; ENTRY_BYTES]) -> Revision {
        let main = i64::from(field(entry, 0));
        let sub = i64::from(field(entry, 1));
        let first_sub = if main == 0 { self.first.sub } else { 0 };
        Revision { main: self.first.main.saturating_add(main), sub: first_sub.saturating_add(sub) }
    }

    pub(super) fn last(&self) -> Revision {
        self.revision(self.len() - 1)
    }

    /// Returns the number of entries below `revision`.
    pub(crate) fn count_below(&self, revision: Revision) -> usize {
        self.rows.partition_point(|entry| self.revision_in(entry) < revision)
    }

    /// Returns the number of a revision's entry. The `likely` number is tried before a search.
    pub(super) fn find(&self, revision: Revision, likely: usize) -> Option<usize> {
        let matches = |number: &usize| *number < self.len() && self.revision(*number) == revision;
        Some(likely).filter(matches).or_else(|| Some(self.count_below(revision)).filter(matches))
    }

    /// Returns the offset in the span at which the first `count` records end.
    pub(super) fn end_of(&self, count: usize) -> usize {
        let end = count.checked_sub(1).map_or(0, |last| field(&self.rows[last], 2));
        self.span_bytes.min(end as usize)
    }

    /// Returns where a record lies in the span. The range is always within the span. If the entry is wrong, the
    /// record's checksum does not match.
    pub(crate) fn extent(&self, number: usize) -> Range<usize> {
        let start = self.end_of(number);
        start..start.max(self.end_of(number + 1))
    }
}

fn field(entry: &[u8; ENTRY_BYTES], nth: usize) -> u32 {
    u32::from_le_bytes(entry.as_chunks().0[nth])
}

pub(super) fn damaged(first: Revision, what: &str) -> redb::Error {
    redb::Error::Corrupted(format!("the span at record {}.{} {what}", first.main, first.sub))
}

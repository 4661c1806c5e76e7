//! Changes the spans within one write transaction: appends records, marks them as dead, and rewrites spans.

use std::ops::Bound::{Included, Unbounded};
use std::ops::RangeInclusive;

use etched_mvcc::Revision;
use redb::{ReadableTable, Table, WriteTransaction};

use super::span::{Entries, Span, padded, weight};
use super::{BLOCK_BYTES, BLOCKS, BlockKey, ENTRIES, SPANS};
use crate::codec::{self, FileState, RevisionKey};
use crate::encoded::NewRecord;

type Result<T> = std::result::Result<T, redb::Error>;

/// The tables of records in a write transaction. Every change also updates the totals in `state`.
pub(crate) struct SpanWriter<'t> {
    spans: Table<'t, RevisionKey, &'static [u8]>,
    entries: Table<'t, u64, &'static [u8]>,
    blocks: Table<'t, &'static BlockKey, &'static [u8]>,
    state: &'t mut FileState,
}

/// A span that is being filled. Its full blocks are already in their table.
struct OpenSpan {
    span: Span,
    entries: Vec<u8>,
    last_block: Vec<u8>,
}

impl<'t> SpanWriter<'t> {
    pub(crate) fn open(write_txn: &'t WriteTransaction, state: &'t mut FileState) -> Result<Self> {
        Ok(Self {
            spans: write_txn.open_table(SPANS)?,
            entries: write_txn.open_table(ENTRIES)?,
            blocks: write_txn.open_table(BLOCKS)?,
            state,
        })
    }

    /// Appends records whose revisions ascend, and are above all entries.
    pub(crate) fn append<'a>(
        &mut self,
        records: impl Iterator<Item = (Revision, NewRecord<'a>)>,
    ) -> Result<()> {
        let mut open = None;
        let mut buffer = Vec::new();
        for (revision, record) in records {
            let stored = record.stored(revision, &mut buffer);
            if open.is_none() {
                open = self.reopen_last(revision, stored.len())?;
            }
            self.push(&mut open, revision, stored)?;
            self.state.counts.records += 1;
            self.state.record_bytes += weight(stored.len());
        }
        self.close(open)
    }

    /// Opens the last span, if it accepts the given record.
    fn reopen_last(&mut self, revision: Revision, length: usize) -> Result<Option<OpenSpan>> {
        let last = Span::last_within(&self.spans, Unbounded)?;
        let Some(span) = last.filter(|span| span.accepts(revision, length)) else {
            return Ok(None);
        };
        let entries = Entries::from_row(&span, &self.entries.get(span.id)?)?.as_bytes().to_vec();
        let mut last_block = Vec::new();
        let (bytes, key) = span.block_at(span.bytes);
        if !bytes.is_empty() {
            last_block.extend(span.part_of(&self.blocks.remove(&key)?, 0..bytes.len())?);
        }
        Ok(Some(OpenSpan { span, entries, last_block }))
    }

    fn push(
        &mut self,
        open: &mut Option<OpenSpan>,
        revision: Revision,
        mut stored: &[u8],
    ) -> Result<()> {
        self.close(open.take_if(|open| !open.span.accepts(revision, stored.len())))?;
        let open = open.get_or_insert_with(|| {
            let totals = &mut self.state.spans;
            totals.spans += 1;
            totals.next_id += 1;
            let span = Span::new(revision, totals.next_id - 1);
            OpenSpan { span, entries: Vec::new(), last_block: Vec::new() }
        });
        let entry = open.span.entry(revision, open.span.bytes + stored.len());
        open.entries.extend_from_slice(entry.as_flattened());
        open.span.count += 1;
        while !stored.is_empty() {
            let (part, rest) =
                stored.split_at(stored.len().min(BLOCK_BYTES - open.last_block.len()));
            stored = rest;
            open.last_block.extend_from_slice(part);
            open.span.bytes += part.len();
            if open.last_block.len() == BLOCK_BYTES {
                self.write_last_block(open)?;
            }
        }
        Ok(())
    }

    /// The padding gives each block a leaf of its own, so redb never copies a block to change its neighbour.
    fn write_last_block(&mut self, open: &mut OpenSpan) -> Result<()> {
        let OpenSpan { span, last_block, .. } = open;
        last_block.resize(padded(last_block.len()), 0);
        self.blocks.insert(&span.block_at(span.bytes - 1).1, last_block.as_slice())?;
        last_block.clear();
        Ok(())
    }

    fn close(&mut self, open: Option<OpenSpan>) -> Result<()> {
        let Some(mut open) = open else { return Ok(()) };
        if !open.last_block.is_empty() {
            self.write_last_block(&mut open)?;
        }
        let OpenSpan { span, entries, .. } = open;
        self.entries.insert(span.id, span.encode_entries(&entries).as_slice())?;
        self.spans.insert(span.first, span.encode().as_slice())?;
        Ok(())
    }

    /// Marks records as dead, and deletes the spans that have no live record left. Records that do not exist are
    /// skipped.
    pub(crate) fn remove(&mut self, revisions: &[Revision]) -> Result<()> {
        let mut sorted = revisions.to_vec();
        sorted.sort_unstable();
        let mut left = sorted.as_slice();
        while let Some(&next) = left.first() {
            let mut count = 1;
            if let Some(mut span) = Span::last_within(&self.spans, Included(next))? {
                count = count.max(self.mark(&mut span, left)?);
                if span.dead_bytes == span.weight() {
                    self.delete(&span, |_| {})?;
                } else {
                    self.spans.insert(span.first, span.encode().as_slice())?;
                }
            }
            left = &left[count..];
        }
        Ok(())
    }

    /// Marks the first of `revisions`, up to the end of the span. Returns how many those are.
    fn mark(&mut self, span: &mut Span, revisions: &[Revision]) -> Result<usize> {
        let row = self.entries.get(span.id)?;
        let entries = Entries::from_row(span, &row)?;
        let count = revisions.partition_point(|revision| *revision <= entries.last());
        for number in revisions[..count].iter().filter_map(|revision| entries.find(*revision, 0)) {
            if span.is_live(number) {
                let length = entries.extent(number).len();
                span.mark_dead(number, length);
                let state = &mut *self.state;
                state.counts.records = state.counts.records.saturating_sub(1);
                state.record_bytes = state.record_bytes.saturating_sub(weight(length));
                state.spans.dead_bytes += weight(length);
            }
        }
        Ok(count)
    }

    /// Deletes all rows of a span, and passes the contents of its blocks to `take`.
    fn delete(&mut self, span: &Span, mut take: impl FnMut(&[u8])) -> Result<()> {
        for offset in (0..span.bytes).step_by(BLOCK_BYTES) {
            let (bytes, key) = span.block_at(offset);
            take(span.part_of(&self.blocks.remove(&key)?, 0..bytes.len())?);
        }
        self.entries.remove(span.id)?;
        self.spans.remove(span.first)?;
        let totals = &mut self.state.spans;
        totals.spans = totals.spans.saturating_sub(1);
        totals.dead_bytes = totals.dead_bytes.saturating_sub(span.dead_bytes);
        self.state.activity.freed_bytes += span.weight();
        Ok(())
    }

    /// Replaces the spans that begin within `firsts` by full spans without dead records.
    pub(super) fn rewrite(&mut self, firsts: RangeInclusive<Revision>) -> Result<()> {
        let spans = self.read_spans(firsts)?.collect::<Result<Vec<_>>>()?;
        let mut open = None;
        let mut bytes = Vec::new();
        for span in spans {
            let row = self.entries.get(span.id)?;
            let entries = Entries::from_row(&span, &row)?;
            let live: Vec<_> = (0..entries.len())
                .filter(|number| span.is_live(*number))
                .map(|number| (entries.revision(number), entries.extent(number)))
                .collect();
            drop(row);
            bytes.clear();
            self.delete(&span, |block| bytes.extend_from_slice(block))?;
            for (revision, extent) in live {
                codec::verify_record(revision, &bytes[extent.clone()])?;
                self.push(&mut open, revision, &bytes[extent])?;
            }
        }
        self.close(open)
    }

    pub(super) fn read_spans(
        &self,
        firsts: RangeInclusive<Revision>,
    ) -> Result<impl Iterator<Item = Result<Span>>> {
        Ok(self.spans.range(firsts)?.map(|row| {
            let (first, stored) = row?;
            Span::decode(first.value(), stored.value())
        }))
    }

    pub(super) const fn dead_bytes(&self) -> u64 {
        self.state.spans.dead_bytes
    }
}

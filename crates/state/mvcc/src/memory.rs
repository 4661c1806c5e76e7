//! The memory table: records that are not in the store's file yet.
//!
//! ```text
//! apply ──push──> [chunk][chunk]..[chunk being filled] ──flushed(upto)──> dropped from the front
//! ```
//! Revisions only increase, so the table is a queue that supports binary search. Scanning readers share chunks with the
//! writer. If a reader holds the chunk that is being filled, the writer copies that chunk before appending.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::limit;
use crate::record::{Record, Revision};

/// Maximum number of records in a chunk.
const CHUNK_RECORDS: usize = limit(256, 3);
/// Memory that a record needs in addition to its own bytes: its place in the chunk, and the overhead of an allocation.
const RECORD_OVERHEAD: usize = size_of::<(Revision, Record)>() + 32;

/// Records in order, the newest last.
pub(crate) type Chunk = Arc<Vec<(Revision, Record)>>;

#[derive(Debug, Clone, Default)]
pub(crate) struct MemoryTable {
    /// No chunk is empty.
    chunks: VecDeque<Chunk>,
    bytes: usize,
}

/// Records evicted from the memory table. Dropping this value frees them, which can be slow, so drop it on a background
/// thread.
#[derive(Debug, Default)]
pub struct FlushedRecords(#[expect(dead_code, reason = "only held, to be dropped")] Vec<Chunk>);

impl MemoryTable {
    /// Adds the newest record.
    pub(crate) fn push(&mut self, revision: Revision, record: Record) {
        let last = self.chunks.back().and_then(|chunk| chunk.last()).map(|(last, _)| *last);
        assert!(last < Some(revision), "record {revision:?} is not newer than {last:?}");
        self.bytes += cost(&record);
        match self.chunks.back_mut() {
            Some(chunk) if chunk.len() < CHUNK_RECORDS => {
                Arc::make_mut(chunk).push((revision, record));
            }
            _ => {
                let mut chunk = Vec::with_capacity(CHUNK_RECORDS);
                chunk.push((revision, record));
                self.chunks.push_back(Arc::new(chunk));
            }
        }
    }

    pub(crate) fn get(&self, revision: Revision) -> Option<&Record> {
        let after = self.chunks.partition_point(|chunk| chunk[0].0 <= revision);
        let chunk = self.chunks.get(after.checked_sub(1)?)?;
        let position = chunk.binary_search_by_key(&revision, |(revision, _)| *revision).ok()?;
        Some(&chunk[position].1)
    }

    /// The oldest revision in memory. Storage has all earlier records.
    pub(crate) fn first(&self) -> Option<Revision> {
        self.chunks.front().map(|chunk| chunk[0].0)
    }

    /// The chunks that may hold revisions from `from` on.
    pub(crate) fn chunks_from(&self, from: Revision) -> Vec<Chunk> {
        let after = self.chunks.partition_point(|chunk| chunk[0].0 <= from);
        self.chunks.range(after.saturating_sub(1)..).cloned().collect()
    }

    /// Removes and returns the records up to and including `last`.
    pub(crate) fn take_until(&mut self, last: Revision) -> FlushedRecords {
        let mut taken = Vec::new();
        while let Some(chunk) = self.chunks.front_mut() {
            let flushed = chunk.partition_point(|(revision, _)| *revision <= last);
            self.bytes -= chunk[..flushed].iter().map(|(_, record)| cost(record)).sum::<usize>();
            if flushed < chunk.len() {
                if flushed > 0 {
                    let rest = Arc::new(chunk[flushed..].to_vec());
                    taken.push(std::mem::replace(chunk, rest));
                }
                break;
            }
            taken.extend(self.chunks.pop_front());
        }
        debug_assert_eq!(self.chunks.is_empty(), self.bytes == 0, "only records are counted");
        FlushedRecords(taken)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

fn cost(record: &Record) -> usize {
    record.bytes.len() + RECORD_OVERHEAD
}

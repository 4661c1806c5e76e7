//! Packs consecutive records into blocks, so that one disk operation writes many of them.
//!
//! ```text
//! table `spans`          first revision ──> ID, size, dead marks
//! table `span_entries`   ID ──────────────> revision and end offset of each record
//! table `blocks`         ID, end offset ──> [ a | b | c   ] [  c | d | e  ] [ e | f | padding ]
//! ```
//! A *span* is a few hundred kilobytes of consecutive records, cut into blocks. A removal only marks a record as dead.
//! The cleaner later rewrites the emptiest spans without their dead records.
//!
//! Invariants:
//! 1. The revisions of all entries ascend from span to span, and every span has a live record.
//! 2. No reader sees a dead record. The marks are committed with the applied index, so the order in which spans are
//!    cleaned cannot bring a deleted key back.
//! 3. A block's key is never used for other contents, because span IDs are not reused. `pages/positions` relies on this.
//!
//! The functions of this module report damage as [`redb::Error::Corrupted`].

mod clean;
mod read;
mod span;
mod write;

use redb::TableDefinition;

pub(crate) use clean::CleaningPlan;
pub(crate) use read::{BlockTables, DirectReads};
#[cfg(test)]
pub(crate) use span::{Entries, Span};
pub(crate) use write::SpanWriter;

use crate::codec::RevisionKey;
use crate::pages::{BLOCK_HEAD_BYTES, BLOCK_PAGE_BYTES, BlockKey};

pub(crate) const SPANS: TableDefinition<'static, RevisionKey, &[u8]> =
    TableDefinition::new(span::SPANS_TABLE);
pub(crate) const ENTRIES: TableDefinition<'static, u64, &[u8]> =
    TableDefinition::new(span::ENTRIES_TABLE);
pub(crate) const BLOCKS: TableDefinition<'static, &BlockKey, &[u8]> =
    TableDefinition::new("blocks");

/// The bytes of records in a full block.
const BLOCK_BYTES: usize = BLOCK_PAGE_BYTES - BLOCK_HEAD_BYTES;

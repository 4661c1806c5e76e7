//! The rows of the saved key index. `etched_mvcc` defines the contents of a block.
//!
//! ```text
//! table `key_index`   blocks:    stale | the saved index | an index whose save is in progress or was interrupted
//!                     removals:  stale | removals since the save of the saved index began ...
//! ```
//! Both kinds of rows are numbered without gaps.
//!
//! Invariant: a commit that removes a record covered by an index also records that removal in this table.

use std::ops::Range;

use etched_mvcc::Revision;
use prost::encoding::encode_varint;
use redb::{TableDefinition, WriteTransaction};

use crate::codec;
use crate::index_state::IndexState;

pub(crate) const TABLE: &str = "key_index";
pub(crate) const INDEX: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new(TABLE);

/// The fixed cost of reading one record at startup, expressed in bytes of record data.
const RECORD_COST: u64 = 256;

/// The kinds of rows.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RowKind {
    Block = 0,
    Removals = 1,
}

impl RowKind {
    pub(crate) fn key(self, number: u64) -> [u8; 9] {
        let mut key = [self as u8; 9];
        key[1..].copy_from_slice(&number.to_be_bytes());
        key
    }

    /// Writes a row of this kind, and returns its size.
    pub(crate) fn insert(
        self,
        write_txn: &WriteTransaction,
        number: u64,
        value: &[u8],
    ) -> Result<u64, redb::Error> {
        let key = self.key(number);
        let stored = codec::encode_row(TABLE, &key, value);
        write_txn.open_table(INDEX)?.insert(key.as_slice(), stored.as_slice())?;
        Ok((key.len() + stored.len()) as u64)
    }
}

impl IndexState {
    /// Records that a commit added `added` records and removed the records in `removed`. `bytes` is the total size of
    /// both.
    pub(crate) fn record_commit(
        &mut self,
        write_txn: &WriteTransaction,
        added: usize,
        removed: &[Revision],
        bytes: u64,
    ) -> Result<(), redb::Error> {
        let Some(newest) = self.saving.as_ref().or(self.saved.as_ref()) else { return Ok(()) };
        self.changed += bytes + RECORD_COST * (added + removed.len()) as u64;
        let mut row = Vec::new();
        let mut last = 0;
        for Revision { main, sub } in removed.iter().filter(|removed| **removed <= newest.through) {
            encode_varint(main.wrapping_sub(last).cast_unsigned(), &mut row);
            encode_varint(sub.cast_unsigned(), &mut row);
            last = *main;
        }
        if row.is_empty() { Ok(()) } else { self.append(write_txn, RowKind::Removals, &row) }
    }

    pub(crate) fn append(
        &mut self,
        write_txn: &WriteTransaction,
        kind: RowKind,
        value: &[u8],
    ) -> Result<(), redb::Error> {
        self.bytes += kind.insert(write_txn, self.rows[kind as usize].end, value)?;
        self.rows[kind as usize].end += 1;
        Ok(())
    }

    /// Returns the numbers of the rows of this kind that precede every live index.
    fn stale(&self, kind: RowKind) -> Range<u64> {
        let Range { start, end } = self.rows[kind as usize];
        match (self.saved.as_ref().or(self.saving.as_ref()), kind) {
            (None, _) => start..end,
            (Some(oldest), RowKind::Block) => start..oldest.blocks.start,
            (Some(oldest), RowKind::Removals) => start..oldest.first_removals,
        }
    }

    /// Returns the row numbers of the blocks that an interrupted save left after the blocks of the saved index.
    fn interrupted(&self) -> Range<u64> {
        let end = self.rows[RowKind::Block as usize].end;
        self.saved.as_ref().filter(|_| self.saving.is_none()).map_or(end, |saved| saved.blocks.end)
            ..end
    }

    pub(crate) fn has_stale_rows(&self) -> bool {
        !self.interrupted().is_empty()
            || !self.stale(RowKind::Block).is_empty()
            || !self.stale(RowKind::Removals).is_empty()
    }

    /// Removes up to `limit` stale rows of each kind.
    pub(crate) fn remove_stale(
        &mut self,
        write_txn: &WriteTransaction,
        limit: usize,
    ) -> Result<(), redb::Error> {
        let mut table = write_txn.open_table(INDEX)?;
        let mut removed = 0;
        let mut remove = |key: [u8; 9]| -> Result<(), redb::Error> {
            removed += table.remove(key.as_slice())?.map_or(0, |old| key.len() + old.value().len());
            Ok(())
        };
        for kind in [RowKind::Block, RowKind::Removals] {
            for number in self.stale(kind).take(limit) {
                remove(kind.key(number))?;
                self.rows[kind as usize].start = number + 1;
            }
        }
        for number in self.interrupted().rev().take(limit) {
            remove(RowKind::Block.key(number))?;
            self.rows[RowKind::Block as usize].end = number;
        }
        self.bytes = self.bytes.saturating_sub(removed as u64);
        Ok(())
    }
}

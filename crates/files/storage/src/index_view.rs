//! Reads the saved key index at startup.

use std::sync::Arc;

use etched_mvcc::{RecordsError, Revision, SavedIndex, VisitPart};
use prost::encoding::decode_varint;
use redb::{ReadOnlyTable, ReadableDatabase, ReadableTable};

use crate::codec;
use crate::error::Result;
use crate::file::OpenFile;
use crate::guard::ErrorGuard;
use crate::index_state::IndexExtent;
use crate::saved_index::{INDEX, RowKind, TABLE};
use crate::view::View;

/// The saved index at one commit. A [`View`] does not open the index table, so damage in that table does not affect
/// other readers.
pub(crate) struct IndexView {
    // This field comes before `view`, because a table must be dropped before redb closes the database.
    pub(crate) table: IndexTable,
    pub(crate) view: Arc<View>,
    pub(crate) index: IndexExtent,
}

/// Table `key_index` at one commit.
pub(crate) struct IndexTable(ReadOnlyTable<&'static [u8], &'static [u8]>);

impl IndexTable {
    pub(crate) fn open(file: &OpenFile) -> Result<Self> {
        let failed = |error: redb::Error| file.guard.redb("read", error);
        file.guard.run(|| {
            let read_txn = file.db().begin_read().map_err(|error| failed(error.into()))?;
            read_txn.open_table(INDEX).map(Self).map_err(|error| failed(error.into()))
        })
    }

    pub(crate) fn row(&self, guard: &ErrorGuard, kind: RowKind, number: u64) -> Result<Vec<u8>> {
        let key = kind.key(number);
        guard.run(|| {
            let found = self.0.get(key.as_slice()).map_err(|error| guard.redb("read", error))?;
            let stored =
                found.ok_or_else(|| guard.damaged("a row of table key_index is missing"))?;
            let value = codec::decode_row(TABLE, &key, stored.value());
            value.map(<[u8]>::to_vec).map_err(|error| guard.damaged(error.to_string()))
        })
    }
}

impl IndexView {
    fn row(&self, kind: RowKind, number: u64) -> Result<Vec<u8>> {
        self.table.row(self.view.guard(), kind, number)
    }
}

impl SavedIndex for IndexView {
    fn blocks(&self) -> u64 {
        self.index.blocks.end - self.index.blocks.start
    }

    fn block(&self, number: u64) -> std::result::Result<Vec<u8>, RecordsError> {
        Ok(self.row(RowKind::Block, self.index.blocks.start + number)?)
    }

    fn removed(&self) -> std::result::Result<Vec<Revision>, RecordsError> {
        let mut removed = Vec::new();
        let end = self.view.state().index.rows[RowKind::Removals as usize].end;
        for number in self.index.first_removals..end {
            let row = self.row(RowKind::Removals, number)?;
            let mut left = &row[..];
            let mut main = 0_i64;
            while !left.is_empty() {
                let (Ok(step), Ok(sub)) = (decode_varint(&mut left), decode_varint(&mut left))
                else {
                    return Err(self
                        .view
                        .guard()
                        .damaged("a row of removals does not parse")
                        .into());
                };
                main = main.wrapping_add(step.cast_signed());
                removed.push(Revision { main, sub: sub.cast_signed() });
            }
        }
        Ok(removed)
    }

    fn scan_newer(
        &self,
        parts: &mut [&mut VisitPart<'_>],
    ) -> std::result::Result<(), RecordsError> {
        let Revision { main, sub } = self.index.through;
        let from = Revision { main, sub: sub.saturating_add(1) };
        Ok(self.view.scan_from(from, parts).map(drop)?)
    }

    fn records(&self) -> u64 {
        self.view.counts().records
    }
}

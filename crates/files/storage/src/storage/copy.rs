//! Reads the contents of a view in their stored form, to copy them into a new file.

use std::ops::{ControlFlow, Range};

use etched_mvcc::Revision;

use crate::codec::END;
use crate::encoded::NewRecord;
use crate::error::Result;
use crate::types::{RowChange, Table};
use crate::view::View;

/// Consecutive records.
#[derive(Default, PartialEq, Eq)]
pub(super) struct RecordBatch {
    pub(super) bytes: Vec<u8>,
    extents: Vec<(Revision, Range<usize>)>,
}

impl RecordBatch {
    /// Reads about `limit` bytes of records, starting at `from`.
    pub(super) fn read(view: &View, from: Revision, limit: usize) -> Result<Self> {
        let mut batch = Self::default();
        view.scan_stored(from..END, &mut |revision, stored| {
            let start = batch.bytes.len();
            batch.bytes.extend_from_slice(stored);
            batch.extents.push((revision, start..batch.bytes.len()));
            let is_full = batch.bytes.len() >= limit;
            Ok(if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        Ok(batch)
    }

    pub(super) const fn revision_after(last: Revision) -> Revision {
        Revision { sub: last.sub + 1, ..last }
    }

    /// Returns the revision at which the next batch starts, or `None` if this batch is empty.
    pub(super) fn end(&self) -> Option<Revision> {
        self.extents.last().map(|(last, _)| Self::revision_after(*last))
    }

    pub(super) fn records(&self) -> impl Iterator<Item = (Revision, NewRecord<'_>)> {
        let extents = self.extents.iter();
        extents.map(|(at, extent)| (*at, NewRecord::Encoded(&self.bytes[extent.clone()])))
    }
}

/// Returns the rows of all tables other than the records.
pub(super) fn all_rows(view: &View) -> Result<Vec<RowChange>> {
    let mut rows = Vec::new();
    for table in Table::ALL {
        rows.extend(view.rows(table)?.into_iter().map(|(key, value)| (table, key, Some(value))));
    }
    Ok(rows)
}

//! Removes records, and repacks the remaining rows between them into full pages.
//!
//! ```text
//! before  [ a x b ] [ x x c ] [ d x e ] [ x f x ]      x is removed
//! after   [ a b c ] [ d e f ]
//! ```
//! New records are appended to the end of the table, so nothing else fills the gaps, and redb merges a leaf only when
//! it is less than a third full. A removal rewrites its leaf anyway, so repacking usually writes fewer pages.
//!
//! Invariant: a run of adjacent rows is repacked only if that writes at most one page per removed record.
//! `storage/space` relies on this.

use std::ops::Bound::Included;

use etched_mvcc::Revision;
use redb::{ReadableTable, Table, WriteTransaction};

use crate::{
    codec::{self, FileState, REVISION_BYTES, RevisionKey},
    file::RECORDS,
    pages::BLOCK,
    parts::{self, PARTS, ROW_BYTES_MAX},
};

/// A run ends when more than this many bytes of rows follow without a removal.
const GAP_BYTES: usize = 4 * BLOCK;
/// Bytes of a leaf that are not rows.
const LEAF_HEAD_BYTES: usize = 4;
/// Per-row overhead in a leaf, in bytes: the key, and the end offset of the value.
const ROW_HEAD_BYTES: usize = REVISION_BYTES + 4;
/// The first and last leaf of a run may also contain rows outside the run.
const BORDER_PAGES: usize = 2;

type Records<'a> = Table<'a, RevisionKey, &'static [u8]>;

/// Removes records and updates the counts in `state`. Missing records are skipped. Pages end up full only if
/// `revisions` is in ascending order.
pub(crate) fn remove_records(
    write_txn: &WriteTransaction,
    state: &mut FileState,
    mut revisions: &[Revision],
) -> Result<(), redb::Error> {
    let mut table = write_txn.open_table(RECORDS)?;
    let mean_bytes = state.record_bytes / state.counts.records.max(1);
    let gap_max = GAP_BYTES as u64 / mean_bytes.max(1);
    let mut run = Run::default();
    let mut parts_table = None;
    while !revisions.is_empty() {
        let count = run.read(&table, revisions, gap_max)?;
        revisions = &revisions[count..];
        run.write(&mut table)?;
        for removed in &run.removed {
            let mut bytes = (REVISION_BYTES + removed.row_bytes) as u64;
            if let Some(count) = removed.parts {
                let parts_table = match &mut parts_table {
                    Some(opened) => opened,
                    None => parts_table.insert(write_txn.open_table(PARTS)?),
                };
                bytes += parts::remove(parts_table, removed.revision, count)?;
            }
            state.counts.records = state.counts.records.saturating_sub(1);
            state.record_bytes = state.record_bytes.saturating_sub(bytes);
        }
    }
    Ok(())
}

struct Removed {
    revision: Revision,
    row_bytes: usize,
    parts: Option<u16>,
}

/// A sequence of adjacent rows that begins and ends with a removed row. It holds at most [`GAP_BYTES`] of remaining
/// rows per removed row.
#[derive(Default)]
struct Run {
    removed: Vec<Removed>,
    /// Revision and value length of each row that is kept.
    kept: Vec<(Revision, usize)>,
    /// The concatenated values of the kept rows.
    values: Vec<u8>,
}

impl Run {
    /// Reads the run that starts at `revisions[0]`, and returns how many of `revisions` the run covers (at least one).
    /// The run ends if the next revision to remove is more than `gap_max` ahead, because scanning that far would read
    /// pages needlessly.
    fn read(
        &mut self,
        table: &Records<'_>,
        revisions: &[Revision],
        gap_max: u64,
    ) -> Result<usize, redb::StorageError> {
        self.removed.clear();
        self.kept.clear();
        self.values.clear();
        let mut count = 0;
        let mut gap_bytes = 0;
        let mut kept = 0;
        for row in table.range(revisions[0]..)? {
            let (key, value) = row?;
            let revision = key.value();
            let value = value.value();
            let wanted = revisions[count];
            if revision == wanted {
                let parts = codec::decode_split_row(revision, value).map(|(count, _)| count);
                self.removed.push(Removed { revision, row_bytes: value.len(), parts });
                count += 1;
                gap_bytes = 0;
                kept = self.kept.len();
                if revisions.get(count).is_none_or(|next| next.main.abs_diff(wanted.main) > gap_max)
                {
                    break;
                }
                continue;
            }
            gap_bytes += ROW_HEAD_BYTES + value.len();
            // Multi-page rows come from older formats and never share a leaf.
            if revision > wanted || gap_bytes > GAP_BYTES || value.len() > ROW_BYTES_MAX {
                break;
            }
            self.kept.push((revision, value.len()));
            self.values.extend_from_slice(value);
        }
        self.kept.truncate(kept);
        Ok(count.max(1))
    }

    /// Returns the number of leaves needed for the kept rows.
    fn pages(&self) -> usize {
        let mut pages = 0;
        let mut free = 0;
        for bytes in self.kept.iter().map(|(_, length)| ROW_HEAD_BYTES + length) {
            if bytes > free {
                pages += 1;
                free = BLOCK - LEAF_HEAD_BYTES;
            }
            free -= bytes;
        }
        pages
    }

    fn write(&self, table: &mut Records<'_>) -> Result<(), redb::Error> {
        let [first, .., last] = &self.removed[..] else { return self.remove_each(table) };
        let pages = self.pages();
        // Rewriting rows that each need a whole page would gain nothing.
        let shares_no_page = pages > 0 && pages == self.kept.len();
        if shares_no_page || pages + BORDER_PAGES > self.removed.len() {
            return self.remove_each(table);
        }
        table.retain_in(first.revision..=last.revision, |_, _| false)?;
        let mut gap = table.lower_bound_mut(Included(first.revision))?;
        let mut start = 0;
        for &(revision, length) in &self.kept {
            gap.insert_before(revision, &self.values[start..start + length])?;
            start += length;
        }
        Ok(gap.close()?)
    }

    fn remove_each(&self, table: &mut Records<'_>) -> Result<(), redb::Error> {
        for removed in &self.removed {
            table.remove(removed.revision)?;
        }
        Ok(())
    }
}

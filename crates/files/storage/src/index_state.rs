//! The metadata row that describes the rows of the saved key index.

use std::ops::Range;

use etched_mvcc::Revision;

/// The rows and the revision that one saved index covers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IndexExtent {
    /// The index includes all changes up to this revision.
    pub(crate) through: Revision,
    pub(crate) blocks: Range<u64>,
    /// The next removal row number, and the value of [`IndexState::changed`], when saving of this index began.
    pub(crate) first_removals: u64,
    pub(crate) changed: u64,
}

/// The state of the key index table.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct IndexState {
    /// Row number ranges of the block rows and of the removal rows.
    pub(crate) rows: [Range<u64>; 2],
    /// Bytes of all rows.
    pub(crate) bytes: u64,
    /// A measure of change, which grows with each record that is added or removed while an index exists.
    pub(crate) changed: u64,
    pub(crate) saved: Option<IndexExtent>,
    /// The index being saved. Not persisted, so its blocks are stale after a crash.
    pub(crate) saving: Option<IndexExtent>,
}

impl IndexState {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let [blocks, removals] = &self.rows;
        let mut numbers =
            vec![blocks.start, blocks.end, removals.start, removals.end, self.bytes, self.changed];
        if let Some(IndexExtent { through, blocks, first_removals, changed }) = &self.saved {
            numbers.extend([through.main, through.sub].map(i64::cast_unsigned));
            numbers.extend([blocks.start, blocks.end, *first_removals, *changed]);
        }
        numbers.into_iter().flat_map(u64::to_le_bytes).collect()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (numbers, []) = bytes.as_chunks::<8>() else { return None };
        let numbers: Vec<u64> = numbers.iter().copied().map(u64::from_le_bytes).collect();
        let (&[first_block, blocks_end, first_removals, removals_end, bytes, changed], saved) =
            numbers.split_first_chunk()?;
        let saved = match *saved {
            [] => None,
            [main, sub, first, end, first_removals, changed] if first <= end => {
                let through = Revision { main: main.cast_signed(), sub: sub.cast_signed() };
                Some(IndexExtent { through, blocks: first..end, first_removals, changed })
            }
            _ => return None,
        };
        let rows = [first_block..blocks_end, first_removals..removals_end];
        Some(Self { rows, bytes, changed, saved, saving: None })
    }
}

//! Estimates the bytes in use from the last page count, adjusted for rows added or removed since.
//!
//! A count reads a fortieth of the file, and is due once a sixteenth of the store has changed. A row occupies at most
//! twice its size, so the estimate is off by at most that sixteenth.

const RECOUNT_DIVISOR: u64 = 16;
/// Minimum amount of change that justifies a recount.
const CHANGED_BYTES_MIN: u64 = 256 << 10;
/// The overhead of densely filled pages is the bytes of their rows divided by this.
const OVERHEAD_DIVISOR: u64 = 24;

/// The pages of our tables.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PageUsage {
    pub(crate) bytes: u64,
    /// Bytes that a copy would save by filling the leaves better. This comes from a sample.
    pub(crate) reclaimable: u64,
}

/// The last count. It is not in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct PageCount {
    /// Bytes of the pages that rows did not occupy. None before the first count.
    overhead: Option<u64>,
    /// The part of the overhead that defragmentation would reclaim.
    reclaimable: u64,
    /// Bytes of the rows that were added since, plus those of the rows that were removed.
    pub(crate) changed: u64,
}

/// The bytes that `rows` bytes of rows take in densely filled pages.
pub(crate) const fn dense_bytes(rows: u64) -> u64 {
    rows + rows / OVERHEAD_DIVISOR
}

impl PageCount {
    pub(crate) const fn new(pages: PageUsage, rows: u64) -> Self {
        Self {
            overhead: Some(pages.bytes.saturating_sub(rows)),
            reclaimable: pages.reclaimable,
            changed: 0,
        }
    }

    /// Bytes of the pages in use, if the rows now have `rows` bytes.
    pub(crate) fn in_use(self, rows: u64) -> u64 {
        // redb merges a leaf of which less than a third is left.
        self.overhead.map_or(dense_bytes(rows), |overhead| rows + overhead.min(3 * rows))
    }

    /// Estimates the bytes in use after defragmentation.
    pub(crate) fn after_defragment(self, rows: u64) -> u64 {
        self.in_use(rows).saturating_sub(self.reclaimable).max(rows)
    }

    /// The changed bytes if a count is due, and otherwise 0.
    pub(crate) fn overdue_bytes(self, rows: u64) -> u64 {
        let changed = if self.overhead.is_some() { self.changed } else { rows };
        if changed > CHANGED_BYTES_MIN.max(self.in_use(rows) / RECOUNT_DIVISOR) {
            changed
        } else {
            0
        }
    }
}

//! Estimates the bytes in use from the last page count, adjusted for rows added or removed since.
//!
//! Counting the pages reads a fortieth of the file. A recount is due once a sixteenth of the database has changed. A
//! row occupies at most twice its size, so the estimate is off by at most a sixteenth of the database.

const RECOUNT_DIVISOR: u64 = 16;
/// Minimum amount of change that justifies a recount.
const CHANGED_BYTES_MIN: u64 = 256 << 10;
/// Densely filled pages have an overhead of 1/n of the size of their rows.
const OVERHEAD_DIVISOR: u64 = 24;

/// Space used by the pages of all tables.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PageUsage {
    pub(crate) bytes: u64,
    /// Bytes that a defragmentation would save by packing the leaves more densely, estimated from a sample.
    pub(crate) reclaimable: u64,
}

/// The result of the most recent page count. Not persisted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct PageCount {
    /// The bytes of the counted pages that were not occupied by rows. `None` before the first count.
    overhead: Option<u64>,
    /// The part of the overhead that defragmentation would reclaim.
    reclaimable: u64,
    /// Total size of the rows added or removed since the count.
    pub(crate) changed: u64,
}

/// Returns the space that rows with a total size of `rows` bytes occupy in densely filled pages.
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

    /// Estimates the size of the pages in use, given that the rows now total `rows` bytes.
    pub(crate) fn in_use(self, rows: u64) -> u64 {
        // The overhead is capped, because redb merges any leaf that is less than a third full.
        self.overhead.map_or(dense_bytes(rows), |overhead| rows + overhead.min(3 * rows))
    }

    /// Estimates the bytes in use after defragmentation.
    pub(crate) fn after_defragment(self, rows: u64) -> u64 {
        self.in_use(rows).saturating_sub(self.reclaimable).max(rows)
    }

    /// Returns the number of changed bytes if a recount is due, and 0 otherwise.
    pub(crate) fn overdue_bytes(self, rows: u64) -> u64 {
        let changed = if self.overhead.is_some() { self.changed } else { rows };
        if changed > CHANGED_BYTES_MIN.max(self.in_use(rows) / RECOUNT_DIVISOR) {
            changed
        } else {
            0
        }
    }
}

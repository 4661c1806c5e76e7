//! Removes records from the database file after a compaction.
//!
//! ```text
//! sweep (by key) ──> a step's batch ── committed ──> next batch ─ complete ─> current batch, sorted
//!                                                                                  └──> take: one slice per commit
//!                                           batch empty: write finishedCompactRev and respond <──┘
//! ```
//! A batch is sorted by revision when the sweep ends, because neighbouring revisions share a span. Batches are removed in
//! order, so older records of a key are removed first (see [`Sweep::dropped`](etched_mvcc::Sweep)).

use bytes::Bytes;
use etched_apply::applier::{FINISHED_COMPACTION, SCHEDULED_COMPACTION};
use etched_mvcc::Revision;
use etched_storage::Table;

use crate::raft::interface::event::Waiter;

/// Maximum number of records queued for removal before the sweep pauses. Each takes 16 bytes.
pub const WAITING_MAX: usize = 1_000_000;
/// Maximum number of records per batch. A larger sweep is split into several batches, two of which may be queued at
/// once.
const BATCH_MAX: usize = WAITING_MAX / 2;
/// Number of records removed per commit. Removing them takes a few milliseconds of CPU time.
pub const SLICE: usize = 1_000;

type Row = (Table, Bytes, Option<Bytes>);

/// Records to remove from the file, and the clients that wait for that.
#[derive(Debug, Default)]
pub struct RecordRemovals {
    /// The batch being removed. It is sorted in descending order, so that slices come off the end.
    current: Batch,
    /// The batch being collected, in sweep order.
    next: Batch,
}

/// Records that compactions dropped, and the actions to take once they are removed.
#[derive(Debug, Default)]
pub struct Batch {
    revisions: Vec<Revision>,
    /// The `finishedCompactRev` rows. They are written in the commit that removes the last records of the batch.
    finished: Vec<Row>,
    /// Clients that get their response once the batch is removed.
    waiters: Vec<Waiter>,
}

impl Batch {
    /// Adds the records that the sweep dropped. Also moves the rows that mark a compaction as complete from `rows` into
    /// the batch.
    pub fn add(&mut self, dropped: Vec<Revision>, rows: &mut Vec<Row>, waiters: Vec<Waiter>) {
        append(&mut self.revisions, dropped);
        self.finished.extend(finish_rows(rows));
        self.waiters.extend(waiters);
    }

    /// Returns whether a client is waiting for the removal.
    pub(crate) const fn is_awaited(&self) -> bool {
        !self.waiters.is_empty()
    }

    #[cfg(test)]
    pub(crate) fn revisions(&self) -> std::slice::Iter<'_, Revision> {
        self.revisions.iter()
    }

    const fn is_drained(&self) -> bool {
        self.revisions.is_empty() && self.finished.is_empty()
    }

    /// Returns whether the batch's sweep has finished, or the batch has reached its maximum size.
    const fn is_complete(&self) -> bool {
        !self.finished.is_empty() || !self.waiters.is_empty() || self.revisions.len() >= BATCH_MAX
    }
}

impl RecordRemovals {
    /// Adds records that may be removed from the file now.
    pub fn add(&mut self, batch: Batch) {
        append(&mut self.next.revisions, batch.revisions);
        self.next.finished.extend(batch.finished);
        self.next.waiters.extend(batch.waiters);
    }

    /// Returns whether [`Self::take`] has records to return, or a client is waiting for the current batch.
    pub(crate) const fn is_due(&self) -> bool {
        self.has_next() || !self.current.waiters.is_empty()
    }

    /// Whether [`Self::take`] has something to return.
    pub const fn has_next(&self) -> bool {
        !self.current.is_drained() || self.next.is_complete()
    }

    /// Whether all records fit into one slice.
    pub(crate) const fn fits_one_slice(&self) -> bool {
        self.current.revisions.len() + self.next.revisions.len() <= SLICE
    }

    /// Returns the next slice of at most `count_max` records, in ascending order. With the last slice of a batch, the
    /// rows that mark the compaction as complete are added to `rows`.
    pub fn take(&mut self, count_max: usize, rows: &mut Vec<Row>) -> Vec<Revision> {
        if self.current.is_drained() && self.next.is_complete() {
            let waiters = std::mem::take(&mut self.current.waiters);
            self.current = std::mem::take(&mut self.next);
            self.current.waiters.extend(waiters);
            self.current.revisions.sort_unstable_by(|a, b| b.cmp(a));
        }
        let revisions = &mut self.current.revisions;
        let mut slice = revisions.split_off(revisions.len().saturating_sub(count_max));
        slice.reverse();
        if revisions.is_empty() {
            *revisions = Vec::new();
            rows.append(&mut self.current.finished);
        }
        slice
    }

    /// Removes and returns the clients waiting for the current batch, if all of its records have been removed. Called
    /// after a slice is committed.
    pub(crate) fn take_waiters(&mut self) -> Vec<Waiter> {
        if self.current.is_drained() {
            std::mem::take(&mut self.current.waiters)
        } else {
            Vec::new()
        }
    }

    /// Puts the last slice and its rows back, because they could not be written.
    pub(crate) fn put_back(&mut self, slice: &mut Vec<Revision>, rows: &mut Vec<Row>) {
        self.current.revisions.extend(slice.drain(..).rev());
        self.current.finished.extend(finish_rows(rows));
    }
}

/// Appends `from` to `to`, avoiding a copy if `to` is empty.
pub(crate) fn append<T>(to: &mut Vec<T>, mut from: Vec<T>) {
    if to.is_empty() {
        *to = from;
    } else {
        to.append(&mut from);
    }
}

/// The revision of the last compaction that these rows schedule.
pub(crate) fn compaction_in(rows: &[Row]) -> Option<i64> {
    let row = rows.iter().rfind(|row| row.0 == Table::Meta && row.1 == SCHEDULED_COMPACTION)?;
    Some(i64::from_be_bytes(*row.2.as_ref()?.first_chunk()?))
}

/// Removes and returns the rows that mark a compaction as complete.
fn finish_rows(rows: &mut Vec<Row>) -> impl Iterator<Item = Row> {
    rows.extract_if(.., |row| row.0 == Table::Meta && row.1 == FINISHED_COMPACTION)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(main: i64) -> Revision {
        Revision::start_of(main)
    }

    fn add(removals: &mut RecordRemovals, dropped: Vec<Revision>, rows: &mut Vec<Row>) {
        let mut batch = Batch::default();
        batch.add(dropped, rows, Vec::new());
        removals.add(batch);
    }

    #[test]
    fn compaction_is_marked_finished_with_the_last_slice_of_removals() {
        let mut removals = RecordRemovals::default();
        let finished = (Table::Meta, Bytes::from_static(FINISHED_COMPACTION), None);
        let other = (Table::Meta, Bytes::from_static(b"other"), None);
        let mut rows = vec![other.clone(), finished.clone()];
        let count = SLICE as i64 + 10;
        let dropped = (0..count).map(|number| at(number * 7919 % count)).collect();
        add(&mut removals, dropped, &mut rows);
        assert_eq!(rows, [other]);
        rows.clear();
        let first = removals.take(SLICE, &mut rows);
        assert_eq!((first.len(), &rows), (SLICE, &Vec::new()));
        let rest = removals.take(SLICE, &mut rows);
        assert_eq!(rows, [finished]);
        let all: Vec<_> = first.into_iter().chain(rest).collect();
        assert_eq!(all, (0..count).map(at).collect::<Vec<_>>());
    }

    fn finish() -> Row {
        (Table::Meta, Bytes::from_static(FINISHED_COMPACTION), None)
    }

    #[test]
    fn requeued_slice_is_taken_before_newer_removals() {
        let mut removals = RecordRemovals::default();
        let mut rows = Vec::new();
        add(&mut removals, vec![at(5), at(3)], &mut vec![finish()]);
        let mut slice = removals.take(SLICE, &mut rows);
        removals.put_back(&mut slice, &mut rows);
        assert_eq!(rows, []);
        add(&mut removals, vec![at(4)], &mut vec![finish()]);
        assert_eq!(removals.take(SLICE, &mut rows), [at(3), at(5)]);
        assert_eq!(rows, [finish()]);
        assert_eq!(removals.take(SLICE, &mut rows), [at(4)]);
        assert!(!removals.is_due());
    }

    #[test]
    fn removals_wait_until_the_compaction_finishes_or_a_batch_is_full() {
        let mut removals = RecordRemovals::default();
        let mut rows = Vec::new();
        add(&mut removals, (1..BATCH_MAX as i64).map(at).collect(), &mut rows);
        assert!(!removals.is_due());
        assert_eq!(removals.take(SLICE, &mut rows), []);
        add(&mut removals, vec![at(0)], &mut rows);
        assert!(removals.is_due());
        assert_eq!(removals.take(SLICE, &mut rows)[0], at(0));
        assert_eq!(rows, []);
    }

    #[test]
    fn later_compaction_does_not_delay_completion_of_an_earlier_one() {
        let mut removals = RecordRemovals::default();
        let mut rows = Vec::new();
        let (sender, _receiver) = tokio::sync::oneshot::channel();
        let mut batch = Batch::default();
        batch.add(vec![at(1)], &mut vec![finish()], vec![Waiter { thread: 0, sender }]);
        removals.add(batch);
        assert_eq!(removals.take_waiters().len(), 0);
        removals.take(SLICE, &mut rows);
        add(&mut removals, vec![at(2)], &mut Vec::new());
        assert_eq!(rows, [finish()]);
        assert_eq!(removals.take_waiters().len(), 1);
    }
}

//! Reads all records in parallel, verifying each record and the total count. Startup waits for this scan.
//!
//! ```text
//! thread 0   [ read | claimed |     remaining      ]          [ read | claimed | remaining ]
//!                                ^ idle thread 1 steals the upper half ^
//! ```
//! The scan uses work stealing. One thread starts with all records, and an idle thread takes half of another thread's
//! remaining range. All threads therefore finish at about the same time, even if a compaction has left large gaps.
//! Splitting the range up front could not achieve this, because the distribution of the records is not known in
//! advance.
//!
//! Invariant: the ranges of main revisions that are read or claimed never overlap. Together with the remaining ranges,
//! they cover all revisions.

use std::{
    ops::ControlFlow,
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
};

use etched_mvcc::{Revision, VisitPart};

use crate::{codec::Bounds, error::Result, view::View};

/// Number of main revisions that a thread claims at a time. It also bounds the work left to one thread after the others
/// finish.
const CLAIM_REVISIONS: i64 = 1024;

/// A range of main revisions for one thread.
#[derive(Debug, Clone, Copy, Default)]
struct Range {
    /// All revisions below this one are read or claimed.
    claimed: i64,
    until: i64,
}

impl Range {
    const fn left(self) -> i64 {
        self.until.saturating_sub(self.claimed)
    }
}

/// The ranges that each thread still has to read.
struct WorkRanges {
    ranges: Mutex<Vec<Range>>,
}

impl WorkRanges {
    fn new(threads: usize, all: Range) -> Self {
        let mut ranges = vec![Range::default(); threads];
        ranges[0] = all;
        Self { ranges: Mutex::new(ranges) }
    }

    fn ranges(&self) -> MutexGuard<'_, Vec<Range>> {
        self.ranges.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the next range for an idle thread: its current range, or else the upper half of the largest remaining
    /// range.
    fn next(&self, thread: usize) -> Option<Range> {
        let mut ranges = self.ranges();
        if ranges[thread].left() > 0 {
            return Some(ranges[thread]);
        }
        let largest = (0..ranges.len()).max_by_key(|&other| ranges[other].left())?;
        let left = ranges[largest].left();
        let until = ranges[largest].until;
        if left < 2 * CLAIM_REVISIONS {
            return None;
        }
        let middle = until - left / 2;
        debug_assert!(ranges[largest].claimed < middle, "a thread steals only unclaimed revisions");
        ranges[largest].until = middle;
        ranges[thread] = Range { claimed: middle, until };
        Some(ranges[thread])
    }

    /// Claims the next revisions in the thread's range, starting at `main`. Returns the end of the claimed part, or
    /// `None` if another thread has stolen the range that contains `main`.
    fn claim(&self, thread: usize, main: i64) -> Option<i64> {
        let range = &mut self.ranges()[thread];
        if main >= range.until {
            return None;
        }
        range.claimed = main.saturating_add(CLAIM_REVISIONS).min(range.until);
        Some(range.claimed)
    }

    fn done(&self, thread: usize) {
        self.ranges()[thread] = Range::default();
    }

    /// Stops all threads.
    fn stop(&self) {
        self.ranges().fill(Range::default());
    }
}

impl View {
    /// Passes every record to one of the visitors in `parts`, without copying it. Each visitor runs on its own thread.
    /// It receives ranges of records in any order, and the records within a range in ascending order. The scan stops as
    /// soon as a visitor breaks.
    ///
    /// # Errors
    /// Same as [`get`](Self::get), plus [`Error::Damaged`](crate::Error::Damaged) if the record count differs from the
    /// committed count. The visitors may have received records before the error.
    ///
    /// # Panics
    /// If `parts` is empty.
    pub fn scan_all(&self, parts: &mut [&mut VisitPart<'_>]) -> Result<()> {
        let count = self.scan_from(Revision::default(), parts)?;
        count.map_or(Ok(()), |count| self.check_records(count))
    }

    /// Like [`scan_all`](Self::scan_all), but begins at `start`. Returns the record count, or `None` if a visitor
    /// stopped the scan.
    pub(crate) fn scan_from(
        &self,
        start: Revision,
        parts: &mut [&mut VisitPart<'_>],
    ) -> Result<Option<u64>> {
        let Some(Bounds { first, last, .. }) = self.bounds()? else { return Ok(Some(0)) };
        let all = Range { claimed: first.main.max(start.main), until: last.main.saturating_add(1) };
        let plan = &WorkRanges::new(parts.len(), all);
        let read = thread::scope(|scope| {
            let (first, others) = parts.split_first_mut().expect("a scan has at least one visitor");
            let others = others.iter_mut().zip(1..);
            // If a thread cannot be spawned, the other threads read its share.
            let others = others.filter_map(|(part, thread)| {
                let read = move || self.read(plan, start, thread, *part);
                thread::Builder::new().spawn_scoped(scope, read).ok()
            });
            let others: Vec<_> = others.collect();
            let mut read = vec![self.read(plan, start, 0, *first)];
            read.extend(others.into_iter().map(|handle| {
                handle.join().expect("scan threads return errors instead of panicking")
            }));
            read
        });
        let mut count = 0;
        let mut is_complete = true;
        for read in read {
            let (records, ended) = read?;
            count += records;
            is_complete &= ended;
        }
        Ok(is_complete.then_some(count))
    }

    /// Runs one scan thread. Returns the number of records it read, and false if its visitor stopped the scan.
    fn read(
        &self,
        plan: &WorkRanges,
        start: Revision,
        thread: usize,
        part: &mut VisitPart<'_>,
    ) -> Result<(u64, bool)> {
        let mut count = 0;
        let mut should_continue = true;
        while let Some(Range { claimed: from, until }) = plan.next(thread) {
            let from = Revision::start_of(from).max(start);
            let until = Revision::start_of(until);
            let mut claimed = from.main;
            let read = self.scan(from, until, &mut |revision, record| {
                if revision.main >= claimed {
                    match plan.claim(thread, revision.main) {
                        Some(until) => claimed = until,
                        None => return ControlFlow::Break(()),
                    }
                }
                count += 1;
                let flow = part(revision, record);
                should_continue = flow.is_continue();
                flow
            });
            if !should_continue || read.is_err() {
                plan.stop();
                read?;
                break;
            }
            plan.done(thread);
        }
        Ok((count, should_continue))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_thread_steals_half_of_unclaimed_range() {
        let plan = WorkRanges::new(2, Range { claimed: 2, until: 10 * CLAIM_REVISIONS });
        assert_eq!(plan.next(0).map(|range| range.until), Some(10 * CLAIM_REVISIONS));
        assert_eq!(plan.claim(0, 2 * CLAIM_REVISIONS), Some(3 * CLAIM_REVISIONS));
        let stolen = plan.next(1).expect("the range is large enough to split");
        assert_eq!(
            (stolen.claimed, stolen.until),
            (6 * CLAIM_REVISIONS + CLAIM_REVISIONS / 2, 10 * CLAIM_REVISIONS)
        );
        assert_eq!(plan.claim(0, stolen.claimed), None);
        assert_eq!(plan.claim(0, stolen.claimed - 1), Some(stolen.claimed));
        plan.done(0);
        let stolen_back = plan.next(0).expect("the other thread's range is large enough to split");
        assert_eq!(plan.claim(1, stolen_back.claimed), None);
        plan.stop();
        assert!(plan.next(1).is_none());
        assert_eq!(plan.claim(0, stolen_back.claimed), None);
    }
}

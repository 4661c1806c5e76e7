//! The queue of changes for the database file, divided into steps of bounded size.
//!
//! ```text
//! push ──> open step ──full──> full steps, oldest first ──> next_step: one step, one commit
//!                                        ^── put_back: a step that could not be written
//! ```
//! Invariants:
//! 1. A step contains all changes between two applied indexes, in log order. The next step starts where it ends.
//! 2. Steps are written in that order. A step that was put back is written first.
//!
//! When a step is written, the file therefore contains all earlier changes, and a commit can ignore the other steps.
//!
//! A member that is catching up applies entries long before they reach its file. Some of those entries may have fit on
//! the leader's disk only after a compaction freed space. When disk space is low, each compaction therefore ends a
//! step, and the sweep covers only compactions that are recorded in the file. The sweep's removals can then overtake a
//! step that does not fit.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use etched_mvcc::FlushedRecords;
use etched_storage::{Commit, Table};
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::raft::interface::event::Waiter;
use crate::state::clock;
use crate::store::database::removals::{self, Batch, RecordRemovals, append};

/// Maximum size of the records that are in memory and in the WAL, but not yet in the database file. Above it, proposals
/// that add data wait for the flusher. The limit is lower when disk space is low.
pub const MEMORY_TABLE_BYTES_MAX: usize = 64 << 20;
/// Maximum time that a change is held back, so that it can be committed together with later changes.
const COMMIT_DELAY: Duration = Duration::from_secs(2);
/// Maximum size of a step, as a multiple of the size that triggers a commit. Steps grow that large only when the disk
/// is slow.
const STEP_COMMITS: usize = 8;
/// On a nearly full disk, a step is limited to the pending-bytes limit divided by this value. WAL space is freed only
/// after a step commits, so several small steps may fit where one large step would not.
const STEP_CAPACITY_DIVISOR: usize = 4;
/// A row value of at least this size replaces an older queued value of the same row.
const LARGE_ROW: usize = 4096;

/// The new value of a row. None deletes the row.
type RowChange = (Table, Bytes, Option<Bytes>);

/// Changes that are not in the database file yet.
#[derive(Debug)]
pub struct FlushQueue {
    /// A commit is due when this many bytes of records wait.
    commit_bytes: usize,
    state: Mutex<State>,
    changed: Condvar,
    /// Number of compacted records that have not been removed from the database file yet.
    pub(crate) removing: AtomicUsize,
    /// Whether a compaction is still sweeping, and so may drop further records. Set by apply.
    pub(crate) sweeping: AtomicBool,
    /// Number of bytes of pending records that are guaranteed to fit on the disk.
    disk_capacity_bytes: AtomicUsize,
    /// The value of [`Self::waiting_bytes_max`] when the disk has plenty of free space.
    memory_bytes_max: AtomicUsize,
    /// Held during a defragmentation, so that only one runs at a time.
    defragmenting: Arc<tokio::sync::Mutex<()>>,
    /// Held during a deletion of many keys, so that only one runs at a time; see `deletions`.
    deleting: Arc<tokio::sync::Mutex<()>>,
    /// Locked by the thread that frees a replaced file.
    shrinking: Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    /// Complete steps.
    full: VecDeque<FlushStep>,
    /// The step to which new changes are added.
    open: FlushStep,
    /// Records that are in the file now, so that their memory can be freed.
    freed: Vec<FlushedRecords>,
    /// The revision of the last compaction recorded in the database file. Once it is positive, it never decreases.
    stored_compaction: i64,
    /// The revision of the last compaction whose sweep may have begun. It is at most the last applied compaction.
    swept_compaction: Option<i64>,
    stop: bool,
}

impl State {
    fn close_step(&mut self) {
        self.full.push_back(std::mem::take(&mut self.open));
    }
}

/// The changes of one commit.
#[derive(Debug, Default)]
pub(crate) struct FlushStep {
    pub(crate) commit: Commit,
    /// Total size of the step's records in bytes.
    bytes: usize,
    /// The WAL's byte count at the newest change in `commit`.
    pub(crate) log_bytes: u64,
    /// Records that may be removed once this step is written, because the file then contains the newer records and the
    /// compaction's row.
    pub(crate) dropped: Batch,
    /// Notified when this step has been committed to the file.
    pub(crate) committed: Vec<oneshot::Sender<()>>,
    /// Whether the step must be committed without delay.
    is_urgent: bool,
    /// When the oldest change was added. None if there is no change.
    pub(crate) since: Option<Instant>,
}

impl FlushStep {
    fn add(&mut self, mut new: Commit, bytes: usize, log_bytes: u64, waiters: Vec<Waiter>) {
        self.dropped.add(new.removed, &mut new.rows, waiters);
        let commit = &mut self.commit;
        assert!(new.applied.index >= commit.applied.index, "changes are queued in log order");
        commit.applied = new.applied;
        commit.conf_state = new.conf_state.or(commit.conf_state.take());
        append(&mut commit.records, new.records);
        add_rows(&mut commit.rows, new.rows);
        self.bytes += bytes;
        self.log_bytes = log_bytes;
        self.since.get_or_insert_with(clock::now);
    }

    /// Returns whether the commit is due, because the step is large enough or a caller is waiting for it.
    const fn is_due(&self, commit_bytes: usize) -> bool {
        self.bytes >= commit_bytes
            || self.is_urgent
            || self.dropped.is_awaited()
            || !self.committed.is_empty()
    }

    /// Returns the time at which the commit is due regardless of the step's size.
    fn deadline(&self) -> Option<Instant> {
        self.since.map(|since| since + COMMIT_DELAY)
    }
}

/// Notifies the waiters of a step that it has been committed.
pub(crate) fn notify_committed(committed: Vec<oneshot::Sender<()>>) {
    for waiter in committed {
        // The receiver may have been dropped.
        let _ = waiter.send(());
    }
}

impl FlushQueue {
    pub fn new(commit_bytes: usize) -> Self {
        Self {
            commit_bytes,
            state: Mutex::default(),
            changed: Condvar::new(),
            removing: AtomicUsize::new(0),
            sweeping: AtomicBool::new(false),
            disk_capacity_bytes: AtomicUsize::new(usize::MAX),
            memory_bytes_max: AtomicUsize::new(MEMORY_TABLE_BYTES_MAX),
            defragmenting: Arc::default(),
            deleting: Arc::default(),
            shrinking: Mutex::default(),
        }
    }

    /// Adds the changes of an applied batch.
    pub fn push(&self, step: Commit, bytes: usize, log_bytes: u64, waiters: Vec<Waiter>) {
        self.removing.fetch_add(step.removed.len(), Ordering::Relaxed);
        let step_bytes_max =
            self.commit_bytes.saturating_mul(STEP_COMMITS).min(self.step_capacity_bytes());
        let ends_step = self.has_little_space() && removals::compaction_in(&step.rows).is_some();
        let mut state = self.state.lock();
        if state.open.bytes + bytes > step_bytes_max && state.open.since.is_some() {
            state.close_step();
        }
        let is_first = state.open.since.is_none();
        state.open.add(step, bytes, log_bytes, waiters);
        if ends_step {
            state.close_step();
        }
        if is_first || ends_step || state.open.is_due(self.commit_bytes) {
            self.changed.notify_one();
        }
    }

    /// Called once the compaction at `revision` is recorded in the file.
    pub(crate) fn compaction_stored(&self, revision: i64) {
        let mut state = self.state.lock();
        debug_assert!(
            state.stored_compaction <= revision.max(0),
            "the compact revision decreased to {revision}"
        );
        state.stored_compaction = revision;
    }

    /// Called before each slice of a sweep, with the revision of the last `applied` compaction. Returns the highest
    /// compact revision that may be swept.
    pub(crate) fn begin_sweep(&self, applied: i64) -> i64 {
        let mut state = self.state.lock();
        let limit = if self.has_little_space() { state.stored_compaction } else { applied };
        let limit = state.swept_compaction.map_or(limit, |swept| swept.max(limit));
        debug_assert!(limit <= applied, "a sweep to {limit} is ahead of compaction {applied}");
        *state.swept_compaction.insert(limit)
    }

    /// Moves the dropped records of all queued steps to `removals`, if their compactions are recorded in the file. The
    /// caller must not hold a step, because older records must be removed first.
    pub(crate) fn take_dropped(&self, removals: &mut RecordRemovals) {
        let state = &mut *self.state.lock();
        if state.swept_compaction <= Some(state.stored_compaction) {
            for step in state.full.iter_mut().chain([&mut state.open]) {
                removals.add(std::mem::take(&mut step.dropped));
            }
        }
    }

    /// Requests a commit of all queued changes. The receiver completes once they are in the database file, or fails if
    /// the flusher has exited.
    pub fn commit_now(&self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.state.lock();
        // After a stop, the flusher may never read the queue again. A thread waiting for the commit would then block
        // shutdown.
        if !state.stop {
            // The open step is written after all complete steps, so its commit covers every queued change.
            state.open.committed.push(sender);
            self.changed.notify_one();
        }
        receiver
    }

    /// Asks for a commit of all waiting changes, and does not wait for it.
    pub(crate) fn commit_soon(&self) {
        let mut state = self.state.lock();
        if state.open.since.is_some() && !std::mem::replace(&mut state.open.is_urgent, true) {
            self.changed.notify_one();
        }
    }

    /// Passes these records to the flusher thread to be freed, because freeing their memory can take a long time.
    pub(crate) fn free_later(&self, records: FlushedRecords) {
        self.state.lock().freed.push(records);
        self.changed.notify_one();
    }

    /// Returns whether so many removals are pending that the sweep must pause.
    pub(crate) fn is_removal_queue_full(&self) -> bool {
        self.removing.load(Ordering::Relaxed) >= removals::WAITING_MAX
    }

    /// Whether records that a compaction has dropped, or will drop, are still in the file.
    pub(crate) fn is_removing(&self) -> bool {
        self.sweeping.load(Ordering::Acquire) || self.removing.load(Ordering::Relaxed) > 0
    }

    /// Returns whether changes arrive faster than they are written to the file.
    pub(crate) fn is_behind(&self) -> bool {
        !self.state.lock().full.is_empty()
    }

    /// Returns the maximum total size of the records that are not in the database file yet. All of these records must
    /// fit into the file. Above this size, proposals that add data wait.
    pub(crate) fn waiting_bytes_max(&self) -> usize {
        self.disk_capacity_bytes().min(self.memory_bytes_max.load(Ordering::Relaxed))
    }

    /// Returns how many bytes of pending records are guaranteed to fit on the disk.
    pub(crate) fn disk_capacity_bytes(&self) -> usize {
        self.disk_capacity_bytes.load(Ordering::Relaxed)
    }

    /// Returns the maximum size of a step, given the free disk space.
    pub(crate) fn step_capacity_bytes(&self) -> usize {
        (self.disk_capacity_bytes() / STEP_CAPACITY_DIVISOR).max(self.commit_bytes)
    }

    /// Returns whether free disk space, rather than memory, limits the pending records.
    pub(crate) fn has_little_space(&self) -> bool {
        self.disk_capacity_bytes() < MEMORY_TABLE_BYTES_MAX
    }

    /// Lowers [`MEMORY_TABLE_BYTES_MAX`], so that a test reaches it with little data.
    #[cfg(any(test, feature = "testing"))]
    pub fn limit_memory(&self, bytes: usize) {
        self.memory_bytes_max.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn set_disk_capacity_bytes(&self, bytes: usize) {
        self.disk_capacity_bytes.store(bytes, Ordering::Relaxed);
    }

    /// The lock for defragmentations.
    pub const fn defragment_lock(&self) -> &Arc<tokio::sync::Mutex<()>> {
        &self.defragmenting
    }

    /// The lock for deletions of many keys.
    pub(crate) const fn deletion_lock(&self) -> &Arc<tokio::sync::Mutex<()>> {
        &self.deleting
    }

    /// The lock for freeing a replaced file.
    pub(crate) const fn shrink_lock(&self) -> &Mutex<()> {
        &self.shrinking
    }

    /// Whether [`Self::stop`] was called.
    pub(crate) fn is_stopping(&self) -> bool {
        self.state.lock().stop
    }

    /// Tells the flusher to write all queued changes and then exit. No changes may be pushed afterwards.
    pub fn stop(&self) {
        self.state.lock().stop = true;
        self.changed.notify_one();
    }

    /// Called when the flusher has exited. Makes all pending waits for a commit fail.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.stop = true;
        state.open.committed.clear();
        for step in &mut state.full {
            step.committed.clear();
        }
    }

    /// Waits until a commit is due, or until `wake_at`. Returns the oldest step, and whether it is the last one.
    pub(crate) fn next_step(&self, wake_at: Option<Instant>) -> (FlushStep, bool) {
        let mut state = self.state.lock();
        loop {
            let freed = std::mem::take(&mut state.freed);
            if !freed.is_empty() {
                MutexGuard::unlocked(&mut state, || drop(freed));
                continue;
            }
            if let Some(step) = state.full.pop_front() {
                return (step, false);
            }
            let wake_at = [state.open.deadline(), wake_at].into_iter().flatten().min();
            if state.stop
                || state.open.is_due(self.commit_bytes)
                || wake_at.is_some_and(|at| at <= clock::now())
            {
                return (std::mem::take(&mut state.open), state.stop);
            }
            match wake_at {
                None => self.changed.wait(&mut state),
                Some(deadline) => {
                    self.changed.wait_until(&mut state, deadline);
                }
            }
        }
    }

    /// Whether [`Self::next_step`] would return at once.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn is_due(&self, wake_at: Option<Instant>) -> bool {
        let state = self.state.lock();
        let mut deadlines = [state.open.deadline(), wake_at].into_iter().flatten();
        !state.full.is_empty()
            || state.open.is_due(self.commit_bytes)
            || deadlines.any(|at| at <= clock::now())
    }

    /// Waits for `time`, or until [`Self::stop`] is called.
    pub(crate) fn pause(&self, time: Duration) {
        let mut state = self.state.lock();
        let until = clock::now() + time;
        while !state.stop && !self.changed.wait_until(&mut state, until).timed_out() {}
    }

    /// Returns a step that could not be written to the front of the queue.
    pub(crate) fn put_back(&self, step: FlushStep) {
        // Drop a step that contains only removals, because the removals have already been returned to their batch.
        if step.since.is_some() || !step.committed.is_empty() {
            self.state.lock().full.push_front(step);
        }
    }
}

/// Appends rows. A large new value replaces an older waiting value of the same row. For example, a role with thousands
/// of permissions is rewritten in full for each new permission, and two seconds of such values could fill the memory.
fn add_rows(to: &mut Vec<RowChange>, from: Vec<RowChange>) {
    let is_large =
        |(_, _, value): &RowChange| value.as_ref().is_some_and(|value| value.len() >= LARGE_ROW);
    if !from.iter().any(is_large) {
        return append(to, from);
    }
    for row in from {
        if is_large(&row) {
            let older = to.iter().rposition(|(table, key, _)| (*table, key) == (row.0, &row.1));
            older.map(|position| to.remove(position));
        }
        to.push(row);
    }
}

#[cfg(test)]
mod tests {
    use etched_mvcc::{Record, Revision};
    use etched_storage::Applied;

    use super::*;

    /// Returns whether the sender has been dropped.
    fn is_sender_dropped(receiver: &mut oneshot::Receiver<()>) -> bool {
        receiver.try_recv() == Err(oneshot::error::TryRecvError::Closed)
    }

    #[test]
    fn commit_request_does_not_hang_after_the_flusher_stops() {
        let stopped = FlushQueue::new(1);
        stopped.stop();
        let (_, is_last) = stopped.next_step(None);
        assert!(is_last);
        assert!(is_sender_dropped(&mut stopped.commit_now()));
        let failed = FlushQueue::new(1);
        let mut receiver = failed.commit_now();
        let (step, _) = failed.next_step(None);
        failed.put_back(step);
        assert!(!is_sender_dropped(&mut receiver));
        failed.close();
        assert!(is_sender_dropped(&mut receiver) && is_sender_dropped(&mut failed.commit_now()));
    }

    #[test]
    fn only_the_newest_value_of_a_large_row_is_queued() {
        let queue = FlushQueue::new(1);
        let row = |key: &'static str, length: usize| -> RowChange {
            (Table::AuthRoles, key.into(), Some(vec![1; length].into()))
        };
        for length in 0..3 {
            let rows = vec![row("large", LARGE_ROW + length), row("small", length)];
            queue.push(Commit { rows, ..Commit::default() }, 0, 0, Vec::new());
        }
        let state = queue.state.lock();
        let waiting = state.open.commit.rows.iter();
        let large: Vec<_> = waiting.filter(|(_, key, _)| key == "large").collect();
        assert_eq!(large, [&row("large", LARGE_ROW + 2)]);
        assert_eq!(state.open.commit.rows.last(), Some(&row("small", 2)));
    }

    /// Adds the changes of one applied entry: a record of 3 bytes, a row and a removal.
    fn put(queue: &FlushQueue, index: u64) {
        let main = index as i64;
        let record = Record { tombstone: false, bytes: Bytes::from_static(b"abc") };
        let step = Commit {
            applied: Applied { index, term: 2 },
            records: vec![(Revision::start_of(main), record)],
            removed: vec![Revision::start_of(main - 1)],
            rows: vec![(Table::Lease, index.to_be_bytes().to_vec().into(), None)],
            ..Commit::default()
        };
        queue.push(step, 3, 100 * index, Vec::new());
    }

    /// Checks that a step contains exactly the changes from `first` to `last`.
    fn check(step: &FlushStep, first: u64, last: u64) {
        let Commit { applied, records, rows, .. } = &step.commit;
        assert_eq!((applied.index, step.log_bytes), (last, 100 * last));
        let mains = |revisions: &mut dyn Iterator<Item = &Revision>| {
            revisions.map(|at| at.main).collect::<Vec<_>>()
        };
        let from = first as i64;
        let to = last as i64;
        assert_eq!(mains(&mut records.iter().map(|(at, _)| at)), (from..=to).collect::<Vec<_>>());
        assert_eq!(mains(&mut step.dropped.revisions()), (from - 1..to).collect::<Vec<_>>());
        assert_eq!(rows.len() as u64, last - first + 1);
    }

    #[test]
    fn queue_is_flushed_in_steps_of_bounded_size() {
        let queue = FlushQueue::new(2);
        (1..=7).for_each(|index| put(&queue, index));
        let mut committed = queue.commit_now();
        // A step holds up to eight times the commit size of 2 bytes, which is enough for five records of 3 bytes.
        let (first, _) = queue.next_step(None);
        check(&first, 1, 5);
        (8..=11).for_each(|index| put(&queue, index));
        queue.put_back(first);
        queue.stop();
        let (requeued, is_last) = queue.next_step(None);
        check(&requeued, 1, 5);
        assert!(
            !is_last && requeued.committed.is_empty(),
            "a later commit request waits for a later step"
        );
        let (second, is_last) = queue.next_step(None);
        check(&second, 6, 10);
        assert!(!is_last && committed.try_recv().is_err());
        notify_committed(second.committed);
        assert_eq!(committed.try_recv(), Ok(()));
        let (last, is_last) = queue.next_step(None);
        check(&last, 11, 11);
        assert!(is_last, "this step drains the queue");
    }

    #[test]
    fn oversized_change_is_flushed_in_its_own_step() {
        let queue = FlushQueue::new(0);
        (1..=3).for_each(|index| put(&queue, index));
        for index in 1..=3 {
            check(&queue.next_step(None).0, index, index);
        }
    }

    #[test]
    fn requeued_step_does_not_lower_the_applied_index_of_a_newer_change() {
        let queue = FlushQueue::new(1);
        let (mut slice, _) = queue.next_step(Some(Instant::now()));
        slice.commit.applied = Applied { index: 3, term: 2 };
        put(&queue, 7);
        queue.put_back(slice);
        check(&queue.next_step(None).0, 7, 7);
    }
}

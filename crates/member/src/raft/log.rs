//! Writes the WAL: on the raft thread for a single member, and on a dedicated log thread in a cluster.
//!
//! ```text
//! single:  raft thread ── write, sync ── the same thread continues
//! cluster: raft thread ── Job ──> log thread ── write, sync ── Event::Persisted ──> Inbox ──> raft thread
//! ```
//! In a cluster, the raft thread never waits for the disk. Heartbeats, votes and entries keep flowing to peers during a
//! write, and further appends are batched into one write and one fsync
//! (`docs/decisions/0036-the-log-has-a-thread-in-a-cluster.md`).
//!
//! For a checkpoint, the flusher accesses the WAL from its own thread ([`CheckpointLog`]). It refers only to applied
//! entries, which are already on disk, so it does not have to wait for later appends.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use etched_consensus::{Append, Error, Node, Output, Writer};
use etched_member_metrics::Metrics;
use etched_settings::Config;
use etched_wal::disk::Disk;
use etched_wal::{IoTimes, SnapshotMark};
use parking_lot::Mutex;

use crate::raft::interface::event::Event;
use crate::raft::interface::inbox::Inbox;
use crate::raft::sync_pace::SyncPace;
use crate::state::background::spawn_permanent;
use crate::state::clock;
use crate::state::member::MemberState;
use crate::store::database::CheckpointLog;

/// A WAL fsync that takes longer than this is logged, as in etcd.
const SLOW_SYNC: Duration = Duration::from_secs(1);
/// Delay before retrying a failed preallocation of WAL space.
const RESERVE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Above this many queued bytes, a leader stops appending proposals, so that a blocked disk cannot exhaust memory.
/// Followers need no such limit, because the leader limits the entries in flight.
const WAITING_BYTES_MAX: usize = 64 << 20;
/// Above this many waiting bytes, the leader also holds back proposals that other members forward.
const FORWARDED_BYTES_MAX: usize = 256 << 20;
/// Maximum WAL overhead per request, in bytes.
const REQUEST_HEAD_BYTES: u64 = 64 << 10;
/// Maximum size of one write by the log thread. This much WAL space is always reserved, because entries from peers
/// cannot wait.
const BATCH_BYTES_MAX: u64 = 20 << 20;
/// Bytes of memory that an entry takes in addition to its data.
const ENTRY_BYTES: usize = 128;

/// A job of the log thread.
enum Job {
    Append(Append),
    End,
}

/// The raft thread's handle to the WAL. If it is dropped without [`Self::close`], the log thread still writes the
/// queued appends, but is not joined.
pub(crate) struct Log<D: Disk> {
    shared_log: Arc<SharedLog<D>>,
    thread: Option<JoinHandle<()>>,
}

/// The WAL state shared by the raft thread and the log thread.
struct SharedLog<D: Disk> {
    member: Arc<MemberState>,
    jobs: Inbox<Job>,
    /// Bytes of appends in `jobs`, or being written.
    waiting_bytes: AtomicUsize,
    /// See [`Log::batch_bytes_max`].
    batch_bytes_max: AtomicUsize,
    /// The raft thread takes this lock only in a single-member cluster.
    writer: Mutex<LockedWriter<D>>,
}

/// The WAL writer and its bookkeeping, protected by a lock. Only the thread that holds the lock writes to the WAL.
struct LockedWriter<D: Disk> {
    /// `None` once the WAL is closed.
    writer: Option<Writer<D>>,
    /// Durations of the last write; kept to reuse the allocation.
    times: IoTimes,
    pace: SyncPace,
    next_reserve: Instant,
    /// Size in bytes of the largest write for which WAL space must be reserved.
    largest: u64,
}

impl<D: Disk> Log<D> {
    /// The WAL and the member state refer to each other, so `make_state` receives a weak reference that it cannot
    /// upgrade yet.
    pub(crate) fn new(
        writer: Writer<D>,
        make_state: impl FnOnce(Weak<dyn CheckpointLog>) -> Arc<MemberState>,
    ) -> Self {
        let shared_log = Arc::new_cyclic(|log: &Weak<SharedLog<D>>| {
            let member = make_state(Weak::<SharedLog<D>>::clone(log));
            member.raft.status.wal_bytes.store(writer.bytes(), Ordering::Relaxed);
            let writer = LockedWriter {
                writer: Some(writer),
                times: IoTimes::default(),
                pace: SyncPace::default(),
                next_reserve: clock::now(),
                largest: member.config.max_request_bytes as u64 + REQUEST_HEAD_BYTES,
            };
            SharedLog {
                member,
                jobs: Inbox::new(),
                waiting_bytes: AtomicUsize::new(0),
                batch_bytes_max: AtomicUsize::new(usize::MAX),
                writer: writer.into(),
            }
        });
        Self { shared_log, thread: None }
    }

    pub(crate) fn state(&self) -> Arc<MemberState> {
        Arc::clone(&self.shared_log.member)
    }

    /// Calls [`Node::advance_inline`], which writes on this thread.
    pub(super) fn advance_inline(&self, node: &mut Node) -> Result<Output, Error> {
        let mut locked = self.shared_log.writer.lock();
        self.shared_log.member.metrics.wal_latency.begin_write(clock::now());
        let output = node
            .advance_inline(locked.writer())
            .map_err(|error| self.shared_log.record_error(error))?;
        locked.observe(&self.shared_log.member);
        Ok(output)
    }

    /// On a throttled disk, lets more events arrive before the next sync. Used only by a single member.
    pub(super) fn collect_writes(&self) {
        self.shared_log.collect_writes(&self.shared_log.member.raft.inbox);
    }

    /// Preallocates the next WAL file if necessary. Used only by a single member.
    pub(super) fn reserve(&self, now: Instant) {
        self.shared_log.reserve(now);
    }

    /// Returns how many bytes of proposals currently fit into the WAL. Unlimited unless the disk is full.
    pub(super) fn batch_bytes_max(&self) -> usize {
        let bytes_max = self.shared_log.batch_bytes_max.load(Ordering::Relaxed);
        bytes_max.saturating_sub(self.shared_log.waiting_bytes.load(Ordering::Relaxed))
    }

    /// Returns whether another proposal fits. If nothing is queued, even the largest proposal fits.
    pub(super) fn has_space(&self) -> bool {
        self.batch_bytes_max() > 0 || self.shared_log.waiting_bytes.load(Ordering::Relaxed) == 0
    }

    /// Overrides the available WAL space and the number of queued bytes.
    #[cfg(test)]
    pub(super) fn set_space(&self, batch_bytes_max: usize, waiting_bytes: usize) {
        self.shared_log.batch_bytes_max.store(batch_bytes_max, Ordering::Relaxed);
        self.shared_log.waiting_bytes.store(waiting_bytes, Ordering::Relaxed);
    }

    /// Queues `append` to be written and synced after all earlier appends. The result arrives in the inbox as
    /// [`Event::Persisted`] or [`Event::Failed`].
    pub(super) fn append(&self, append: Append) {
        self.shared_log.waiting_bytes.fetch_add(bytes(&append), Ordering::Relaxed);
        self.shared_log.member.metrics.wal_latency.begin_write(clock::now());
        self.shared_log.jobs.push(Job::Append(append));
    }

    /// Returns whether the write queue is so long that a leader accepts no more proposals.
    pub(super) fn has_too_many_waiting_bytes(&self) -> bool {
        self.shared_log.waiting_bytes.load(Ordering::Relaxed) >= WAITING_BYTES_MAX
    }

    /// Returns whether the write queue is so long that a leader holds back forwarded proposals.
    pub(super) fn holds_forwarded_proposals(&self) -> bool {
        self.shared_log.waiting_bytes.load(Ordering::Relaxed) >= FORWARDED_BYTES_MAX
    }

    /// Starts the log thread if it is not running yet.
    pub(super) fn start_thread(&mut self) {
        self.thread.get_or_insert_with(|| {
            let shared_log = Arc::clone(&self.shared_log);
            let member = Arc::clone(&shared_log.member);
            spawn_permanent(
                "log",
                move || Ok(shared_log.serve()?),
                move |error| member.raft.fail(error),
            )
        });
    }

    /// Whether the log thread has something to do.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn has_work(&self) -> bool {
        let is_retry_due = || self.shared_log.writer.lock().next_reserve <= clock::now();
        !self.shared_log.jobs.is_empty()
            || self.shared_log.member.store.disk.log_is_full() && is_retry_due()
    }

    /// The index of the last entry or snapshot that has been written.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn last_index(&self) -> u64 {
        self.shared_log.writer.lock().writer().last_index()
    }

    /// The number of jobs that the log thread would take now.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn queued_jobs(&self) -> usize {
        let mut jobs = Vec::new();
        self.shared_log.jobs.take(&mut jobs);
        let count = jobs.len();
        self.shared_log.jobs.append(&mut jobs);
        count
    }

    /// Runs one iteration of the log thread's loop on the calling thread. It takes at most `jobs_max` jobs.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn run_once(&self, jobs_max: usize) -> Result<(), Error> {
        let mut jobs = Vec::new();
        self.shared_log.jobs.take(&mut jobs);
        self.shared_log.jobs.append(&mut jobs.split_off(jobs_max.min(jobs.len())));
        self.shared_log.write(&mut jobs)?;
        self.shared_log.reserve(clock::now());
        Ok(())
    }

    /// Writes all waiting appends, and closes the log.
    pub(super) fn close(mut self) -> Result<(), Error> {
        self.shared_log.jobs.push(Job::End);
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the thread catches its panics");
        }
        // If the log thread was never started, appends may still be queued.
        self.shared_log.write_waiting(&mut Vec::new())?;
        let writer = self.shared_log.writer.lock().writer.take();
        writer.map_or(Ok(()), Writer::close)
    }
}

impl<D: Disk> Drop for Log<D> {
    fn drop(&mut self) {
        // Do not join the thread, because it may be blocked on the disk.
        self.shared_log.jobs.push(Job::End);
    }
}

impl<D: Disk> SharedLog<D> {
    /// Runs the log thread.
    fn serve(&self) -> Result<(), Error> {
        let mut jobs = Vec::new();
        let mut retry_at = None;
        loop {
            self.jobs.wait(retry_at);
            self.collect_writes(&self.jobs);
            if !self.write_waiting(&mut jobs).inspect_err(|_| self.jobs.close())? {
                return Ok(());
            }
            let now = clock::now();
            retry_at = Some(self.reserve(now)).filter(|at| *at > now);
        }
    }

    /// Never waits for the writer's lock. The flusher may hold it while its fsync hangs, and only `write` reports that.
    fn collect_writes<E>(&self, queue: &Inbox<E>) {
        let pause = self.writer.try_lock().and_then(|locked| locked.pace.pause(clock::now()));
        let Some(pause) = pause else { return };
        std::thread::sleep(pause / 2);
        let halfway = queue.len();
        std::thread::sleep(pause / 2);
        let was_useful = queue.len() > halfway;
        if let Some(mut locked) = self.writer.try_lock() {
            locked.pace.on_pause(was_useful);
        }
    }

    /// Preallocates the next WAL file once the current file has only enough room left for the largest write. Returns
    /// the time of the next attempt.
    fn reserve(&self, now: Instant) -> Instant {
        let mut locked = self.writer.lock();
        locked.reserve(&self.member, now);
        self.limit_batches(&mut locked);
        locked.next_reserve
    }

    fn limit_batches(&self, locked: &mut LockedWriter<D>) {
        // Proposals that add data may use half of the remaining space. The other half is for deletions and compactions,
        // which do not wait for space.
        let half = |remaining| usize::try_from(remaining / 2).unwrap_or(usize::MAX);
        let bytes_max = locked.writer().remaining_bytes_if_full().map_or(usize::MAX, half);
        self.batch_bytes_max.store(bytes_max, Ordering::Relaxed);
    }

    /// Writes all queued appends with one fsync. `jobs` is an empty scratch buffer. Returns false if the log thread
    /// should exit.
    fn write_waiting(&self, jobs: &mut Vec<Job>) -> Result<bool, Error> {
        self.jobs.take(jobs);
        self.write(jobs)
    }

    /// Like [`Self::write_waiting`], for jobs that were already taken from the queue.
    fn write(&self, jobs: &mut Vec<Job>) -> Result<bool, Error> {
        let should_continue = !jobs.iter().any(|job| matches!(job, Job::End));
        jobs.retain(|job| matches!(job, Job::Append(_)));
        if jobs.is_empty() {
            return Ok(should_continue);
        }
        let mut written = 0;
        let appends = jobs.drain(..).filter_map(|job| match job {
            Job::Append(append) => Some(append),
            Job::End => None,
        });
        // Start timing the write before taking the lock, because the flusher may hold the lock while its own fsync
        // hangs.
        self.member.metrics.wal_latency.begin_write(clock::now());
        let mut locked = self.writer.lock();
        locked.largest = BATCH_BYTES_MAX;
        let number = locked
            .writer()
            .write_all(appends.inspect(|append| written += bytes(append)))
            .map_err(|error| self.record_error(error))?;
        locked.observe(&self.member);
        // Update the limit before lowering `waiting_bytes`. Otherwise the WAL would briefly appear to have more space
        // than it does.
        self.limit_batches(&mut locked);
        drop(locked);
        let waiting = self.waiting_bytes.fetch_sub(written, Ordering::Relaxed);
        debug_assert!(waiting >= written, "an append is counted before it is queued");
        if let Some(number) = number {
            self.member.raft.inbox.push(Event::Persisted(number));
        }
        Ok(should_continue)
    }

    /// Records whether the WAL failed for lack of space. Other threads could not tell otherwise, because their errors
    /// only say that an earlier operation failed.
    fn record_error(&self, error: Error) -> Error {
        if matches!(&error, Error::Wal(error) if error.is_disk_full()) {
            self.member.store.disk.log_lacked_space.store(true, Ordering::Release);
        }
        error
    }

    /// Runs `work` for the flusher. Returns false if the log is closed or has failed.
    fn with_writer(&self, work: impl FnOnce(&mut LockedWriter<D>) -> Result<(), Error>) -> bool {
        let mut locked = self.writer.lock();
        let fail = |error: Error| self.member.raft.fail(self.record_error(error).into());
        locked.writer.is_some() && work(&mut locked).map_err(fail).is_ok()
    }
}

impl<D: Disk> CheckpointLog for SharedLog<D> {
    fn sync_commit(&self, applied: u64) -> bool {
        self.with_writer(|locked| locked.writer().sync_commit(applied))
    }

    fn checkpointed(&self, mark: &SnapshotMark) {
        let is_single_member = self.member.cluster.read().members.len() < 2;
        let kept_entries = self.member.config.kept_entries(is_single_member);
        self.with_writer(|locked| locked.writer().checkpointed(mark, kept_entries));
    }

    fn free_space(&self) {
        self.with_writer(|locked| {
            locked.writer().release_retained()?;
            locked.writer().finish_removal()?;
            locked.next_reserve = clock::now();
            locked.reserve(&self.member, locked.next_reserve);
            self.limit_batches(locked);
            Ok(())
        });
        // Proposals may have waited for this space.
        self.member.raft.inbox.push(Event::Wake);
    }
}

impl<D: Disk> LockedWriter<D> {
    fn writer(&mut self) -> &mut Writer<D> {
        self.writer.as_mut().expect("the WAL writer is open until shutdown")
    }

    fn observe(&mut self, member: &MemberState) {
        let writer = self.writer.as_mut().expect("the WAL writer is open until shutdown");
        writer.take_times(&mut self.times);
        member.timings.logged(writer.last_index(), &self.times);
        let before = member.raft.status.wal_bytes.swap(writer.bytes(), Ordering::Relaxed);
        let bytes = writer.bytes().saturating_sub(before);
        let now = clock::now();
        member.metrics.wal_latency.end_write(now, &self.times.syncs);
        self.times.syncs.iter().for_each(|took| self.pace.on_sync(now, *took, bytes));
        observe(&self.times, &member.metrics);
        report_slow_disk(&self.times, &member.config, &member.metrics);
    }

    /// Preallocates the next WAL file while disk space is available. If that fails, the WAL cannot grow beyond the
    /// current file.
    fn reserve(&mut self, member: &MemberState, now: Instant) {
        if now < self.next_reserve {
            return;
        }
        let largest = self.largest;
        let failure = self.writer().reserve(largest).err();
        let is_full = matches!(&failure, Some(Error::Wal(error)) if error.is_disk_full());
        member.metrics.is_wal_blocked.store(failure.is_some() && !is_full, Ordering::Relaxed);
        let became_full = member.store.disk.set_log_full(is_full);
        if let Some(error) = failure {
            self.next_reserve = now + RESERVE_RETRY_INTERVAL;
            if !is_full {
                tracing::error!(error = %error, "cannot preallocate the next WAL segment; retrying");
                return;
            }
            if became_full {
                tracing::warn!(
                    error = %error,
                    "what-to-do" = "free up space on the WAL disk",
                    "no space for the WAL; raising alarm NOSPACE, unless the other members can continue"
                );
            }
            member.alarms.report_full_disk();
        }
    }
}

fn bytes(append: &Append) -> usize {
    append.entries.iter().map(|entry| entry.data.len() + ENTRY_BYTES).sum()
}

/// Records the duration of each WAL write and fsync in the metrics, and warns about slow fsyncs.
fn observe(times: &IoTimes, metrics: &Metrics) {
    for took in &times.writes {
        metrics.wal_write.observe(took.as_secs_f64());
    }
    for took in &times.syncs {
        metrics.wal_fsync.observe(took.as_secs_f64());
        if *took > SLOW_SYNC {
            tracing::warn!(?took, "expected-duration" = ?SLOW_SYNC, "slow fdatasync");
        }
    }
}

/// Logs the line by which etcd's runbooks recognize a slow disk. etcd's apply stage waits for the disk, whereas etched's
/// requests wait here before they are applied. A single slow fsync is not logged.
fn report_slow_disk(times: &IoTimes, config: &Config, metrics: &Metrics) {
    /// A lower `--warning-apply-duration` would report disks that are not slow.
    const EXPECTED_MIN: Duration = Duration::from_millis(100);
    let expected = config.warning_apply.max(EXPECTED_MIN);
    for took in times.syncs.iter().filter(|took| **took > expected) {
        if metrics.wal_latency.recent_sync(clock::now()) > Some(expected) {
            tracing::warn!(
                ?took,
                "expected-duration" = ?expected,
                prefix = "waiting for the WAL disk ",
                request = "",
                response = "",
                "apply request took too long"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use parking_lot::Mutex;
    use tracing::field::{Field, Visit};
    use tracing::span::{Attributes, Id, Record};
    use tracing::{Event, Metadata, Subscriber};

    use super::*;

    /// The fields of each event, in one line.
    #[derive(Default)]
    struct Lines(Arc<Mutex<Vec<String>>>);

    struct Line(String);

    impl Visit for Line {
        fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
            self.0 += &format!("{field}={value:?} ");
        }
    }

    impl Subscriber for Lines {
        fn enabled(&self, _: &Metadata<'_>) -> bool {
            true
        }
        fn new_span(&self, _: &Attributes<'_>) -> Id {
            Id::from_u64(1)
        }
        fn record(&self, _: &Id, _: &Record<'_>) {}
        fn record_follows_from(&self, _: &Id, _: &Id) {}
        fn event(&self, event: &Event<'_>) {
            let mut line = Line(format!("{} ", event.metadata().level()));
            event.record(&mut line);
            self.0.lock().push(line.0);
        }
        fn enter(&self, _: &Id) {}
        fn exit(&self, _: &Id) {}
    }

    #[test]
    fn every_wal_fsync_is_counted_and_slow_ones_are_logged() {
        let metrics = Metrics::new(etched_proto::MemberId::new(7).unwrap());
        let millis = Duration::from_millis;
        let times = IoTimes {
            writes: vec![millis(1)],
            syncs: vec![millis(900), millis(900), millis(1500)],
        };
        let lines = Arc::<Mutex<Vec<String>>>::default();
        tracing::subscriber::with_default(Lines(Arc::clone(&lines)), || observe(&times, &metrics));
        assert_eq!(metrics.wal_write.get_sample_count(), 1);
        assert_eq!(metrics.wal_fsync.get_sample_count(), 3);
        assert_eq!(
            *lines.lock(),
            ["WARN message=slow fdatasync took=1.5s expected-duration=1s "],
            "each sync is compared with the limit separately"
        );
    }
}

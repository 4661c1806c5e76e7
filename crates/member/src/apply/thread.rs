//! Runs apply: on the raft thread for a single server, on its own thread in a cluster.
//!
//! ```text
//! single:  raft thread ── entries ──> Apply, on the same thread
//! cluster: raft thread ── Job ──> apply thread ──> Apply ──> RaftStatus::applied
//! ```
//! Apply may read the database file, and one entry may take seconds. In a cluster, this work must not delay heartbeats
//! (`docs/decisions/0090-apply-has-a-thread-in-a-cluster.md`).
//!
//! The apply thread does not wake the raft thread after each batch. The raft thread reads the applied index in its next
//! loop iteration, and requests a wake-up event only if it is waiting for that index to advance
//! ([`ApplyThread::request_wake`]).
//!
//! Invariant: only the thread that holds the lock on [`Apply`] dequeues jobs, so jobs run in order.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::thread::JoinHandle;

use etched_apply::fatal::Fatal;
use etched_consensus::Entry;
use etched_mvcc::Revision;
use parking_lot::{Mutex, MutexGuard};

use super::Apply;
use crate::raft::interface::event::Event;
use crate::raft::interface::inbox::Inbox;
use crate::state::background::spawn_permanent;

/// A compaction slice runs after this many bytes of entries. Otherwise a member that is catching up would remove
/// nothing until it had applied every entry.
const SWEEP_AFTER_BYTES: usize = 1 << 20;

/// A job of the apply thread.
pub(crate) enum Job {
    /// Committed entries, excluding membership changes. The raft thread limits how many entries are queued.
    Entries(Vec<Entry>),
    /// See [`Event::Flushed`].
    Flushed(Revision),
    /// Ends the pause between compaction slices, because the compaction may no longer be blocked.
    Sweep,
}

/// The raft thread's handle to apply.
pub(crate) struct ApplyThread {
    queue: Arc<Queue>,
    thread: Option<JoinHandle<()>>,
}

/// What the raft thread and the apply thread share.
struct Queue {
    jobs: Inbox<Job>,
    state: Mutex<State>,
    /// Whether the raft thread has requested a wake-up event once the next jobs have run.
    wake_requested: AtomicBool,
    should_stop: AtomicBool,
}

/// The apply state and its buffer of dequeued jobs.
pub(crate) struct State {
    pub(crate) apply: Apply,
    /// Empty except while jobs are being run. The buffer is kept to reuse its allocation.
    jobs: Vec<Job>,
}

impl ApplyThread {
    pub(crate) fn new(apply: Apply) -> Self {
        let queue = Queue {
            jobs: Inbox::new(),
            state: Mutex::new(State { apply, jobs: Vec::new() }),
            wake_requested: AtomicBool::new(false),
            should_stop: AtomicBool::new(false),
        };
        Self { queue: Arc::new(queue), thread: None }
    }

    pub(crate) fn push(&self, job: Job) {
        self.queue.jobs.push(job);
    }

    /// Runs all queued jobs on this thread and returns the locked apply state. May block on the disk.
    pub(crate) fn drain(&self) -> Result<MutexGuard<'_, State>, Fatal> {
        self.queue.run_jobs()
    }

    /// Locks the apply state. Does not block on the disk if all entries are applied.
    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.queue.state.lock()
    }

    /// Requests an [`Event::Wake`] after the next jobs. The caller must then check its wait condition again.
    pub(crate) fn request_wake(&self) {
        self.queue.wake_requested.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    /// Starts the apply thread if it is not running yet.
    pub(crate) fn start(&mut self) {
        if self.thread.is_none() {
            let queue = Arc::clone(&self.queue);
            let member = Arc::clone(&self.lock().apply.member);
            let on_failure = move |error| member.raft.fail(error);
            self.thread = Some(spawn_permanent("apply", move || queue.serve(), on_failure));
        }
    }

    /// Whether the apply thread has something to do.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn has_work(&self) -> bool {
        let is_due = |at| at <= crate::state::clock::now();
        !self.queue.jobs.is_empty() || self.lock().apply.next_sweep().is_some_and(is_due)
    }

    /// Stops the apply thread after its current batch. The remaining entries are applied at the next startup.
    pub(crate) fn close(mut self) {
        self.queue.stop();
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the thread catches its panics");
        }
    }
}

impl Drop for ApplyThread {
    fn drop(&mut self) {
        // Do not join the thread, because it may be blocked on the disk.
        self.queue.stop();
    }
}

impl Queue {
    /// Runs the apply thread.
    fn serve(&self) -> Result<(), Fatal> {
        while !self.should_stop.load(Ordering::Acquire) {
            let mut state = self.run_jobs()?;
            state.apply.sweep_if_due()?;
            let next_sweep = state.apply.next_sweep();
            // Unlock fairly, because the raft thread may be waiting to apply a membership change.
            MutexGuard::unlock_fair(state);
            if !self.should_stop.load(Ordering::Acquire) {
                self.jobs.wait(next_sweep);
            }
        }
        Ok(())
    }

    fn stop(&self) {
        self.should_stop.store(true, Ordering::Release);
        self.jobs.push(Job::Sweep);
    }

    fn run_jobs(&self) -> Result<MutexGuard<'_, State>, Fatal> {
        let mut state = self.state.lock();
        let State { apply, jobs } = &mut *state;
        self.jobs.take(jobs);
        if jobs.is_empty() {
            return Ok(state);
        }
        // All waiting entries are applied together, so that they share batches.
        let mut entries = Vec::new();
        for job in jobs.drain(..) {
            match job {
                Job::Entries(more) if entries.is_empty() => entries = more,
                Job::Entries(more) => entries.extend(more),
                Job::Flushed(upto) => apply.flushed(upto),
                Job::Sweep => apply.compactions.paused_until = None,
            }
        }
        let should_stop = || self.should_stop.load(Ordering::Acquire);
        let mut rest = &entries[..];
        loop {
            let mut bytes = 0;
            let fits = |entry: &&Entry| {
                let bytes_before = bytes;
                bytes += entry.data.len();
                bytes_before < SWEEP_AFTER_BYTES
            };
            let batch;
            (batch, rest) = rest.split_at(rest.iter().take_while(fits).count());
            apply.apply(batch, should_stop)?;
            if rest.is_empty() || should_stop() {
                break;
            }
            if apply.next_sweep().is_some() {
                apply.sweep()?;
            }
        }
        fence(Ordering::SeqCst);
        if self.wake_requested.swap(false, Ordering::Relaxed) {
            apply.member.raft.inbox.push(Event::Wake);
        }
        Ok(state)
    }
}

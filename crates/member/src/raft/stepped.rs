//! A member whose threads are driven by a test, one loop iteration at a time. The same sequence of iterations always
//! produces the same sequence of disk operations, so a test can reproduce a crash at the same point.
//!
//! ```text
//! test ── run_once(Thread) ──> RaftThread, log, Apply, Flusher, one-off jobs ──> the test's disk
//! ```
//! The member runs the same code as the server, except for the loops that wait for work. WAL files must not be created
//! on background threads; see [`Config::log_beside`](etched_settings::Config::log_beside).

use std::sync::Arc;
use std::time::Instant;

use etched_apply::raft_request::{self, RequestKind};
use etched_consensus::Node;
use etched_proto::raftpb;
use etched_wal::disk::Disk;
use etched_watch::{Budget, CatchUp};
use prost::Message;

use super::{Fatal, RaftThread};
pub use crate::apply::Journal;
use crate::raft::interface::event::Event;
use crate::start::bootstrap::MemberParts;
use crate::state::clock;
use crate::state::member::MemberState;
use crate::store::flush::Flusher;
use crate::store::upkeep::index;

/// The error from a step, caused by a simulated disk crash or by any other failure.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// A thread of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Thread {
    Raft,
    Log,
    Apply,
    Flusher,
    /// The threads for one-off jobs, such as hashing a compaction.
    Jobs,
}

/// The parts of a member, run by a test.
pub struct SteppedMember<D: Disk> {
    pub state: Arc<MemberState>,
    pub catch_up: CatchUp,
    pub(super) raft_thread: RaftThread<D>,
    flusher: Flusher,
    /// The fixed time that [`Self::settle`] passes to raft.
    settles_at: Instant,
    /// The number of jobs in the write that [`Self::begin_log_write`] has begun.
    log_jobs: Option<usize>,
    _jobs: DeferredJobs,
}

/// Drops the jobs that never ran, to break the reference cycle between them and the member state.
struct DeferredJobs(Arc<MemberState>);

impl Drop for DeferredJobs {
    fn drop(&mut self) {
        let jobs = self.0.lifecycle.threads.deferred.lock().take();
        drop(jobs);
    }
}

impl<D: Disk> SteppedMember<D> {
    /// Starts an opened member and records what it applies.
    pub fn start(parts: MemberParts<D>) -> Result<Self, Error> {
        let mut member = Self::from_parts(parts);
        member.raft_thread.apply.lock().apply.journal = Some(Journal::default());
        member.raft_thread.start()?;
        member.flusher.measure_deletion_space()?;
        Ok(member)
    }

    /// Wraps a member that has just started, and [settles](Self::settle) it.
    pub fn new(parts: MemberParts<D>) -> Result<Self, Error> {
        let mut member = Self::from_parts(parts);
        member.flusher.measure_deletion_space()?;
        member.settle()?;
        Ok(member)
    }

    fn from_parts(parts: MemberParts<D>) -> Self {
        let MemberParts { state: member, raft_thread, flusher, catch_up } = parts;
        member.lifecycle.threads.join();
        *member.lifecycle.threads.deferred.lock() = Some(Vec::new());
        let flusher = flusher.expect("the flusher has not been taken");
        let _jobs = DeferredJobs(Arc::clone(&member));
        Self {
            state: member,
            catch_up,
            settles_at: raft_thread.next_tick,
            raft_thread,
            flusher,
            log_jobs: None,
            _jobs,
        }
    }

    /// Whether a thread would be awake now.
    pub fn has_work(&mut self, thread: Thread) -> bool {
        let raft_thread = &self.raft_thread;
        match thread {
            Thread::Raft => {
                let is_due = |at| at <= clock::now();
                !self.state.raft.inbox.is_empty() || raft_thread.next_deadline().is_some_and(is_due)
            }
            Thread::Log => raft_thread.log.has_work(),
            Thread::Apply => raft_thread.apply.has_work(),
            Thread::Flusher => self.flusher.has_work(),
            Thread::Jobs => {
                self.state.lifecycle.threads.deferred.lock().iter().any(|jobs| !jobs.is_empty())
            }
        }
    }

    /// Limits the next turn of the log thread to the appends that are queued now. Later ones need another turn, as they
    /// would during a real write.
    pub fn begin_log_write(&mut self) {
        self.log_jobs = Some(self.raft_thread.log.queued_jobs());
    }

    /// Runs one iteration of a thread's loop.
    pub fn run_once(&mut self, thread: Thread) -> Result<(), Error> {
        match thread {
            Thread::Raft => {
                let mut events = Vec::new();
                self.state.raft.inbox.take(&mut events);
                self.raft_thread.handle_events(&mut events)?;
            }
            Thread::Log => {
                self.raft_thread.log.run_once(self.log_jobs.take().unwrap_or(usize::MAX))?
            }
            Thread::Apply => self.raft_thread.apply.drain()?.apply.sweep_if_due()?,
            Thread::Flusher => {
                _ = self.flusher.write_next_step(Some(self.state.lifecycle.started))?
            }
            Thread::Jobs => {
                let jobs = self.state.lifecycle.threads.deferred.lock().replace(Vec::new());
                for job in jobs.into_iter().flatten() {
                    // Run each job on its own thread, because a job may lower the priority of its thread.
                    let joined = std::thread::spawn(job).join();
                    joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                }
            }
        }
        Ok(())
    }

    /// Runs one round of the catch-up thread. Returns whether another round should follow immediately.
    pub fn catch_up_once(&mut self, budget: &Budget) -> Result<bool, Error> {
        let round = self.catch_up.run(&self.state.reader, budget)?;
        self.state.wakes.wake(round.wakes);
        Ok(round.more)
    }

    /// Returns what was applied since the last call. The member must have been created with [`Self::start`].
    pub fn take_journal(&mut self) -> Journal {
        let journal = self.raft_thread.apply.lock().apply.journal.replace(Journal::default());
        journal.expect("the journal is enabled")
    }

    pub const fn node(&self) -> &Node {
        &self.raft_thread.node
    }

    /// Delivers a message from a peer, then settles the member.
    pub fn receive(&mut self, message: raftpb::Message) -> Result<(), Error> {
        crate::peers::receive(&self.state.raft, &self.state.peers, message)?;
        self.settle()
    }

    /// Proposes a client request if this member is the leader, then settles. The response is discarded.
    pub fn propose(&mut self, kind: RequestKind, request: &impl Message) -> Result<(), Error> {
        let id = self.state.raft.ids.next();
        let data = raft_request::encode_message(id, kind, request);
        self.state.raft.inbox.push(Event::Propose { id, data, waiter: None });
        self.settle()
    }

    /// Index of the last entry that is applied.
    pub fn applied(&self) -> u64 {
        self.state.raft.status.applied.load(std::sync::atomic::Ordering::Acquire)
    }

    /// Index of the last entry or snapshot in the WAL. A turn that writes an entry also syncs it.
    pub fn logged(&self) -> u64 {
        self.raft_thread.log.last_index()
    }

    /// Returns whether the member has installed a snapshot and must restart.
    pub const fn must_restart(&self) -> bool {
        self.raft_thread.stopping
    }

    /// Whether a compaction is in progress.
    pub fn is_sweeping(&self) -> bool {
        self.raft_thread.apply.lock().apply.next_sweep().is_some()
    }

    /// Removes one slice of old history.
    pub fn sweep(&mut self) -> Result<(), Error> {
        if self.is_sweeping() {
            self.raft_thread.apply.lock().apply.sweep()?;
        }
        Ok(())
    }

    pub const fn flusher(&mut self) -> &mut Flusher {
        &mut self.flusher
    }

    /// Makes the flusher write the oldest queued step, then settles the member.
    pub fn flush(&mut self) -> Result<(), Error> {
        self.run_once(Thread::Flusher)?;
        self.settle()
    }

    /// Defragments the database file, running one commit of the flusher during the copy.
    pub fn copy_store(&mut self) -> Result<(), Error> {
        /// Small enough that a step copies only some of the records.
        const STEP_BYTES: usize = 1000;
        let member = Arc::clone(&self.state);
        let mut copy = member.store.storage.begin_defragment()?;
        copy.step(STEP_BYTES)?;
        self.run_once(Thread::Flusher)?;
        while copy.step(STEP_BYTES)? {}
        let mut old =
            copy.finish(|| member.store.sync_commit(member.store.storage.applied().index))?;
        while !old.has_readers() && old.shrink(u64::MAX) {}
        Ok(())
    }

    /// [Copies the database file](Self::copy_store), and settles.
    pub fn defragment(&mut self) -> Result<(), Error> {
        self.copy_store()?;
        self.settle()
    }

    /// Saves the key index in small blocks, running the compaction and the flusher between commits.
    pub fn save_index(&mut self) -> Result<(), Error> {
        const BLOCK_BYTES: usize = 40;
        let member = Arc::clone(&self.state);
        let mut interleaved = Ok(());
        let saved = index::run_job(
            &member.store,
            &member.reader,
            index::Job::Save,
            BLOCK_BYTES,
            &mut || {
                if interleaved.is_ok() {
                    interleaved = self.sweep().and_then(|()| self.flush());
                }
            },
        );
        interleaved.and(saved.map(drop).map_err(Error::from))
    }

    /// Stops the member without a crash.
    pub fn stop(mut self) -> Result<(), Error> {
        self.state.store.flush.stop();
        while !self.must_restart() && self.flusher.write_next_step(None)? {}
        Ok(self.raft_thread.log.close()?)
    }

    /// Runs every thread except the flusher until all are idle. Raft's clock does not advance, so no election starts.
    /// Compactions do not remove old history.
    pub fn settle(&mut self) -> Result<(), Error> {
        self.settle_at(self.settles_at)
    }

    /// Like [`Self::settle`], but passes `now` to raft as the current time.
    pub(super) fn settle_at(&mut self, now: Instant) -> Result<(), Error> {
        loop {
            self.run_raft_once_at(now)?;
            if self.must_restart() {
                return Ok(());
            }
            if self.has_work(Thread::Log) {
                self.run_once(Thread::Log)?;
            }
            drop(self.raft_thread.apply.drain()?);
            self.run_once(Thread::Jobs)?;
            if self.state.raft.inbox.is_empty() && self.raft_thread.applied == self.applied() {
                return Ok(());
            }
        }
    }

    /// Runs one iteration of the raft loop at time `now`.
    pub(super) fn run_raft_once_at(&mut self, now: Instant) -> Result<(), Fatal> {
        let mut events = Vec::new();
        self.state.raft.inbox.take(&mut events);
        self.raft_thread.sync_apply_progress();
        for event in events {
            self.raft_thread.on_event(event)?;
        }
        self.raft_thread.advance(now)
    }
}

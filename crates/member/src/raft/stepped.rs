//! A member of a cluster that a test runs step by step. The same steps always change its disk in the same order, so a
//! test can repeat a crash at the same place.
//!
//! ```text
//! test ── message, flush, sweep ... ──> RaftThread, Flusher ──> disk of the test
//!              └── returns when the log thread, the hashes and all events that follow are done
//! ```
//! Time stands still, so there is no election. The log's files must not be created on other threads, see
//! [`Config::log_beside`](etched_server::Config::log_beside).

use std::sync::Arc;
use std::time::Instant;

use etched_apply::raft_request::{self, Field};
use etched_proto::raftpb;
use etched_wal::disk::Disk;
use prost::Message;
use tokio::sync::oneshot;

use super::{Fatal, RaftThread};
use crate::bootstrap::MemberParts;
use crate::flush::Flusher;
use crate::member_state::MemberState;
use crate::raft::event::Event;

/// Why a step failed: the disk crashed, or something is wrong.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// The raft thread and the flusher, run by a test.
pub struct SteppedMember<D: Disk> {
    pub shared: Arc<MemberState>,
    raft_thread: RaftThread<D>,
    flusher: Flusher,
    now: Instant,
}

/// Tells the raft thread that work on another thread has ended, even by a panic.
struct Bell<'s>(&'s MemberState);

impl Drop for Bell<'_> {
    fn drop(&mut self) {
        self.0.inbox.push(Event::Stop);
    }
}

impl<D: Disk> SteppedMember<D> {
    /// A member that has just started.
    pub fn new(booted: MemberParts<D>) -> Result<Self, Error> {
        let MemberParts { shared, raft_thread, flusher, .. } = booted;
        let flusher = flusher.expect("nobody took it");
        let mut member = Self { shared, now: raft_thread.next_tick, raft_thread, flusher };
        member.settle()?;
        Ok(member)
    }

    /// Receives a message of another member.
    pub fn receive(&mut self, message: raftpb::Message) -> Result<(), Error> {
        self.raft_thread.on_event(Event::Message(Box::new(message)))?;
        Ok(self.settle()?)
    }

    /// Proposes a request of a client, if this member leads. Does not wait for the answer.
    pub fn propose(&mut self, field: Field, request: &impl Message) -> Result<(), Error> {
        let id = self.shared.ids.next();
        let data = raft_request::encode_message(id, field, request);
        self.raft_thread.on_event(Event::Propose { id, data, waiter: None })?;
        Ok(self.settle()?)
    }

    /// Index of the last entry that is applied.
    pub const fn applied(&self) -> u64 {
        self.raft_thread.applied.index
    }

    /// Whether it has installed a snapshot, and has to restart on it.
    pub const fn must_restart(&self) -> bool {
        self.raft_thread.stopping
    }

    /// Whether a compaction is in progress.
    pub fn is_sweeping(&self) -> bool {
        self.raft_thread.applier.is_sweeping()
    }

    /// Removes one slice of old history.
    pub fn sweep(&mut self) -> Result<(), Error> {
        if self.is_sweeping() {
            self.raft_thread.sweep(self.now)?;
        }
        Ok(())
    }

    pub const fn flusher(&mut self) -> &mut Flusher {
        &mut self.flusher
    }

    /// Lets the flusher write the oldest waiting step.
    pub fn flush(&mut self) -> Result<(), Error> {
        self.on_other_thread(|shared, flusher| {
            flusher.write_next_step(Some(shared.started)).map(drop)
        })
    }

    /// Copies the store's file, with a commit of the flusher in between.
    pub fn defragment(&mut self) -> Result<(), Error> {
        self.on_other_thread(|shared, flusher| {
            /// Some of the records.
            const STEP_BYTES: usize = 1000;
            let mut copy = shared.storage.begin_defragment()?;
            copy.step(STEP_BYTES)?;
            flusher.write_next_step(Some(shared.started))?;
            while copy.step(STEP_BYTES)? {}
            let mut old = copy.finish(|| shared.sync_commit())?;
            while old.shrink(u64::MAX) {}
            Ok(())
        })
    }

    /// Stops the member without a crash.
    pub fn end(mut self) -> Result<(), Error> {
        self.shared.flush.stop();
        if !self.must_restart() {
            self.on_other_thread(|_, flusher| {
                while flusher.write_next_step(None)? {}
                Ok(())
            })?;
        }
        Ok(self.raft_thread.log.close()?)
    }

    /// Handles all events that follow from a step.
    fn settle(&mut self) -> Result<(), Fatal> {
        let mut events = Vec::new();
        loop {
            self.raft_thread.advance(self.now)?;
            if self.must_restart() {
                return Ok(());
            }
            // These threads compute the hashes of compactions. A sweep waits for them.
            self.shared.threads.join();
            self.raft_thread.wait_for_log_thread()?;
            self.shared.inbox.take(&mut events, Some(self.shared.started));
            if events.is_empty() {
                return Ok(());
            }
            for event in events.drain(..) {
                self.raft_thread.on_event(event)?;
            }
        }
    }

    /// Runs `work` on another thread. This thread takes the part of the raft thread, and answers the calls for a sync.
    /// Only one of the two uses the disk at a time.
    fn on_other_thread(
        &mut self,
        work: impl FnOnce(&MemberState, &mut Flusher) -> etched_storage::Result<()> + Send,
    ) -> Result<(), Error> {
        let Self { shared, raft_thread, flusher, .. } = self;
        let (mut events, mut later) = (Vec::new(), Vec::new());
        let mut synced = Ok(());
        let done = std::thread::scope(|scope| {
            let worker = scope.spawn(|| {
                let _bell = Bell(shared);
                work(shared, flusher)
            });
            while !later.iter().any(|event| matches!(event, Event::Stop)) {
                shared.inbox.take(&mut events, None);
                for event in events.drain(..) {
                    let Event::SyncCommit { done, .. } = event else {
                        later.push(event);
                        continue;
                    };
                    // A log that has failed does not answer any more.
                    if synced.is_ok() {
                        synced = raft_thread.sync_commit();
                    }
                    if synced.is_ok() {
                        let _ = done.send(());
                    }
                }
            }
            worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        synced?;
        done?;
        for event in later.into_iter().filter(|event| !matches!(event, Event::Stop)) {
            raft_thread.on_event(event)?;
        }
        Ok(self.settle()?)
    }
}

impl<D: Disk> RaftThread<D> {
    /// Waits until the log thread has done all of its jobs.
    pub(super) fn wait_for_log_thread(&mut self) -> Result<(), Fatal> {
        // After its jobs, the log thread also reserves room for its next file, without an answer. So this asks it
        // twice. The commit index 0 is never above the one in the log, so nothing is written.
        for _ in 0..2 {
            let (done, wait) = oneshot::channel();
            self.log.sync_commit(0, done, false, false)?;
            if wait.blocking_recv().is_err() {
                return self.wait_for_failure();
            }
        }
        Ok(())
    }

    /// Syncs the commit index, as the flusher asks before a checkpoint.
    fn sync_commit(&mut self) -> Result<(), Fatal> {
        let (done, wait) = oneshot::channel();
        self.on_event(Event::SyncCommit { done, frees_room: false })?;
        if wait.blocking_recv().is_err() {
            return self.wait_for_failure();
        }
        self.wait_for_log_thread()
    }

    /// Called when the log thread has dropped a call without an answer. Returns the error that it reports after that.
    fn wait_for_failure(&mut self) -> Result<(), Fatal> {
        let mut events = Vec::new();
        loop {
            self.shared.inbox.take(&mut events, None);
            for event in events.drain(..) {
                self.on_event(event)?;
            }
        }
    }
}

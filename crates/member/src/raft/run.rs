//! The event loop of the raft thread.
//!
//! A single member blocks on its disk, so it needs a dedicated thread. A member of a cluster waits only for events, so
//! its loop runs as a task on the transport's thread while the raft thread sleeps. A message is then read, stepped and
//! replied to without a thread switch.

use std::future::{Future as _, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use etched_wal::disk::Disk;
use tokio::time::{Instant, sleep_until};

use super::log_spill::LogSpill;
use super::{Fatal, RaftThread};
use crate::state::clock;

impl<D: Disk> RaftThread<D> {
    /// Serves until [`Event::Stop`](super::Event::Stop).
    ///
    /// # Errors
    /// [`Fatal`]: the process must stop.
    pub fn run(mut self) -> Result<(), Fatal> {
        let member = Arc::clone(&self.member);
        let queued_bytes_max = member.raft.budgets.peer_messages;
        self.node.set_spill(Box::new(LogSpill::new(
            member.store.pins.clone(),
            member.config.paths().member,
            queued_bytes_max,
        )));
        let served = self.serve();
        member.raft.inbox.close();
        let Some(Self { apply, log, .. }) = served? else { return Ok(()) };
        apply.close();
        Ok(log.close()?)
    }

    /// Returns `None` if the transport's thread exits first, which happens after the member has failed.
    fn serve(mut self) -> Result<Option<Self>, Fatal> {
        let mut events = Vec::new();
        while !self.stopping {
            if !self.node.syncs_inline() {
                self.log.start_thread();
                self.apply.start();
                if let Some(runtime) = self.member.peers.network.runtime().cloned() {
                    match runtime.block_on(runtime.spawn(self.serve_clustered())) {
                        Ok(served) => self = served?,
                        Err(error) if error.is_panic() => return Err(Fatal::Panic("raft")),
                        Err(_) => return Ok(None),
                    }
                    continue;
                }
            }
            self.member.raft.inbox.wait(self.next_deadline());
            self.log.collect_writes();
            self.member.raft.inbox.take(&mut events);
            self.handle_events(&mut events)?;
        }
        Ok(Some(self))
    }

    /// Runs until the member stops or becomes the only member.
    async fn serve_clustered(mut self) -> Result<Self, Fatal> {
        let mut events = Vec::new();
        let mut timer = pin!(sleep_until(Instant::now()));
        // Handle one batch of events per poll, so that the transport can send the resulting messages before the next
        // batch.
        poll_fn(|context| {
            self.member.raft.inbox.take(&mut events);
            if let Err(error) = self.handle_events(&mut events) {
                return Poll::Ready(Err(error));
            }
            if self.stopping || self.node.syncs_inline() {
                return Poll::Ready(Ok(()));
            }
            self.member.raft.inbox.wake_on_event(context.waker());
            let Some(deadline) = self.next_deadline() else { return Poll::Pending };
            // A timer that fires early only costs an idle iteration, so it is not reset when the deadline moves later.
            if timer.is_elapsed() || deadline < timer.deadline().into_std() {
                timer.as_mut().reset(deadline.into());
            }
            if deadline <= clock::now() || timer.as_mut().poll(context).is_ready() {
                context.waker().wake_by_ref();
            }
            Poll::Pending
        })
        .await?;
        Ok(self)
    }
}

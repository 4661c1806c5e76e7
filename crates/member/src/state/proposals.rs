//! Sends requests to the raft thread as log entries, and waits for their outcomes.
//!
//! ```text
//! request ──> Encoder ── entry ──> Mailbox ──> raft thread ──> apply ── outcome ──> caller
//! ```

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_apply::raft_request::{RequestKind, TRANSIENT_KINDS};
use etched_apply::response::Outcome;
use etched_authentication::HasCredentials;
use etched_member_metrics::{Metrics, TimedRequest};
use etched_mvcc::Reader;
use etched_proto::etcdserverpb::CompactionRequest;
use etched_settings::Config;
use prost::Message as _;
use tokio::sync::oneshot;

use crate::cluster::older_etcd_members::{Prepared, remove_guard};
use crate::lifecycle::Lifecycle;
use crate::network_thread;
use crate::network_thread::deadlines::{Elapsed, with_deadline};
use crate::raft::interface::event::{Event, Waiter};
use crate::raft::interface::handle::RaftHandle;
use crate::spans::{self, Stages, Timings};
use crate::state::clock;
use crate::state::encoder::Encoder;
use crate::state::on_cancel::OnCancel;
use crate::state::timeouts::Timeouts;

/// Submits requests to raft.
pub struct Proposals {
    pub(super) config: Arc<Config>,
    pub(super) encoder: Encoder,
    pub(super) raft: Arc<RaftHandle>,
    pub(super) reader: Reader,
    pub(super) lifecycle: Arc<Lifecycle>,
    pub(super) timeouts: Arc<Timeouts>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) timings: Arc<Timings>,
}

impl Proposals {
    /// Proposes a request and waits for its outcome. `body` is the request as the client encoded it.
    ///
    /// # Errors
    /// [`Error::InvalidAuthToken`], [`Error::RequestTooLarge`], [`Error::Timeout`], [`Error::Stopped`]. An error from
    /// apply is returned inside the outcome.
    pub async fn submit(
        &self,
        credentials: impl HasCredentials,
        kind: RequestKind,
        body: &[u8],
    ) -> Result<Outcome, Error> {
        let started = clock::now();
        let id = self.raft.ids.next();
        spans::proposing(kind, body);
        let (receiver, is_guarded) = match self.encoder.encode(id, &credentials, kind, body).await {
            Ok(Prepared::Entry { data, has_guard }) => (self.send(id, started, data), has_guard),
            Ok(Prepared::Refused(error)) => {
                let revision = self.reader.current_revision();
                return traced(Ok(Outcome { result: Err(error), revision }));
            }
            Err(error) => return traced(Err(error)),
        };
        let deadline = tokio::time::Instant::now() + self.config.request_timeout();
        let cancelled = OnCancel(|| self.metrics.proposals_failed.inc());
        let waited = match kind {
            // Boxed to keep the future of a proposal small.
            RequestKind::Compaction if is_physical(body) => {
                Box::pin(self.wait_for_physical_compaction(receiver, deadline)).await
            }
            _ => with_deadline(Some(deadline), receiver).await,
        };
        cancelled.disarm();
        let mut outcome = self.outcome(waited, started);
        let is_done = outcome.as_ref().is_ok_and(|outcome| outcome.result.is_ok());
        if is_done && self.raft.lacks_wal() && !TRANSIENT_KINDS.contains(&kind) {
            // The WAL was lost while the change was in flight, so it may or may not last.
            outcome = Err(Error::Timeout);
        }
        if is_guarded && let Ok(outcome) = &mut outcome {
            remove_guard(outcome);
        }
        spans::record_outcome(&outcome);
        let success = outcome.as_ref().is_ok_and(|outcome| outcome.result.is_ok());
        self.metrics.observe_request(TimedRequest::Proposal(kind), success, clock::since(started));
        outcome
    }

    /// Sends an entry to the raft thread, together with the other entries of this scheduler turn.
    fn send(&self, id: u64, started: Instant, data: Bytes) -> oneshot::Receiver<Outcome> {
        spans::proposed(id, started, &self.timings);
        let (sender, receiver) = oneshot::channel();
        let waiter = Some(Waiter { thread: network_thread::current(), sender });
        self.raft.mailbox().send(Event::Propose { id, data, waiter });
        receiver
    }

    /// Returns the times of a recent proposal.
    pub fn stages(&self, id: u64) -> Option<Stages> {
        self.timings.stages(id)
    }

    /// Proposes a request on behalf of the server, immediately and without a timeout.
    pub fn submit_as_server(&self, kind: RequestKind, body: &[u8]) -> oneshot::Receiver<Outcome> {
        let id = self.raft.next_id();
        let data = self.encoder.encode_as_server(id, kind, body);
        let (sender, outcome) = oneshot::channel();
        let waiter = Some(Waiter { thread: network_thread::current(), sender });
        self.raft.inbox.push(Event::Propose { id, data, waiter });
        outcome
    }

    /// Waits for a physical compaction. The response is sent once the old records are removed, which may take a long
    /// time. As in etcd, the deadline therefore applies only until the compaction entry is applied.
    async fn wait_for_physical_compaction(
        &self,
        mut receiver: oneshot::Receiver<Outcome>,
        mut deadline: tokio::time::Instant,
    ) -> Result<Result<Outcome, oneshot::error::RecvError>, Elapsed> {
        loop {
            let waited = with_deadline(Some(deadline), &mut receiver).await;
            // This thread cannot tell which compactions have been applied. However, if no applied compaction is
            // awaiting a response, this compaction must have been lost.
            if waited.is_ok()
                || !self.raft.is_compaction_awaited()
                || self.lifecycle.is_restarting()
            {
                return waited;
            }
            deadline += self.config.request_timeout();
        }
    }

    /// Turns the result of waiting for a proposal into its outcome or an error. `started` is the time of the proposal.
    ///
    /// # Errors
    /// One of the timeout errors, or [`Error::Stopped`].
    pub fn outcome(
        &self,
        waited: Result<Result<Outcome, oneshot::error::RecvError>, Elapsed>,
        started: Instant,
    ) -> Result<Outcome, Error> {
        match waited {
            Ok(outcome) => outcome.map_err(|_| Error::Stopped),
            Err(Elapsed) => {
                self.metrics.proposals_failed.inc();
                Err(self.timeouts.timeout_error(started))
            }
        }
    }
}

/// Records the outcome of a request that was rejected before it was proposed.
fn traced(outcome: Result<Outcome, Error>) -> Result<Outcome, Error> {
    spans::record_outcome(&outcome);
    outcome
}

fn is_physical(compaction: &[u8]) -> bool {
    CompactionRequest::decode(compaction).is_ok_and(|request| request.physical)
}

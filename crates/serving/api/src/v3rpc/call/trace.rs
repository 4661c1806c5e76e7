//! Times each unary request, and logs etcd's `trace` line for a slow one, with its user and the time of each step.
//!
//! ```text
//! PendingRequest ──the response is ready──> Trace ──the response is written, or the call has failed──> log
//! ```
//! A request that is fast and has a small response gets no [`Trace`]. A step has etcd's name if it covers the same work.

use std::cell::RefCell;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use etched_member::spans::steps::{Steps, Waits};
use etched_member::state::member::MemberState;
use etched_mvcc::check;
use etched_net::grpc::{Body, ChunkSource, Method};
use etched_proto::schema::Schema;
use etched_proto::{text, txn};
use etched_settings::Config;
use pin_project_lite::pin_project;
use tonic::{Code, Status};

use crate::activity::Party;

/// A trace describes only this many bytes of its request. It copies them, because a slice would keep the connection's
/// whole buffer in memory for as long as the client does not read.
const DESCRIBED_BYTES_MAX: usize = 512;

static LAST_TRACE_ID: AtomicU32 = AtomicU32::new(0);

thread_local! {
    /// The requests in progress on this network thread. Storing them here keeps the futures of the calls small.
    static IN_FLIGHT: RefCell<InFlightRequests> = const {
        RefCell::new(InFlightRequests { requests: Vec::new(), free: Vec::new() })
    };
}

struct InFlightRequests {
    requests: Vec<Option<Times>>,
    free: Vec<u32>,
}

struct Times {
    request: Bytes,
    began: Instant,
    answered: Option<Instant>,
    waits: Waits,
}

/// A request in progress. It must stay on its thread, as the future of its call does.
pub(crate) struct PendingRequest {
    slot: u32,
}

impl PendingRequest {
    pub(super) fn begin(request: Bytes) -> Self {
        let slot = IN_FLIGHT.with_borrow_mut(|slots| {
            let slot = slots.free.pop().unwrap_or_else(|| {
                slots.requests.push(None);
                u32::try_from(slots.requests.len() - 1)
                    .expect("fewer than 2^32 requests are in flight")
            });
            let times =
                Times { request, began: Instant::now(), answered: None, waits: Waits::NONE };
            slots.requests[slot as usize] = Some(times);
            slot
        });
        Self { slot }
    }

    /// Runs the request's handler, and notes what it waits for.
    pub(super) const fn time<F: Future>(&self, handler: F) -> TimedHandler<'_, F> {
        TimedHandler { handler, request: self }
    }

    /// Notes that the handler has returned, and returns the time that it took.
    pub(super) fn answered(&self) -> Duration {
        self.with(|times| *times.answered.insert(Instant::now()) - times.began).unwrap_or_default()
    }

    /// Whether the request was slow when it was answered, or is slow now if it has no answer.
    pub(super) fn is_slow(&self, config: &Config, method: Method) -> bool {
        let took = self.with(|times| times.answered.unwrap_or_else(Instant::now) - times.began);
        took.zip(threshold(config, method)).is_some_and(|(took, threshold)| took > threshold)
    }

    /// Returns `None` if the thread is exiting, and has destroyed its thread-locals.
    fn with<T>(&self, work: impl FnOnce(&mut Times) -> T) -> Option<T> {
        let slot = self.slot as usize;
        IN_FLIGHT.try_with(|slots| slots.borrow_mut().requests[slot].as_mut().map(work)).ok()?
    }
}

impl Drop for PendingRequest {
    fn drop(&mut self) {
        // Thread-locals may already be destroyed if the thread is exiting.
        let _ = IN_FLIGHT.try_with(|slots| {
            let mut slots = slots.borrow_mut();
            slots.requests[self.slot as usize] = None;
            slots.free.push(self.slot);
        });
    }
}

pin_project! {
    /// See [`PendingRequest::time`]. A pinned local variable would make the future of every call larger.
    pub(super) struct TimedHandler<'a, F> {
        #[pin]
        handler: F,
        request: &'a PendingRequest,
    }
}

impl<F: Future> Future for TimedHandler<'_, F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let mut waits = this.request.with(|times| times.waits).unwrap_or(Waits::NONE);
        let polled = waits.during(|| this.handler.poll(cx));
        this.request.with(|times| times.waits = waits);
        polled
    }
}

/// Returns the duration above which a request is traced, or `None` if its method waits on purpose.
fn threshold(config: &Config, method: Method) -> Option<Duration> {
    match method {
        Method::Lock | Method::Campaign | Method::Sample => None,
        _ if operation(method).is_some() => Some(config.slow_request_time()),
        _ => Some(config.warning_request),
    }
}

/// Names the operations on keys and leases, as etcd does. Only their requests are described, as they hold no passwords.
const fn operation(method: Method) -> Option<&'static str> {
    Some(match method {
        Method::Range => "range",
        Method::Put => "put",
        Method::DeleteRange => "delete_range",
        Method::Txn => "transaction",
        Method::Compact => "compact",
        Method::LeaseGrant => "lease_grant",
        Method::LeaseRevoke => "lease_revoke",
        _ => return None,
    })
}

/// Logs its request when it is dropped, if the request has taken too long by then.
pub(super) struct Trace {
    method: Method,
    party: Arc<Party>,
    code: Code,
    began: Instant,
    threshold: Duration,
    steps: Steps,
    request: [u8; DESCRIBED_BYTES_MAX],
    request_bytes: usize,
}

impl Trace {
    pub(super) fn new(
        request: &PendingRequest,
        member: &MemberState,
        method: Method,
        party: &Arc<Party>,
        code: Code,
    ) -> Option<Self> {
        let threshold = threshold(&member.config, method)?;
        request.with(|Times { request: body, began, answered, waits }| {
            let ended = answered.unwrap_or_else(Instant::now);
            // A write without a proposal has failed, so only a failed transaction needs to be decoded.
            let is_write = || match method {
                _ if code == Code::Ok => false,
                Method::Txn => {
                    txn::decode(body.clone()).is_ok_and(|txn| !check::is_read_only(&txn))
                }
                _ => method != Method::Range && operation(method).is_some(),
            };
            let steps = waits.steps(*began, ended, |id| member.proposals.stages(id), is_write);
            let mut request = [0; DESCRIBED_BYTES_MAX];
            let request_bytes = body.len().min(DESCRIBED_BYTES_MAX);
            request[..request_bytes].copy_from_slice(&body[..request_bytes]);
            let party = Arc::clone(party);
            Self { method, party, code, began: *began, threshold, steps, request, request_bytes }
        })
    }

    #[cold]
    fn log(&self, duration: Duration) {
        let Steps { queue, quorum, disk, apply, raft } = self.steps;
        let sending = duration.saturating_sub(queue + quorum + disk + apply + raft);
        let (quorum_name, apply_name) = match self.method {
            Method::Range => {
                ("agreement among raft nodes before linearized reading", "read the keys")
            }
            _ => ("wait for the quorum", "apply"),
        };
        let named = [
            ("wait in a queue", queue),
            (quorum_name, quorum),
            ("write and sync the WAL", disk),
            ("process raft request", raft),
            (apply_name, apply),
            ("send the response", sending),
        ];
        // As in etcd, the list has only the steps that took a large part of the threshold.
        let long = named.iter().filter(|(_, took)| *took > self.threshold / named.len() as u32);
        let steps: Vec<_> =
            long.map(|(name, took)| format!("'{name}'  (duration: {took:?})")).collect();
        let described = operation(self.method).and(Schema::get().method(self.method.path()));
        let request = &self.request[..self.request_bytes];
        let detail = described.map(|method| text::describe(method.input, request));
        tracing::info!(
            trace_id = LAST_TRACE_ID.fetch_add(1, Ordering::Relaxed),
            operation = operation(self.method).unwrap_or(self.method.path()),
            detail = format!("{{{}}}", detail.unwrap_or_default()),
            ?duration,
            ?steps,
            step_count = steps.len(),
            user = self.party.log_name(),
            remote = self.party.address.map(|address| address.to_string()).unwrap_or_default(),
            code = ?self.code,
            ?queue,
            ?quorum,
            ?disk,
            ?apply,
            ?sending,
            raft = (!raft.is_zero()).then_some(tracing::field::debug(raft)),
            "trace"
        );
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        let duration = self.began.elapsed();
        if duration > self.threshold {
            self.log(duration);
        }
    }
}

/// Keeps `trace` until the last chunk of a large response has been sent.
pub(super) fn hold_until_sent(body: Body, trace: Option<Trace>) -> Body {
    match (body, trace) {
        (Body::Stream(source), Some(trace)) => {
            Body::Stream(Box::pin(TimedBody { source, _trace: trace }))
        }
        (body, _) => body,
    }
}

struct TimedBody {
    source: Pin<Box<dyn ChunkSource>>,
    _trace: Trace,
}

impl ChunkSource for TimedBody {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        self.source.as_mut().poll_chunk(cx)
    }

    fn is_inside_message(&self) -> bool {
        self.source.is_inside_message()
    }

    fn rest_of_message(&self) -> Option<Pin<Box<dyn ChunkSource>>> {
        self.source.rest_of_message()
    }
}

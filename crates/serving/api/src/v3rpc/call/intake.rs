//! Reserves memory for a request while it arrives, and holds the reservation until the response is ready.
//!
//! ```text
//! large Put or Txn ──waits unread in a fair queue──> permit for its declared length
//!                                                     │ its client stalls while other requests wait
//! any other request ──────────────────────────────────┴──> permit for the received bytes, or `too many requests`
//! ```
//!
//! The permit for the received bytes comes from a pool without a queue, so a client that stalls in the middle of a
//! request blocks no other client.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use etched_net::grpc::{MessageReader, Method, ReceiveProgress};
use etched_net::http2::WAITING_REQUESTS_MAX;
use etched_net::origin::CallContext;
use tokio::time::{Instant, Sleep, sleep, sleep_until};
use tonic::Status;

use crate::state::Frontend;
use crate::state::memory::{MemoryPermit, POLL_INTERVAL, SMALL_BYTES};

/// A request up to this size skips the queue while the unqueued pool has room, because it may be a transaction that
/// needs no quorum.
const UNQUEUED_BYTES_MAX: usize = 128 << 10;
/// A client has stalled if it sends less than [`SMALL_BYTES`] in this many timer ticks. Counting ticks rather than
/// elapsed time avoids blaming the client when this process is paused.
const STALL_TICKS: u32 = 10;
/// A client also counts as stalled if its request takes longer than this to arrive.
const ARRIVAL_TIME_MAX: Duration = Duration::from_secs(60);
/// The unqueued pool always has room for this many messages of the maximum size. A single JSON message may need eight
/// times the maximum size.
const MESSAGES_MIN: usize = 10;

/// The memory reservation of one request. Small requests need none, and cause no allocation here.
#[derive(Default)]
pub(crate) struct RequestMemory(Option<Box<State>>);

enum State {
    Queued { permit: Pin<Box<dyn Future<Output = MemoryPermit> + Send>>, timer: Pin<Box<Sleep>> },
    Admitted(Admitted),
    Unqueued(MemoryPermit),
}

struct Admitted {
    permit: MemoryPermit,
    received: usize,
    ticks: u32,
    silent_ticks: u32,
    timer: Pin<Box<Sleep>>,
}

/// Whether large requests of this method queue for a memory permit.
pub(crate) const fn is_queued(method: Method) -> bool {
    matches!(method, Method::Put | Method::Txn)
}

/// Reads the next message of a stream. Memory is reserved only while the message is arriving.
pub(crate) async fn next(
    frontend: &Frontend,
    mut context: CallContext,
    reader: &mut MessageReader,
) -> Result<Option<Bytes>, Status> {
    let mut memory = RequestMemory::default();
    reader
        .next_with_capacity(|cx, progress| memory.poll(cx, frontend, &mut context, false, progress))
        .await
}

impl RequestMemory {
    /// Returns `Ready` if more of the request may be read. Must be called each time the request's task is polled, until
    /// the whole request has arrived.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        frontend: &Frontend,
        context: &mut CallContext,
        is_queued: bool,
        progress: ReceiveProgress,
    ) -> Poll<Result<(), Status>> {
        let state = match &mut self.0 {
            Some(state) => &mut **state,
            None if progress.expected <= SMALL_BYTES => return Poll::Ready(Ok(())),
            none => {
                none.insert(Box::new(State::new(frontend, context, is_queued, progress.expected)?))
            }
        };
        loop {
            match state {
                State::Queued { permit, timer } => {
                    if let Poll::Ready(permit) = permit.as_mut().poll(cx) {
                        *state = State::admitted(permit);
                    } else {
                        ready!(timer.as_mut().poll(cx));
                        timer.as_mut().reset(frontend.latest().writes.deadline(context)?);
                    }
                }
                State::Admitted(admitted) => {
                    let bytes = if !admitted.keeps_permit(cx, progress) {
                        0
                    } else if admitted.can_move_to_unqueued(frontend, progress) {
                        progress.expected
                    } else {
                        return Poll::Ready(Ok(()));
                    };
                    *state = State::Unqueued(
                        frontend.memory.unqueued.force_acquire(context.caller, bytes),
                    );
                }
                State::Unqueued(permit) => {
                    return Poll::Ready(grow(frontend, permit, progress.received));
                }
            }
        }
    }
}

impl State {
    fn new(
        frontend: &Frontend,
        context: &mut CallContext,
        is_queued: bool,
        expected: usize,
    ) -> Result<Self, Status> {
        let queued = &frontend.memory.write_requests;
        let unqueued = &frontend.memory.unqueued;
        let caller = context.caller;
        if !is_queued {
            Ok(Self::Unqueued(unqueued.force_acquire(caller, 0)))
        } else if let Some(permit) = queued.try_acquire(caller, expected) {
            Ok(Self::admitted(permit))
        } else if expected <= UNQUEUED_BYTES_MAX && unqueued.used(caller).total < unqueued.bytes / 4
        {
            Ok(Self::Unqueued(unqueued.force_acquire(caller, expected)))
        } else if queued.has_too_many_waiters(caller, WAITING_REQUESTS_MAX) {
            Err(too_many_requests())
        } else {
            let timer = Box::pin(sleep_until(frontend.latest().writes.deadline(context)?));
            Ok(Self::Queued { permit: Box::pin(queued.acquire(caller, expected)), timer })
        }
    }

    fn admitted(mut permit: MemoryPermit) -> Self {
        permit.set_ttl(ARRIVAL_TIME_MAX);
        Self::Admitted(Admitted {
            permit,
            received: 0,
            ticks: 0,
            silent_ticks: 0,
            timer: Box::pin(sleep(POLL_INTERVAL)),
        })
    }
}

impl Admitted {
    /// Whether this request should move to the unqueued pool: its client is sending slowly, other requests are waiting,
    /// and the whole request fits into that pool. Because the request fits, the move never causes a rejection.
    fn can_move_to_unqueued(&self, frontend: &Frontend, progress: ReceiveProgress) -> bool {
        self.ticks >= STALL_TICKS
            && progress.received < progress.expected
            && self.permit.has_waiters()
            && frontend.memory.unqueued.used(self.permit.caller()).total + progress.expected
                <= unqueued_bytes_max(frontend) / 4 * 3
    }

    fn keeps_permit(
        &mut self,
        cx: &mut Context<'_>,
        ReceiveProgress { expected, received }: ReceiveProgress,
    ) -> bool {
        self.permit.resize(expected);
        if received >= self.received + SMALL_BYTES {
            self.received = received;
            self.silent_ticks = 0;
        }
        while received < expected && self.timer.as_mut().poll(cx).is_ready() {
            self.ticks += 1;
            self.silent_ticks += 1;
            if self.permit.must_release()
                || self.silent_ticks >= STALL_TICKS && self.permit.has_waiters()
            {
                return false;
            }
            self.timer.as_mut().reset(Instant::now() + POLL_INTERVAL);
        }
        true
    }
}

/// Grows a permit of the unqueued pool. The last eighth of that pool is reserved for callers that use little of it, so
/// that an overload leads to rejections only for the client that causes it.
fn grow(frontend: &Frontend, permit: &mut MemoryPermit, bytes: usize) -> Result<(), Status> {
    let Some(additional @ 1..) = bytes.checked_sub(permit.bytes()) else { return Ok(()) };
    let pool = &frontend.memory.unqueued;
    let used = pool.used(permit.caller());
    let message_limit = frontend.config.message_limit();
    let max_bytes = unqueued_bytes_max(frontend);
    let allowed = if used.by_caller + additional <= message_limit {
        max_bytes
    } else {
        max_bytes - max_bytes / 8
    };
    if used.total + additional > allowed {
        return Err(too_many_requests());
    }
    permit.resize(bytes);
    Ok(())
}

fn unqueued_bytes_max(frontend: &Frontend) -> usize {
    frontend.memory.unqueued.bytes.max(frontend.config.message_limit().saturating_mul(MESSAGES_MIN))
}

fn too_many_requests() -> Status {
    Status::resource_exhausted("etcdserver: too many requests")
}

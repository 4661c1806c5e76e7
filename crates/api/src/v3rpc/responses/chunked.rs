//! Sends a response in chunks from its own task, as fast as the client reads.
//!
//! A stream whose client is not reading holds about three chunks, whose memory cannot be reclaimed. Chunks are
//! therefore copied, so that they do not keep a larger buffer alive, and the chunk size shrinks as the number of
//! responses in flight grows.

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use bytes::{Buf as _, Bytes};
use etched_apply::error::Error;
use tokio::sync::mpsc;
use tonic::Status;

use crate::state::memory::{Memory, MemoryPermit, POLL_INTERVAL, SMALL_BYTES};
use etched_net::grpc::{ChunkSource, Framed};

const CHUNK_BYTES_MAX: usize = 256 << 10;
/// The chunk size is a response's fair share of the read memory pool, divided by this number.
const CHUNK_MEMORY_DIVISOR: usize = 64;
/// A client has stalled if it reads nothing for this many ticks. A tick lasts `POLL_INTERVAL`.
const STALL_TICKS: u32 = 3;

type ChunkResult = Result<Bytes, Status>;

/// The sending half, for the task that produces the response.
pub(crate) struct Sender {
    pieces: mpsc::Sender<ChunkResult>,
    senders: Weak<()>,
    pool_bytes: usize,
}

/// The receiving half, for the connection.
pub(crate) struct Receiver {
    pieces: mpsc::Receiver<ChunkResult>,
    _counted: Arc<()>,
}

impl Receiver {
    pub(crate) fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Option<ChunkResult>> {
        self.pieces.poll_recv(cx)
    }
}

impl Sender {
    /// The memory for reads, divided by the number of responses that are in flight.
    pub(crate) fn fair_share_bytes(&self) -> usize {
        self.pool_bytes / self.senders.strong_count().saturating_sub(1).max(1)
    }

    pub(crate) fn chunk_bytes(&self) -> usize {
        (self.fair_share_bytes() / CHUNK_MEMORY_DIVISOR).clamp(SMALL_BYTES, CHUNK_BYTES_MAX)
    }

    /// Waits until the client can accept a chunk. The caller must not hold a memory permit that other requests may wait
    /// for.
    pub(crate) async fn ready(&self) -> Result<(), Status> {
        self.pieces.reserve().await.map(drop).map_err(|_| cancelled())
    }

    /// Sends a chunk. Like [`Self::ready`], this waits until the client can accept one.
    pub(crate) async fn send(&self, piece: Bytes) -> Result<(), Status> {
        self.pieces.send(Ok(piece)).await.map_err(|_| cancelled())
    }

    /// Sends `data` until it is empty or the permit must be released. The permit must be released if other requests are
    /// waiting and either the client has stalled or the permit has expired.
    pub(crate) async fn send_with_permit(
        &self,
        data: &mut Bytes,
        permit: &MemoryPermit,
    ) -> Result<(), Status> {
        let should_stop =
            |ticks| permit.must_release() || ticks >= STALL_TICKS && permit.has_waiters();
        self.send_until(data, should_stop).await
    }

    /// Sends `data` until it is empty or `should_stop` returns true. `should_stop` receives the number of ticks since
    /// the last chunk was sent.
    pub(crate) async fn send_until(
        &self,
        data: &mut Bytes,
        should_stop: impl Fn(u32) -> bool,
    ) -> Result<(), Status> {
        while !data.is_empty() {
            let mut reserve = pin!(self.pieces.reserve());
            let mut ticks = 0;
            let permit = loop {
                if should_stop(ticks) {
                    return Ok(());
                }
                match tokio::time::timeout(POLL_INTERVAL, reserve.as_mut()).await {
                    Ok(permit) => break permit.map_err(|_| cancelled())?,
                    Err(_) => ticks += 1,
                }
            };
            let length = data.len().div_ceil(data.len().div_ceil(self.chunk_bytes()));
            permit.send(Ok(Bytes::copy_from_slice(&data[..length])));
            data.advance(length);
        }
        Ok(())
    }
}

/// Runs `sending` in a separate task until the client disconnects. An error is delivered after the chunks already sent.
pub(crate) fn spawn<F>(memory: &Memory, sending: impl FnOnce(Sender) -> F) -> Receiver
where
    F: Future<Output = Result<(), Status>> + 'static,
{
    let (to, pieces) = mpsc::channel(1);
    let senders = Arc::downgrade(&memory.senders);
    let pool_bytes = memory.reads.bytes;
    let sending = sending(Sender { pieces: to.clone(), senders, pool_bytes });
    tokio::task::spawn_local(async move {
        tokio::select! {
            sent = sending => if let Err(status) = sent {
                // The client may be gone.
                let _ = to.send(Err(status)).await;
            },
            () = to.closed() => {}
        }
    });
    Receiver { pieces, _counted: Arc::clone(&memory.senders) }
}

/// Builds a message from the chunks that `sending` produces. An error before the first chunk becomes the status of the
/// call. A later error truncates the message. A truncated message is shorter than its declared length, so no client can
/// mistake it for a complete response.
pub(crate) async fn message<F>(
    memory: &Memory,
    sending: impl FnOnce(Sender) -> F,
) -> Result<Framed, Status>
where
    F: Future<Output = Result<(), Status>> + 'static,
{
    let mut pieces = spawn(memory, sending);
    match pieces.pieces.recv().await {
        Some(first) => {
            first.map(|first| Framed::chunked(first, |left| RemainingChunks { pieces, left }))
        }
        None => Err(Error::Stopped.into()),
    }
}

/// The chunks of a message that follow the first chunk.
struct RemainingChunks {
    pieces: Receiver,
    /// Number of bytes still to send. If the stream ends early, it ends with an error.
    left: usize,
}

impl ChunkSource for RemainingChunks {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        if self.left == 0 {
            return Poll::Ready(None);
        }
        let piece = std::task::ready!(self.pieces.poll_recv(cx));
        let piece = piece.unwrap_or_else(|| Err(Error::Stopped.into()));
        self.left = self.left.saturating_sub(piece.as_ref().map_or(0, Bytes::len));
        Poll::Ready(Some(piece))
    }
}

/// The status of a call whose client has disconnected.
fn cancelled() -> Status {
    Status::cancelled("context canceled")
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::task::LocalSet;

    use super::*;
    use crate::admission::CallerId;
    use crate::state::memory::{MemoryPool, PERMIT_TTL};

    const CALLER: CallerId = CallerId::Connection(1);

    fn run(test: impl Future<Output = ()>) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build();
        LocalSet::new().block_on(&runtime.expect("a runtime"), test);
    }

    fn prefix(length: u8) -> Bytes {
        vec![0, 0, 0, 0, length].into()
    }

    async fn next(source: &mut Pin<Box<dyn ChunkSource>>) -> Option<Result<Bytes, Status>> {
        poll_fn(|cx| source.as_mut().poll_chunk(cx)).await
    }

    #[test]
    fn slow_client_keeps_its_memory_permit_only_while_uncontended() {
        run(async {
            let pool = MemoryPool::new(1);
            let (pieces, from) = mpsc::channel(1);
            let to = Sender { pieces, senders: Weak::new(), pool_bytes: 0 };
            let permit = pool.acquire(CALLER, 1).await;
            let mut data = Bytes::from(vec![0; 3 * SMALL_BYTES]);
            let sending =
                tokio::time::timeout(2 * PERMIT_TTL, to.send_with_permit(&mut data, &permit));
            assert!(sending.await.is_err(), "nobody waits");
            let mut other = pin!(pool.acquire(CALLER, 1));
            assert!(tokio::time::timeout(POLL_INTERVAL, other.as_mut()).await.is_err());
            to.send_with_permit(&mut data, &permit).await.expect("a client");
            assert_eq!(data.len(), 2 * SMALL_BYTES);
            drop(permit);
            other.await;
            drop(from);
            assert!(to.ready().await.is_err(), "the client has gone");
        });
    }

    #[test]
    fn truncated_message_is_an_error() {
        run(async {
            let memory = Memory::new(etched_system::Budgets::default());
            let response = message(&memory, |to| async move {
                to.send(prefix(3)).await?;
                to.send(Bytes::from_static(&[1, 2])).await
            });
            let (_, rest) = response.await.expect("it begins well").into_parts();
            let mut rest = rest.expect("more to come");
            assert_eq!(next(&mut rest).await.expect("two bytes").expect("two bytes").len(), 2);
            assert!(next(&mut rest).await.expect("not the end").is_err());
            let refused = message(&memory, |_| async { Err(Status::data_loss("broken")) }).await;
            assert_eq!(refused.err().map(|status| status.code()), Some(tonic::Code::DataLoss));
        });
    }

    #[test]
    fn sender_task_is_dropped_when_the_client_disconnects() {
        run(async {
            let alive = Arc::new(());
            let held = Arc::clone(&alive);
            let memory = Memory::new(etched_system::Budgets::default());
            let response = message(&memory, |to| async move {
                let _held = held;
                to.send(prefix(9)).await?;
                std::future::pending().await
            });
            drop(response.await.expect("it begins well"));
            while Arc::strong_count(&alive) > 1 {
                tokio::task::yield_now().await;
            }
        });
    }
}

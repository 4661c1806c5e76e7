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
    chunks: mpsc::Sender<ChunkResult>,
    senders: Weak<()>,
    pool_bytes: usize,
}

/// The receiving half, for the connection.
pub(crate) struct Receiver {
    chunks: mpsc::Receiver<ChunkResult>,
    _sender_count: Arc<()>,
}

impl Receiver {
    pub(crate) fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Option<ChunkResult>> {
        self.chunks.poll_recv(cx)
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
        self.chunks.reserve().await.map(drop).map_err(|_| cancelled())
    }

    /// Sends a chunk. Like [`Self::ready`], this waits until the client can accept one.
    pub(crate) async fn send(&self, chunk: Bytes) -> Result<(), Status> {
        self.chunks.send(Ok(chunk)).await.map_err(|_| cancelled())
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
            let mut reserve = pin!(self.chunks.reserve());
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
    let (sender, chunks) = mpsc::channel(1);
    let senders = Arc::downgrade(&memory.senders);
    let pool_bytes = memory.reads.bytes;
    let sending = sending(Sender { chunks: sender.clone(), senders, pool_bytes });
    tokio::task::spawn_local(async move {
        tokio::select! {
            sent = sending => if let Err(status) = sent {
                // The client may be gone.
                let _ = sender.send(Err(status)).await;
            },
            () = sender.closed() => {}
        }
    });
    Receiver { chunks, _sender_count: Arc::clone(&memory.senders) }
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
    let mut receiver = spawn(memory, sending);
    match receiver.chunks.recv().await {
        Some(first) => first.map(|first| {
            Framed::chunked(first, |remaining| RemainingChunks { chunks: receiver, remaining })
        }),
        None => Err(Error::Stopped.into()),
    }
}

/// The chunks of a message that follow the first chunk.
struct RemainingChunks {
    chunks: Receiver,
    /// Number of bytes still to send. If the stream ends early, it ends with an error.
    remaining: usize,
}

impl ChunkSource for RemainingChunks {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        if self.remaining == 0 {
            return Poll::Ready(None);
        }
        let chunk = std::task::ready!(self.chunks.poll_recv(cx));
        let chunk = chunk.unwrap_or_else(|| Err(Error::Stopped.into()));
        self.remaining = self.remaining.saturating_sub(chunk.as_ref().map_or(0, Bytes::len));
        Poll::Ready(Some(chunk))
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
        LocalSet::new().block_on(&runtime.expect("the runtime starts"), test);
    }

    fn prefix(length: u8) -> Bytes {
        vec![0, 0, 0, 0, length].into()
    }

    async fn next(source: &mut Pin<Box<dyn ChunkSource>>) -> Option<Result<Bytes, Status>> {
        poll_fn(|cx| source.as_mut().poll_chunk(cx)).await
    }

    #[test]
    fn slow_client_loses_its_memory_permit_only_if_another_client_waits() {
        run(async {
            let pool = MemoryPool::new(1);
            let (chunks, receiver) = mpsc::channel(1);
            let sender = Sender { chunks, senders: Weak::new(), pool_bytes: 0 };
            let permit = pool.acquire(CALLER, 1).await;
            let mut data = Bytes::from(vec![0; 3 * SMALL_BYTES]);
            let sending =
                tokio::time::timeout(2 * PERMIT_TTL, sender.send_with_permit(&mut data, &permit));
            assert!(sending.await.is_err(), "the send continues while the pool has no waiters");
            let mut other = pin!(pool.acquire(CALLER, 1));
            assert!(tokio::time::timeout(POLL_INTERVAL, other.as_mut()).await.is_err());
            sender.send_with_permit(&mut data, &permit).await.expect("the client is connected");
            assert_eq!(data.len(), 2 * SMALL_BYTES);
            drop(permit);
            other.await;
            drop(receiver);
            assert!(sender.ready().await.is_err(), "the client has disconnected");
        });
    }

    #[test]
    fn truncated_message_is_an_error() {
        run(async {
            let memory = Memory::new(etched_system::Budgets::default());
            let response = message(&memory, |sender| async move {
                sender.send(prefix(3)).await?;
                sender.send(Bytes::from_static(&[1, 2])).await
            });
            let (_, rest) = response.await.expect("the first chunk is sent").into_parts();
            let mut rest = rest.expect("more chunks follow");
            assert_eq!(
                next(&mut rest)
                    .await
                    .expect("the second chunk arrives")
                    .expect("the second chunk arrives")
                    .len(),
                2
            );
            assert!(next(&mut rest).await.expect("an error follows").is_err());
            let failed = message(&memory, |_| async { Err(Status::data_loss("broken")) }).await;
            assert_eq!(failed.err().map(|status| status.code()), Some(tonic::Code::DataLoss));
        });
    }

    #[test]
    fn sender_task_is_dropped_when_the_client_disconnects() {
        run(async {
            let alive = Arc::new(());
            let held = Arc::clone(&alive);
            let memory = Memory::new(etched_system::Budgets::default());
            let response = message(&memory, |sender| async move {
                let _held = held;
                sender.send(prefix(9)).await?;
                std::future::pending().await
            });
            drop(response.await.expect("the first chunk is sent"));
            while Arc::strong_count(&alive) > 1 {
                tokio::task::yield_now().await;
            }
        });
    }
}

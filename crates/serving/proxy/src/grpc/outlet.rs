//! An outlet is the ordered queue of framed messages for one client stream.
//!
//! ```text
//! stream's task ──push──> ResponseSender ──> ResponseReceiver ──> HTTP/2
//!        ^────────── capacity available ────────────┘
//! ```
//!
//! An outlet accepts every message, but once more than [`FULL_BYTES`] are queued, its producers wait for the client to
//! read. A shared watch does not wait, and detaches a client that is too far behind. When many clients stop reading,
//! the limit per outlet shrinks, so that all outlets together fit into memory.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use bytes::{BufMut as _, Bytes, BytesMut};
use etched_net::grpc::{ChunkSource, PREFIX_LEN};
use parking_lot::Mutex;
use tonic::{Code, Status};

use super::forward::CallGuard;

/// Limit on the bytes queued for a client. Above it, the proxy stops reading from the servers for that client.
pub(super) const FULL_BYTES: usize = 1 << 20;
/// Limit on the queued bytes up to which events of shared watches are accepted. It is higher than the normal limit, so
/// that a burst of events does not detach the client from the shared watch.
const SHARED_BYTES_MAX: usize = 8 << 20;
/// The limit for all clients together. Above it, each client is limited to [`CHUNK_BYTES`].
const TOTAL_BYTES_MAX: usize = 1 << 30;
/// Shared data larger than this is not copied for each client.
const COPIED_BYTES_MAX: usize = 4 << 10;
/// Size of the chunks in which buffered small messages are passed to HTTP/2.
const CHUNK_BYTES: usize = 64 << 10;

/// The total number of bytes queued for all clients.
#[derive(Clone, Default)]
pub(super) struct Backlog(Arc<AtomicUsize>);

impl Backlog {
    /// The limit for one client: `normal_limit`, or one chunk while the total backlog is too large.
    fn limit(&self, normal_limit: usize) -> usize {
        let is_large = self.0.load(Ordering::Relaxed) > TOTAL_BYTES_MAX;
        if is_large { CHUNK_BYTES } else { normal_limit }
    }
}

/// The sending half, for the producers.
#[derive(Clone)]
pub(super) struct ResponseSender(Arc<Mutex<Queue>>);

/// The receiving half, which is the body of the client's response.
pub(super) struct ResponseReceiver(Arc<Mutex<Queue>>);

struct Queue {
    /// Whole messages, or parts of large ones.
    chunks: VecDeque<Bytes>,
    /// Small messages that follow `chunks`.
    small: BytesMut,
    bytes: usize,
    backlog: Backlog,
    end: Option<Status>,
    count: CallGuard,
    is_closed: bool,
    client: Option<Waker>,
    /// Wakes the producer when there is capacity, or when the client disconnects.
    producer: Option<Waker>,
    /// Whether the producer waits for capacity.
    is_producer_blocked: bool,
}

impl ResponseSender {
    pub(super) fn new(count: CallGuard, backlog: &Backlog) -> (Self, ResponseReceiver) {
        let queue = Arc::new(Mutex::new(Queue {
            chunks: VecDeque::new(),
            small: BytesMut::new(),
            bytes: 0,
            backlog: backlog.clone(),
            end: None,
            count,
            is_closed: false,
            client: None,
            producer: None,
            is_producer_blocked: false,
        }));
        (Self(Arc::clone(&queue)), ResponseReceiver(queue))
    }

    /// Queues a message from a shared watch, unless the client is too far behind. Returns whether the message was
    /// queued.
    pub(super) fn try_push(&self, first: &[u8], rest: &Bytes) -> bool {
        let mut queue = self.0.lock();
        let has_capacity = queue.bytes <= queue.backlog.limit(SHARED_BYTES_MAX);
        if has_capacity {
            queue.push(first, rest);
        }
        has_capacity
    }

    /// Queues a message that consists of `first` followed by `rest`. `rest` may be shared with other clients.
    pub(super) fn push(&self, first: &[u8], rest: &Bytes) {
        self.0.lock().push(first, rest);
    }

    /// Ends the stream after the queued messages.
    pub(super) fn end(&self, status: Status) {
        let mut queue = self.0.lock();
        queue.end.get_or_insert(status);
        queue.wake_client();
    }

    pub(super) fn received(&self, message: &[u8]) {
        self.0.lock().count.received(message);
    }

    /// Whether the queue is full, so that producers must wait for the client to read.
    pub(super) fn is_full(&self) -> bool {
        self.0.lock().is_full()
    }

    /// Waits until the outlet is not full. Returns false if the client has disconnected.
    pub(super) async fn wait_for_capacity(&self) -> bool {
        self.wait(|queue| {
            queue.is_producer_blocked = queue.is_full() && !queue.is_closed;
            !queue.is_producer_blocked
        })
        .await;
        !self.0.lock().is_closed
    }

    /// Waits until the client is gone.
    pub(super) async fn closed(&self) {
        self.wait(|queue| queue.is_closed).await;
    }

    async fn wait(&self, condition: impl Fn(&mut Queue) -> bool) {
        poll_fn(|cx| {
            let mut queue = self.0.lock();
            if condition(&mut queue) {
                return Poll::Ready(());
            }
            queue.producer = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }
}

impl Queue {
    fn push(&mut self, first: &[u8], rest: &Bytes) {
        if self.is_closed {
            return;
        }
        let length = first.len() + rest.len();
        self.small.put_u8(0);
        self.small.put_u32(u32::try_from(length).expect("message size limits are below 4 GiB"));
        self.small.put_slice(first);
        if rest.len() <= COPIED_BYTES_MAX {
            self.small.put_slice(rest);
        } else {
            let before = self.small.split().freeze();
            self.chunks.extend([before, rest.clone()]);
        }
        self.bytes += PREFIX_LEN + length;
        self.backlog.0.fetch_add(PREFIX_LEN + length, Ordering::Relaxed);
        self.count.sent(&[first, rest]);
        self.wake_client();
    }

    fn wake_client(&mut self) {
        if let Some(client) = self.client.take() {
            client.wake();
        }
    }

    fn wake_producer(&mut self) {
        if let Some(producer) = self.producer.take() {
            producer.wake();
        }
    }

    fn next(&mut self) -> Option<Bytes> {
        let chunk = match self.chunks.pop_front() {
            Some(chunk) => chunk,
            None if self.small.is_empty() => return None,
            None if self.small.len() > CHUNK_BYTES => self.small.split_to(CHUNK_BYTES).freeze(),
            None => self.small.split().freeze(),
        };
        self.release(chunk.len());
        if self.is_producer_blocked && !self.is_full() {
            self.is_producer_blocked = false;
            self.wake_producer();
        }
        Some(chunk)
    }

    fn is_full(&self) -> bool {
        self.bytes > self.backlog.limit(FULL_BYTES)
    }

    fn release(&mut self, bytes: usize) {
        self.bytes -= bytes;
        self.backlog.0.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl ChunkSource for ResponseReceiver {
    fn poll_chunk(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        let mut queue = self.0.lock();
        if let Some(chunk) = queue.next() {
            return Poll::Ready(Some(Ok(chunk)));
        }
        if let Some(status) = queue.end.take() {
            queue.count.end(status.code());
            return Poll::Ready((status.code() != Code::Ok).then_some(Err(status)));
        }
        queue.client = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for ResponseReceiver {
    fn drop(&mut self) {
        let mut queue = self.0.lock();
        queue.is_closed = true;
        queue.chunks.clear();
        queue.small = BytesMut::new();
        let bytes = queue.bytes;
        queue.release(bytes);
        queue.count.end(Code::Cancelled);
        queue.wake_producer();
    }
}

#[cfg(test)]
mod tests {
    use etched_net::grpc::Method;

    use super::*;

    #[test]
    fn client_buffer_shrinks_when_the_total_backlog_is_large() {
        let backlog = Backlog::default();
        let count = CallGuard::start(&Arc::default(), Method::Watch, None);
        let (outlet, response) = ResponseSender::new(count, &backlog);
        let message = Bytes::from(vec![0; CHUNK_BYTES]);
        assert!(outlet.try_push(&[], &message) && !outlet.is_full());
        backlog.0.fetch_add(TOTAL_BYTES_MAX, Ordering::Relaxed);
        assert!(!outlet.try_push(&[], &message) && outlet.is_full());
        drop(response);
        assert_eq!(
            backlog.0.load(Ordering::Relaxed),
            TOTAL_BYTES_MAX,
            "nothing is queued for this client"
        );
    }
}

//! The sending side of a stream: a queue, and the response body for the peer that requested the stream.
//!
//! ```text
//! send ──try──> queue ──> Stream: encode all queued messages ──> HTTP chunk ──> peer
//!                 │         └── heartbeat when due
//!                 └── full: message dropped; no peer attached: down
//! ```
//! A peer that reconnects gets a new queue. The old stream ends, and its queued messages are dropped and reported to
//! raft. Raft resends whatever is still needed, and no message may arrive twice.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use etched_proto::raftpb::Message;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, Interval, MissedTickBehavior};

use crate::codec::{Encoder, StreamType, link_heartbeat};
use crate::link::{Link, StreamGuard};
use crate::local::Hex;
use crate::packet_loss::SegmentCounter;

/// Maximum number of messages queued in one stream, as in etcd. Further messages are dropped and reported to raft.
pub const STREAM_QUEUE_MAX: usize = 4096;
/// Byte budget of the append stream's queue. Further messages are dropped and reported to raft, but an empty queue
/// accepts a message of any size. The messages share their data with the raft log.
///
/// Raft sends at most 64 one-megabyte appends to a follower before it waits for responses, and a few more for a larger
/// entry. The budget is 50% higher than that, to allow for message overhead.
pub const APPENDS_BYTES_MAX: usize = 96 << 20;
/// Byte budget of the general stream's queue, which carries the writes that a follower forwards to the leader. A lost
/// forwarded write is not resent, and its client waits until the request times out.
pub const MESSAGES_BYTES_MAX: usize = 512 << 20;
/// Queued messages are batched into one HTTP chunk until it reaches this size.
const CHUNK_BYTES: usize = 256 << 10;

/// The queue of one stream to a peer.
pub(crate) struct StreamWriter {
    kind: StreamType,
    slot: Mutex<Slot>,
}

#[derive(Default)]
struct Slot {
    queue: Option<Queue>,
    /// Set once the peer is removed, so that a concurrent stream request gets no stream.
    closed: bool,
}

struct Queue {
    sender: mpsc::Sender<SizedMessage>,
    bytes: Arc<AtomicUsize>,
}

/// A message and its encoded length.
struct SizedMessage {
    message: Message,
    bytes: usize,
}

/// The result of [`StreamWriter::try_enqueue`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueueResult {
    Queued,
    /// The queue is full, and the message is dropped.
    Full,
    /// The peer has no open stream. The caller still has the message.
    Down,
}

impl StreamWriter {
    pub(crate) fn new(kind: StreamType) -> Self {
        Self { kind, slot: Mutex::default() }
    }

    /// Moves the message from `slot` to the queue, if a stream is open. Never blocks.
    pub(crate) fn try_enqueue(&self, slot: &mut Option<Message>) -> QueueResult {
        // Compute the size before taking the lock, because the stream's connection also contends for the lock.
        let Some(bytes) = slot.as_ref().map(|message| message.encoded_len()) else {
            return QueueResult::Queued;
        };
        let mut listening = self.slot.lock();
        let Some(queue) = &listening.queue else { return QueueResult::Down };
        let Some(message) = slot.take() else { return QueueResult::Queued };
        let waiting = queue.bytes.load(Ordering::Relaxed);
        if waiting > 0 && waiting.saturating_add(bytes) > self.bytes_max() {
            return QueueResult::Full;
        }
        // Add the size before queueing, because the stream may dequeue the message and subtract its size immediately.
        queue.bytes.fetch_add(bytes, Ordering::Relaxed);
        match queue.sender.try_send(SizedMessage { message, bytes }) {
            Ok(()) => QueueResult::Queued,
            Err(mpsc::error::TrySendError::Full(_)) => {
                queue.bytes.fetch_sub(bytes, Ordering::Relaxed);
                QueueResult::Full
            }
            Err(mpsc::error::TrySendError::Closed(SizedMessage { message, .. })) => {
                *slot = Some(message);
                listening.queue = None;
                QueueResult::Down
            }
        }
    }

    fn bytes_max(&self) -> usize {
        match self.kind {
            StreamType::MsgApp => APPENDS_BYTES_MAX,
            StreamType::Message => MESSAGES_BYTES_MAX,
        }
    }

    /// Opens a stream to a peer that asked for it.
    pub(crate) fn attach(&self, link: &Arc<Link>) -> Stream {
        let (sender, queue) = mpsc::channel(STREAM_QUEUE_MAX);
        let bytes = Arc::new(AtomicUsize::new(0));
        let replaced = self.slot.lock().replace(Queue { sender, bytes: Arc::clone(&bytes) });
        let _open = StreamGuard::new(link);
        link.status.activate();
        let local = link.local.config.id;
        let peer = link.id;
        if replaced.is_some_and(|queue| !queue.sender.is_closed()) {
            tracing::warn!(
                "stream-writer-type" = self.kind.name(),
                "local-member-id" = %Hex(local),
                "remote-peer-id" = %Hex(peer),
                "closed TCP streaming connection with remote peer"
            );
        }
        tracing::info!(
            "stream-writer-type" = self.kind.name(),
            "local-member-id" = %Hex(local),
            "remote-peer-id" = %Hex(peer),
            "established TCP streaming connection with remote peer"
        );
        let period = link.local.config.read_timeout / 3;
        let mut heartbeat = tokio::time::interval_at(Instant::now() + period, period);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let kind = self.kind;
        let link = Arc::clone(link);
        if kind == StreamType::Message {
            link.local.raft.report_connected(link.id);
        }
        let encoder = Encoder::new(kind);
        Stream { kind, link, queue, bytes, encoder, heartbeat, segments: None, _open }
    }

    /// Ends the current stream, and prevents new streams from opening.
    pub(crate) fn close(&self) {
        *self.slot.lock() = Slot { queue: None, closed: true };
    }
}

impl Slot {
    /// Replaces the queue, and returns the old one. A closed slot drops the new queue, which ends its stream.
    fn replace(&mut self, queue: Queue) -> Option<Queue> {
        std::mem::replace(&mut self.queue, (!self.closed).then_some(queue))
    }
}

/// The outgoing message stream that a peer reads. It ends when the peer opens a replacement or is removed.
pub(crate) struct Stream {
    kind: StreamType,
    link: Arc<Link>,
    queue: mpsc::Receiver<SizedMessage>,
    bytes: Arc<AtomicUsize>,
    encoder: Encoder,
    heartbeat: Interval,
    pub(crate) segments: Option<SegmentCounter>,
    _open: StreamGuard,
}

impl Stream {
    /// Returns the queued messages as one chunk, or `None` at the end of the stream.
    pub(crate) fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if self.queue.is_closed() {
            return Poll::Ready(None);
        }
        let mut chunk = BytesMut::new();
        let mut sent = 0;
        while chunk.len() < CHUNK_BYTES {
            match self.queue.poll_recv(cx) {
                Poll::Ready(Some(SizedMessage { message, bytes })) => {
                    let waiting = self.bytes.fetch_sub(bytes, Ordering::Relaxed);
                    debug_assert!(waiting >= bytes, "a message is counted before it is queued");
                    if chunk.is_empty() {
                        // Reserve up front, because growing the buffer would copy the entries again. The margin covers
                        // length prefixes.
                        let expected = waiting.min(CHUNK_BYTES).max(bytes);
                        chunk.reserve(expected + expected / 16 + 16);
                    }
                    sent += bytes;
                    self.encoder.encode(&message, &mut chunk);
                }
                Poll::Ready(None) => return Poll::Ready(None),
                Poll::Pending => break,
            }
        }
        if self.heartbeat.poll_tick(cx).is_ready() {
            let heartbeat = link_heartbeat();
            sent += heartbeat.encoded_len();
            self.encoder.encode(&heartbeat, &mut chunk);
        }
        if chunk.is_empty() {
            return Poll::Pending;
        }
        self.link.metrics.count_sent_bytes(sent);
        if let Some(segments) = &mut self.segments {
            segments.sample(&self.link.metrics);
        }
        Poll::Ready(Some(chunk.freeze()))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let link = &self.link;
        if !self.queue.is_empty() {
            link.local.raft.report_unreachable(link.id);
        }
        if self.queue.is_closed() {
            return;
        }
        link.status.deactivate(self.kind.name(), "write", &"the connection is closed");
        link.metrics.sent_failures.inc();
        tracing::warn!(
            "stream-writer-type" = self.kind.name(),
            "local-member-id" = %Hex(link.local.config.id),
            "remote-peer-id" = %Hex(link.id),
            "lost TCP streaming connection with remote peer"
        );
    }
}

impl std::fmt::Debug for Stream {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{} to {:x}", self.kind.name(), self.link.id)
    }
}

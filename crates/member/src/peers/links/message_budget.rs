//! Limits the peer messages that are queued for the raft thread.

use std::sync::atomic::{AtomicUsize, Ordering};

use etched_proto::raftpb::Message;
use prost::Message as _;

/// Maximum number of peer messages queued for the raft thread. Further messages are dropped, and the peers resend them.
/// Messages that exceed the byte budget are dropped too, unless the queue is empty.
pub const WAITING_MAX: usize = 16 << 10;

/// Counts the peer messages that are queued for the raft thread. Each message is counted before it is queued, so the
/// counters never underflow.
#[derive(Debug)]
pub struct MessageBudget {
    messages: AtomicUsize,
    bytes: AtomicUsize,
    bytes_max: usize,
}

impl MessageBudget {
    pub(crate) const fn new(bytes_max: usize) -> Self {
        Self { messages: AtomicUsize::new(0), bytes: AtomicUsize::new(0), bytes_max }
    }

    /// Charges a message to the budget before it is queued. Returns false if the budget is exhausted.
    pub(crate) fn try_add(&self, message: &Message) -> bool {
        let bytes = message.encoded_len();
        let messages = self.messages.load(Ordering::Relaxed);
        let waiting = self.bytes.load(Ordering::Relaxed);
        let is_full = messages >= WAITING_MAX
            || messages > 0 && waiting.saturating_add(bytes) > self.bytes_max;
        if !is_full {
            self.messages.fetch_add(1, Ordering::Relaxed);
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        !is_full
    }

    /// Returns a message's share of the budget. Called when the raft thread dequeues the message.
    pub fn remove(&self, message: &Message) {
        let bytes = message.encoded_len();
        let messages = self.messages.fetch_sub(1, Ordering::Relaxed);
        let waiting = self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        debug_assert!(
            messages > 0 && waiting >= bytes,
            "a message was queued without being counted"
        );
    }
}

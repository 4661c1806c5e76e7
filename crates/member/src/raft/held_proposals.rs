//! Holds forwarded proposals that this member cannot accept yet. That happens without a leader, during a leadership
//! transfer, while a leader that was paused awaits confirmation, and while the disks are behind.
//!
//! Proposals are held for at most the request timeout, after which their clients have already timed out.

use std::time::{Duration, Instant};

use etched_proto::raftpb::Message;
use prost::Message as _;

use crate::peers::links::message_budget::WAITING_MAX;

#[derive(Debug, Default)]
pub(super) struct HeldProposals {
    /// Oldest first.
    messages: Vec<(Instant, Message)>,
    /// The total encoded size of `messages`.
    bytes: usize,
}

impl HeldProposals {
    /// Holds a proposal. `since` is the earliest time at which the client may have sent it. If the queue is full, drops
    /// the proposal and returns false; raft tolerates lost messages.
    pub(super) fn hold(&mut self, message: Message, since: Instant, bytes_max: usize) -> bool {
        let bytes = self.bytes + message.encoded_len();
        let fits = self.messages.len() < WAITING_MAX && bytes <= bytes_max;
        if fits {
            self.bytes = bytes;
            self.messages.push((since, message));
        }
        fits
    }

    /// Treats all proposals as if they had arrived at `now`.
    pub(super) fn restart_timeouts(&mut self, now: Instant) {
        for (since, _) in &mut self.messages {
            *since = now;
        }
    }

    /// Removes and returns the oldest proposal that has waited for less than `timeout`, and drops older ones.
    pub(super) fn pop(&mut self, now: Instant, timeout: Duration) -> Option<Message> {
        while !self.messages.is_empty() {
            let (since, message) = self.messages.remove(0);
            self.bytes -= message.encoded_len();
            debug_assert!(!self.is_empty() || self.bytes == 0, "an empty queue has no bytes");
            if now.duration_since(since) < timeout {
                return Some(message);
            }
        }
        None
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Removes and returns all proposals that have waited for less than `timeout`, and drops the others.
    pub(super) fn take_all(&mut self, now: Instant, timeout: Duration) -> Vec<Message> {
        self.bytes = 0;
        let all = std::mem::take(&mut self.messages).into_iter();
        all.filter(|(since, _)| now.duration_since(*since) < timeout)
            .map(|(_, message)| message)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES_MAX: usize = 1 << 20;

    #[test]
    fn held_proposals_are_bounded_and_expire() {
        let mut held = HeldProposals::default();
        let now = Instant::now();
        let timeout = Duration::from_secs(7);
        let message = |context: usize| Message {
            context: Some(vec![0; context].into()),
            ..Message::default()
        };
        held.hold(message(1), now, BYTES_MAX);
        held.hold(message(BYTES_MAX), now, BYTES_MAX);
        held.hold(message(2), now + timeout, BYTES_MAX);
        let taken = held.take_all(now + timeout, timeout);
        assert_eq!(taken, [message(2)]);
        for _ in 0..=WAITING_MAX {
            held.hold(message(0), now, BYTES_MAX);
        }
        assert_eq!(held.take_all(now, timeout).len(), WAITING_MAX);
        assert_eq!(held.take_all(now, timeout), []);
    }
}

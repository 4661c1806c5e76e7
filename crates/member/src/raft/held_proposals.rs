//! Holds back proposals of other members that this member cannot take: there is no leader, the leadership is being
//! transferred, this leader was paused and must first ask a quorum, or its disks are behind.
//!
//! They wait no longer than a request may take. After that, their clients have already seen a timeout.

use std::time::{Duration, Instant};

use etched_proto::raftpb::Message;
use prost::Message as _;

use crate::peers::links::message_budget::WAITING_MAX;

#[derive(Debug, Default)]
pub(super) struct HeldProposals {
    /// Oldest first.
    messages: Vec<(Instant, Message)>,
    bytes: usize,
}

impl HeldProposals {
    /// Holds a proposal. `since` is the earliest time at which its client may have sent it. Returns false if too many
    /// wait already. The proposal is dropped then: raft messages may get lost.
    pub(super) fn hold(&mut self, message: Message, since: Instant, bytes_max: usize) -> bool {
        let bytes = self.bytes + message.encoded_len();
        let fits = self.messages.len() < WAITING_MAX && bytes <= bytes_max;
        if fits {
            self.bytes = bytes;
            self.messages.push((since, message));
        }
        fits
    }

    /// Takes out the oldest proposal that has waited for less than `timeout`, and drops older ones.
    pub(super) fn pop(&mut self, now: Instant, timeout: Duration) -> Option<Message> {
        while !self.messages.is_empty() {
            let (since, message) = self.messages.remove(0);
            self.bytes -= message.encoded_len();
            if now.duration_since(since) < timeout {
                return Some(message);
            }
        }
        None
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Takes out all proposals that have waited for less than `timeout`, and drops the others.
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
    fn what_waits_is_bounded_and_old_proposals_are_nobodys() {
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

//! Binds forwarded proposals to one term, so that their sender can tell when they are lost.
//!
//! ```text
//! follower ── MsgProp: term, boot id, sequence number ──> leader of this term: appends it, once
//!                                                     └─> any other member: drops it
//! ```
//! A bound proposal can enter the log at most once, and only in its term. Once an entry of a later term has been
//! applied, a proposal that is still missing can never be committed. The sender may then safely propose it again.
//!
//! An etcd member forwards proposals to other leaders, and panics if a proposal carries a term. A proposal is therefore
//! bound to a term only if the leader of that term has announced support for binding in a heartbeat.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};

use super::Node;
use crate::check::NUMBER_MAX;

/// Maximum number of senders whose sequence numbers a leader tracks. A member counts as a new sender after each
/// restart. At the limit, the least recently active sender is evicted.
const SENDERS_MAX: usize = 256;
/// A message is dropped once this many later messages from the same sender have overtaken it.
const REORDER_WINDOW: usize = 4096;

/// Identifies the term and the message in which a batch of proposals was submitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Binding {
    /// The only term in which the batch can be in the log.
    pub term: u64,
    /// The sequence number of the message, or 0 if the local member appended the batch itself.
    number: u64,
}

/// The outcome of proposing a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proposed {
    /// No leader currently accepts proposals.
    Refused,
    /// The batch was sent to a leader that may forward it to a later leader.
    Unbound,
    /// The batch can enter the log in one term only.
    Bound(Binding),
}

/// Forwarding state, for both the follower and the leader role.
#[derive(Debug, Default)]
pub(crate) struct Forwarded {
    /// The latest term whose leader supports binding, and the sequence number of the last message sent to that leader.
    last: (u64, u64),
    /// The term in which the entries of `senders` were recorded.
    term: u64,
    /// The received sequence numbers of each sender, with the most recently active sender first.
    senders: VecDeque<DedupWindow>,
}

/// The sequence numbers that this leader has received from one boot of a member.
#[derive(Debug, Default)]
struct DedupWindow {
    boot_id: (u64, u64),
    /// All numbers up to this one count as received.
    contiguous_up_to: u64,
    out_of_order: BTreeSet<u64>,
}

impl DedupWindow {
    /// Records `number`. Returns false if it is a duplicate.
    fn insert(&mut self, number: u64) -> bool {
        if number <= self.contiguous_up_to || !self.out_of_order.insert(number) {
            return false;
        }
        while let Some(first) = self.out_of_order.first().copied()
            && (first == self.contiguous_up_to + 1 || self.out_of_order.len() > REORDER_WINDOW)
        {
            self.out_of_order.pop_first();
            self.contiguous_up_to = first;
        }
        true
    }
}

impl Node {
    /// Like [`Self::propose`], but binds the batch to the current term if the leader supports binding.
    ///
    /// # Errors
    /// As [`Self::propose`].
    pub fn propose_bound(
        &mut self,
        batch: impl IntoIterator<Item = Bytes>,
    ) -> Result<Proposed, crate::Error> {
        let term = self.term();
        let number = self.forwarded.last.1 + 1;
        if !self.is_leader() && self.accepts_proposals() && self.forwarded.last.0 == term {
            self.forwarded.last.1 = number;
            self.forward(Binding { term, number }, batch);
            return Ok(Proposed::Bound(Binding { term, number }));
        }
        Ok(match self.propose(batch)? {
            false => Proposed::Refused,
            true if self.is_leader() && self.config.fast_failover => {
                Proposed::Bound(Binding { term, number: 0 })
            }
            true => Proposed::Unbound,
        })
    }

    /// Sends or resends the proposals of a bound batch. The leader drops them if it has already received the batch.
    pub fn forward(&mut self, binding: Binding, batch: impl IntoIterator<Item = Bytes>) {
        let Binding { term, number } = binding;
        if term != self.term() || self.is_leader() || !self.accepts_proposals() {
            return;
        }
        let from = self.config.id.get();
        let to = self.raw.raft.leader_id;
        let mut message = Message { from, to, term, ..Message::default() };
        message.set_msg_type(MessageType::MsgPropose);
        message.index = number;
        message.commit = self.config.boot % NUMBER_MAX;
        message.entries =
            batch.into_iter().map(|data| Entry { data, ..Entry::default() }).collect();
        self.raw.raft.msgs.push(message);
    }

    /// Records that the leader of `term` has announced support for bound proposals.
    pub(super) fn enable_binding(&mut self, term: u64) {
        if self.config.fast_failover && term > self.forwarded.last.0 {
            self.forwarded.last = (term, 0);
        }
    }

    /// Converts a bound proposal to a plain one. Returns false if it must be dropped.
    pub(super) fn unbind(&mut self, proposal: &mut Message) -> bool {
        let term = std::mem::take(&mut proposal.term);
        if term != self.term() || !self.is_leader() {
            return false;
        }
        let Forwarded { term: known_term, senders, .. } = &mut self.forwarded;
        if std::mem::replace(known_term, term) != term {
            senders.clear();
        }
        let start = (proposal.from, proposal.commit);
        let at = senders.iter().position(|sender| sender.boot_id == start);
        let existing = at.and_then(|at| senders.remove(at));
        senders.push_front(
            existing.unwrap_or(DedupWindow { boot_id: start, ..DedupWindow::default() }),
        );
        senders.truncate(SENDERS_MAX);
        senders[0].insert(proposal.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dedup_window_accepts_each_number_once_with_bounded_memory() {
        let mut sender = DedupWindow::default();
        let accepted = [2, 1, 2, 1, 4, 0].map(|number| sender.insert(number));
        assert_eq!(accepted, [true, true, false, false, true, false]);
        assert!((5..5 + REORDER_WINDOW as u64).all(|number| sender.insert(number)));
        assert!(!sender.insert(3) && !sender.insert(4) && sender.out_of_order.is_empty());
    }
}

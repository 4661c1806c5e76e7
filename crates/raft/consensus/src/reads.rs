//! ReadIndex rounds, each with a unique context.
//!
//! raft-rs identifies a pending read and its acknowledgements by the context alone. If a context were reused, a leader
//! that was paused and deposed could serve a new read at an old commit index (etcd issue 20418). Each attempt therefore
//! gets a unique context made of member id, boot number and counter. Contexts from peers are replaced with such
//! contexts before raft-rs sees them, and restored in the responses.

use std::collections::HashMap;

use bytes::Bytes;
use raft::eraftpb;

/// Maximum number of peer reads awaiting acknowledgement. Further reads are dropped, and the peers retry.
const PEER_READS_MAX: usize = 4096;
/// Maximum number of reads waiting for the first commit in the leader's term. Further reads are dropped.
const POSTPONED_MAX: usize = 4096;

/// A linearizable read may be answered when the state machine has applied `index`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadState {
    /// The id that [`Node::read_index`](crate::Node::read_index) has returned.
    pub id: u64,
    /// The commit index when the leader confirmed its leadership.
    pub index: u64,
}

/// Generates and tracks the local member's ReadIndex contexts for one boot.
#[derive(Debug)]
pub(crate) struct ReadContexts {
    member: u64,
    boot: u64,
    counter: u64,
    /// The original context of each peer read, keyed by the local id that replaced it.
    peer_contexts: HashMap<u64, Bytes>,
    /// Reads that wait until this leader has committed an entry in its term.
    postponed: Vec<eraftpb::Message>,
    /// The term that `peer_contexts` and `postponed` belong to; 0 if this member is not the leader.
    term: u64,
}

impl ReadContexts {
    pub(crate) fn new(member: u64, boot: u64) -> Self {
        let peer_contexts = HashMap::new();
        let postponed = Vec::new();
        Self { member, boot, counter: 0, peer_contexts, postponed, term: 0 }
    }

    /// Creates a ReadIndex request with a new id, and returns the id and the request.
    pub(crate) fn new_request(&mut self) -> (u64, eraftpb::Message) {
        self.counter += 1;
        let mut context = Vec::with_capacity(24);
        for number in [self.member, self.boot, self.counter] {
            context.extend_from_slice(&number.to_be_bytes());
        }
        let mut message = eraftpb::Message::default();
        message.set_msg_type(eraftpb::MessageType::MsgReadIndex);
        let entry = eraftpb::Entry { data: context.into(), ..eraftpb::Entry::default() };
        message.set_entries(vec![entry].into());
        (self.counter, message)
    }

    /// Like `new_request`, but on behalf of a peer. Returns `None` if too many reads are pending.
    pub(crate) fn request_for_peer(
        &mut self,
        mut message: eraftpb::Message,
    ) -> Option<eraftpb::Message> {
        if self.peer_contexts.len() >= PEER_READS_MAX {
            return None;
        }
        let peer_context = message.mut_entries().first_mut().map(eraftpb::Entry::take_data)?;
        let (id, mut local_context) = self.new_request();
        local_context.from = message.from;
        self.peer_contexts.insert(id, peer_context);
        Some(local_context)
    }

    /// Defers a read until the leader has committed an entry in its term. Drops the read if too many are already
    /// deferred.
    pub(crate) fn postpone(&mut self, message: eraftpb::Message) {
        if self.postponed.len() < POSTPONED_MAX {
            self.postponed.push(message);
        } else if let Some(id) = message.entries.first().and_then(|entry| self.id(&entry.data)) {
            self.peer_contexts.remove(&id);
        }
    }

    pub(crate) fn take_postponed(&mut self) -> Vec<eraftpb::Message> {
        std::mem::take(&mut self.postponed)
    }

    /// Sets the term in which the local member is the leader, or 0 if it is not the leader. Discards the pending reads
    /// of other terms, as raft-rs does.
    pub(crate) fn set_leader_term(&mut self, term: u64) {
        if self.term != term {
            self.term = term;
            self.peer_contexts.clear();
            self.postponed.clear();
        }
    }

    /// Restores a peer's original context in the ReadIndex response to that peer.
    pub(crate) fn restore_context(&mut self, message: &mut eraftpb::Message) {
        let Some(entry) = message.mut_entries().first_mut() else { return };
        if let Some(peer_context) =
            self.id(&entry.data).and_then(|id| self.peer_contexts.remove(&id))
        {
            entry.data = peer_context;
        }
    }

    /// Converts the result of a local read. Returns `None` if the context predates this start of the member.
    pub(crate) fn to_read_state(&self, state: &raft::ReadState) -> Option<ReadState> {
        self.id(&state.request_ctx).map(|id| ReadState { id, index: state.index })
    }

    fn id(&self, context: &[u8]) -> Option<u64> {
        let (numbers, rest) = context.as_chunks::<8>();
        let numbers: Vec<u64> = numbers.iter().copied().map(u64::from_be_bytes).collect();
        match *numbers.as_slice() {
            [member, boot, id] if rest.is_empty() && (member, boot) == (self.member, self.boot) => {
                Some(id)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn context(reads: &mut ReadContexts) -> Vec<u8> {
        reads.new_request().1.entries[0].data.to_vec()
    }

    #[test]
    fn read_context_from_another_member_or_boot_is_ignored() {
        let mut reads = ReadContexts::new(1, 7);
        context(&mut reads);
        let local_context = context(&mut reads);
        let id =
            |request_ctx| Some(reads.to_read_state(&raft::ReadState { index: 9, request_ctx })?.id);
        assert_eq!(id(local_context.clone()), Some(2));
        assert_eq!(id([local_context, vec![0]].concat()), None);
        assert_eq!(
            id(context(&mut ReadContexts::new(1, 6))),
            None,
            "a context from before a restart is ignored"
        );
        assert_eq!(
            id(context(&mut ReadContexts::new(2, 7))),
            None,
            "another member's context is ignored"
        );
    }

    #[test]
    fn postponed_reads_are_bounded_and_dropped_on_a_term_change() {
        let mut reads = ReadContexts::new(1, 7);
        for (term, remaining) in [(0, POSTPONED_MAX), (3, 0)] {
            (0..=POSTPONED_MAX).for_each(|_| reads.postpone(eraftpb::Message::default()));
            reads.set_leader_term(term);
            assert_eq!(reads.take_postponed().len(), remaining);
        }
    }
}

//! Tells a candidate with a stale term about the current term, when it would not otherwise learn it.
//!
//! raft-rs, like etcd's raft, ignores vote requests from older terms. Usually the candidate soon learns the term from a
//! leader or another candidate. However, a member that has missed membership changes may not know that the candidate is
//! a voter. Without pre-vote, that member raises its term with each campaign, but never sends the candidate a request.
//! A member that has missed its own promotion sends no requests at all. A candidate that needs such a member's vote
//! could campaign unsuccessfully for hours.

use raft::eraftpb::{Message, MessageType};

use super::Node;

impl Node {
    /// Rejects a vote request from an older term, unless the candidate will learn the term from a leader or from the
    /// local member's vote requests.
    pub(crate) fn reject_stale_candidate(&mut self, request: &Message) {
        let raft = &mut self.raw.raft;
        // Also check the elapsed time, because a learner never clears `leader_id` when its leader goes silent.
        let has_leader =
            raft.leader_id != raft::INVALID_ID && raft.election_elapsed < raft.election_timeout();
        let will_request_vote =
            raft.promotable() && raft.prs().conf().voters().contains(request.from);
        if request.term >= raft.term || has_leader || will_request_vote {
            return;
        }
        let mut refusal = Message { reject: true, ..Message::default() };
        refusal.set_msg_type(MessageType::MsgRequestVoteResponse);
        refusal.from = raft.id;
        refusal.to = request.from;
        refusal.term = raft.term;
        raft.msgs.push(refusal);
    }
}

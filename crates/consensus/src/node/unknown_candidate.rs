//! Tells a candidate the current term if this member does not know the candidate yet.
//!
//! A member that is behind may know only voters that have left since. Without pre-vote, it raises its term with each
//! campaign, and sends its requests only to them. raft-rs, like etcd's raft, ignores a vote request of an older term. So
//! a newer voter that needs this member's vote would never learn that term, and could campaign in vain for hours.

use raft::eraftpb::{Message, MessageType};

use super::Node;

impl Node {
    /// Refuses a vote request of an older term, if there is no leader and the sender is unknown. Known voters learn the
    /// term from this member's own requests.
    pub(crate) fn tell_term_to_unknown_candidate(&mut self, request: &Message) {
        let raft = &mut self.raw.raft;
        let is_known = raft.prs().get(request.from).is_some();
        if request.term >= raft.term || raft.leader_id != raft::INVALID_ID || is_known {
            return;
        }
        let mut refusal = Message { reject: true, ..Message::default() };
        refusal.set_msg_type(MessageType::MsgRequestVoteResponse);
        (refusal.from, refusal.to, refusal.term) = (raft.id, request.from, raft.term);
        raft.msgs.push(refusal);
    }
}

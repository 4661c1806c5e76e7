//! Handles a leader that has been removed from its cluster.
//!
//! The leader steps down when it applies its removal. The other members may not know that the removal is committed,
//! because the message that says so can be lost. Until they know, they still count the removed member as a voter, and
//! the survivor of a two-member cluster could never elect itself.
//!
//! The removed member therefore resends the commit index on every tick, until its process exits or another member
//! becomes leader. It sends the index only to members that have all committed entries. A member that lacks entries
//! would treat the removed member as its leader, reject other candidates, and never receive the missing entries.
//!
//! A follower that applies its leader's removal forgets that leader immediately, without waiting for an election
//! timeout. Its clients' proposals then wait for the next leader. Otherwise raft-rs would forward them to the removed
//! leader, which drops them.
//!
//! A removed leader that restarts before the removal reaches its store no longer knows the term in which it led, so it
//! cannot send these messages. It still responds to vote requests, and its rejections also carry the commit index; see
//! [`crate::message`]. A pre-vote rejection is accepted even if the removed member has an older term.

use etched_proto::MemberId;
use raft::eraftpb::{Message, MessageType};

use super::{Leadership, Node};

/// The state of a removed leader.
#[derive(Debug)]
pub(crate) struct RemovedLeader {
    /// The term in which the removed member was the leader.
    term: u64,
    /// Members that have all entries up to the commit index.
    peers: Vec<MemberId>,
}

impl Node {
    /// Called when this leader has applied its own removal.
    pub(crate) fn step_down_after_removal(&mut self) {
        let commit = self.commit();
        let is_caught_up =
            |peer: &crate::PeerProgress| peer.id != self.config.id && peer.matched >= commit;
        let peers =
            self.peers().iter().filter(|peer| is_caught_up(peer)).map(|peer| peer.id).collect();
        self.step_down();
        self.own_removal = Some(RemovedLeader { term: self.term(), peers });
        self.send_commit_index();
    }

    /// Ignores a removed leader, even if it still sends messages.
    pub(crate) fn forget_removed_leader(&mut self) {
        if self.removed_leader == Some(Leadership { leader: self.leader(), term: self.term() }) {
            self.raw.raft.leader_id = raft::INVALID_ID;
        }
    }

    /// Rewrites the term of a stale pre-vote rejection to the current term, if the rejection proves that more of the
    /// local log is committed. raft-rs would otherwise ignore the rejection. A pre-vote request does not raise its
    /// receiver's term, so later rejections would be just as stale.
    pub(crate) fn accept_stale_rejection(&self, response: &mut Message) {
        let log = &self.raw.raft.raft_log;
        let advances_commit = response.commit > log.committed
            && self.term_of(response.commit) == Some(response.commit_term);
        if response.reject && advances_commit {
            response.term = response.term.max(self.term());
        }
    }

    /// Sends the commit index to the caught-up peers, acting as leader of the term in which the local member was
    /// removed.
    pub(crate) fn send_commit_index(&mut self) {
        let has_expired = |removal: &mut RemovedLeader| {
            removal.term != self.raw.raft.term || self.raw.raft.leader_id != raft::INVALID_ID
        };
        self.own_removal.take_if(has_expired);
        let index = self.commit();
        let local_id = self.config.id.get();
        let (Some(removal), Some(log_term)) = (&self.own_removal, self.term_of(index)) else {
            return;
        };
        for peer in &removal.peers {
            let mut message = Message::default();
            message.set_msg_type(MessageType::MsgAppend);
            message.from = local_id;
            message.to = peer.get();
            message.term = removal.term;
            message.index = index;
            message.log_term = log_term;
            message.commit = index;
            self.raw.raft.msgs.push(message);
        }
    }
}

//! The behaviour of a leader that was removed from its cluster.
//!
//! It stops leading when it applies its removal. The others may not know yet that the removal is committed: the one
//! message that says so can be lost. As long as they do not know, they count the removed member's vote, and a survivor
//! of two could never elect itself. So the removed member sends them the commit index with each tick, until its process
//! ends or another member is the leader. It sends this only to members that have all committed entries. Any other
//! member would treat it as the leader, refuse its vote to the others, and never get the entries that it lacks.
//!
//! A follower that applies the removal of its leader has no leader from then on, and does not wait for an election
//! timeout to find out. Its clients' proposals wait for the next leader; raft-rs would send them to the removed leader,
//! which drops them.
//!
//! A removed leader that restarts before its store has the removal no longer knows the term that it led, so it cannot
//! send these messages. It still answers vote requests, and its refusals carry the commit index as well, see
//! [`crate::message`]. A refused pre-vote counts even if the removed member has an older term.

use raft::eraftpb::{Message, MessageType};

use super::{Leadership, Node};

/// The state of a removed leader.
#[derive(Debug)]
pub(crate) struct RemovedLeader {
    /// The term in which it was the leader.
    term: u64,
    /// Members that have all entries up to the commit index.
    peers: Vec<u64>,
}

impl Node {
    /// Called when this leader has applied its own removal.
    pub(crate) fn step_down_after_removal(&mut self) {
        let commit = self.commit();
        let has_all =
            |peer: &crate::PeerProgress| peer.id != self.config.id && peer.matched >= commit;
        let peers = self.peers().iter().filter(|peer| has_all(peer)).map(|peer| peer.id).collect();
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

    /// Raises a pre-vote rejection from an older term to the current term, if it proves that more of the local log is
    /// committed. raft-rs would otherwise ignore it. A pre-vote does not raise its receiver's term, so later rejections
    /// would be just as stale.
    pub(crate) fn accept_stale_rejection(&self, response: &mut Message) {
        let log = &self.raw.raft.raft_log;
        let commits_more = response.commit > log.committed
            && self.term_of(response.commit) == Some(response.commit_term);
        if response.reject && commits_more {
            response.term = response.term.max(self.term());
        }
    }

    /// Sends the commit index to the caught-up peers, acting as leader of the term in which the local member was
    /// removed.
    pub(crate) fn send_commit_index(&mut self) {
        let is_over = |removal: &mut RemovedLeader| {
            removal.term != self.raw.raft.term || self.raw.raft.leader_id != raft::INVALID_ID
        };
        self.own_removal.take_if(is_over);
        let index = self.commit();
        let own = self.config.id;
        let (Some(removal), Some(log_term)) = (&self.own_removal, self.term_of(index)) else {
            return;
        };
        for peer in &removal.peers {
            let mut message = Message::default();
            message.set_msg_type(MessageType::MsgAppend);
            message.from = own;
            message.to = *peer;
            message.term = removal.term;
            message.index = index;
            message.log_term = log_term;
            message.commit = index;
            self.raw.raft.msgs.push(message);
        }
    }
}

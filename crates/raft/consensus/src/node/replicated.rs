//! Frees in-memory entries once all members have persisted them.
//!
//! Applied entries are retained for slow followers. Followers retain applied entries too, because any follower may
//! become leader. The leader's heartbeats therefore carry the index up to which no member needs the entries any more.
//! If the leader does not send that index, nothing is freed early.
//!
//! A wrong or stale index can at worst cause a snapshot, because no entry is freed before it is in the database file.

use raft::eraftpb::{Message, MessageType};

use super::Node;
use crate::check::NUMBER_MAX;

/// This many bytes are always retained, so that a member joining a young cluster needs no snapshot.
const KEEP_BYTES_MIN: usize = 4 << 20;

impl Node {
    /// The last index that all members and learners are known to have.
    pub(super) fn replicated_index(&self) -> u64 {
        if !self.is_leader() {
            return self.replicated;
        }
        self.raw.raft.prs().iter().map(|(_, progress)| progress.matched).min().unwrap_or_default()
    }

    /// Encodes the replicated index in a heartbeat, in the bits above the [mark](crate::message::MARK) bit.
    pub(crate) fn write_replicated_index(&self, message: &mut Message) {
        if message.get_msg_type() == MessageType::MsgHeartbeat {
            message.reject_hint |= (self.replicated_index() << 1) % NUMBER_MAX;
        }
    }

    pub(super) fn read_replicated_index(&mut self, message: &Message) {
        if message.get_msg_type() == MessageType::MsgHeartbeat && message.term >= self.term() {
            self.replicated = (message.reject_hint >> 1).min(message.commit);
        }
    }

    pub(super) fn free_replicated_entries(&mut self, applied: u64) {
        let up_to = self.replicated_index().min(applied).min(self.stored.unwrap_or(applied));
        self.raw.mut_store().trim_to_bytes(up_to, KEEP_BYTES_MIN);
    }
}

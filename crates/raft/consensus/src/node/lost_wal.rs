//! The behaviour of a member whose WAL was deleted or replaced while it runs.
//!
//! Such a member still writes to its open files, but its next start will not find them. It therefore promises nothing:
//! it does not vote, campaign, or help to commit a change. It does confirm entries that are committed already, so it
//! keeps up with the leader and can serve reads.
//!
//! A leader transfers its leadership if the other voters can elect a successor without it. Otherwise it stays, because
//! linearizable reads need a leader. The caller must keep changes out of its log.

use std::collections::BTreeSet;
use std::time::Duration;

use raft::GetEntriesContext;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};

use super::Node;
use crate::message;

/// How long a leader waits before each transfer. Other members may have lost their files too, and need time to say so.
const TRANSFER_DELAY: Duration = Duration::from_millis(700);
/// Maximum size of the uncommitted entries that are examined for one response. Later ones are not confirmed yet.
const EXAMINED_BYTES_MAX: u64 = 64 << 10;

/// The members that have lost their WAL.
#[derive(Debug, Default)]
pub(crate) struct LostWal {
    own: Option<OwnLoss>,
    /// The other members that reported a loss in their last heartbeat response.
    peers: BTreeSet<u64>,
}

#[derive(Debug)]
struct OwnLoss {
    is_transient: fn(&[u8]) -> bool,
    transfer_at: Duration,
    /// Number of transfers so far. Each one targets the next member.
    attempts: usize,
}

impl Node {
    /// Reports whether the next start would lack this member's WAL. `is_transient` recognizes the entries that need
    /// not last, such as logins. They are still confirmed, because a snapshot of the open files may need a login.
    pub fn set_lacks_wal(&mut self, lacks_wal: bool, is_transient: fn(&[u8]) -> bool) {
        if lacks_wal != self.lacks_wal() {
            let transfer_at = self.now + TRANSFER_DELAY;
            self.lost_wal.own =
                lacks_wal.then_some(OwnLoss { is_transient, transfer_at, attempts: 0 });
        }
    }

    /// See [`Self::set_lacks_wal`].
    pub const fn lacks_wal(&self) -> bool {
        self.lost_wal.own.is_some()
    }

    /// Removes the promises from an outgoing message. Returns false if it must not be sent at all.
    pub(crate) fn withhold_promises(&self, message: &mut Message) -> bool {
        let Some(own) = &self.lost_wal.own else { return true };
        match message.get_msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => return false,
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse => {
                return message.reject;
            }
            MessageType::MsgAppendResponse if !message.reject => {
                message.index = message.index.min(self.last_harmless_index(own));
            }
            MessageType::MsgHeartbeatResponse => message::set_lacks_wal(message),
            _ => {}
        }
        true
    }

    /// Returns the index before the first uncommitted change.
    fn last_harmless_index(&self, own: &OwnLoss) -> u64 {
        let log = &self.raw.raft.raft_log;
        let context = GetEntriesContext::empty(false);
        let entries = log.entries(log.committed + 1, EXAMINED_BYTES_MAX, context);
        let is_harmless = |entry: &Entry| {
            entry.get_entry_type() == EntryType::EntryNormal
                && (entry.data.is_empty() || (own.is_transient)(&entry.data))
        };
        let last = entries.unwrap_or_default().into_iter().take_while(is_harmless).last();
        last.map_or(log.committed, |entry| entry.index)
    }

    pub(super) fn record_peer_wal(&mut self, response: &Message) {
        if !message::lacks_wal(response) {
            self.lost_wal.peers.remove(&response.from);
        } else if self.raw.raft.prs().get(response.from).is_some() {
            self.lost_wal.peers.insert(response.from);
        }
    }

    pub(super) fn transfer_if_wal_is_lost(&mut self) {
        if !self.lacks_wal() {
            return;
        }
        let mut intact = self.successors();
        intact.retain(|peer| {
            !self.lost_wal.peers.contains(&peer.id.get()) && !self.is_down(peer.id.get())
        });
        let voters = self.raw.raft.prs().conf().voters().ids().iter().count();
        let is_transferring = self.is_transferring_leadership();
        let Some(own) = &mut self.lost_wal.own else { return };
        if is_transferring {
            own.transfer_at = self.now + TRANSFER_DELAY;
        } else if self.now >= own.transfer_at && intact.len() > voters / 2 {
            let successor = intact[own.attempts % intact.len()].id;
            own.attempts += 1;
            tracing::info!(
                "transferee-member-id" = %format!("{successor:x}"),
                "this member has lost its files: handing leadership to another member"
            );
            self.transfer_leader(successor);
        }
    }
}

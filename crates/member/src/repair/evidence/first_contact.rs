//! Keeps a member with an empty log out of every quorum with a peer that knows that the member has run before.
//!
//! ```text
//! vote request, or message of a leader ──> held ──> GET /members at the sender ─┬─> raft
//!                                                     listed with client URLs ──┴─> the member stops
//! ```
//! A member that has lost its data has forgotten its votes and acknowledgements, but looks like one that starts for the
//! first time. Its peers may be down when it starts, so it asks each of them when they first need it.
//!
//! The election of a new cluster needs no request. A candidate with an empty log knows nothing, and only voters with
//! empty logs can elect it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};

use etched_proto::raftpb::{Message, MessageType};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::history::FIRST_TERM;

/// Maximum number of senders with held messages or recorded URLs. Further senders are ignored, and raft retries.
const SENDERS_MAX: usize = 64;
/// Maximum number of URLs per sender. Further ones are ignored.
const URLS_MAX: usize = 8;
/// Maximum number of remembered answers. The oldest is forgotten, so its sender is asked again.
const ANSWERS_MAX: usize = 64;

/// What a sender's knowledge depends on. One answer covers all messages with the same standing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    Candidate { id: u64, log_term: u64, last_index: u64 },
    Leader { id: u64, term: u64 },
}

impl Standing {
    /// Returns `None` for a message that does not ask the local member to be part of a quorum.
    pub(crate) fn of(message: &Message) -> Option<Self> {
        let id = message.from();
        match message.r#type() {
            MessageType::MsgVote | MessageType::MsgPreVote if message.log_term() > FIRST_TERM => {
                Some(Self::Candidate {
                    id,
                    log_term: message.log_term(),
                    last_index: message.index(),
                })
            }
            MessageType::MsgApp | MessageType::MsgHeartbeat | MessageType::MsgSnap => {
                Some(Self::Leader { id, term: message.term() })
            }
            _ => None,
        }
    }
}

/// The peers that a member with an empty log has asked, and the messages that wait for an answer.
#[derive(Debug, Default)]
pub(crate) struct FirstContact {
    /// Set at the start if the log has no entry of a leader, and cleared once the member has applied one.
    is_required: AtomicBool,
    peers: Mutex<Peers>,
    /// Notified when a message is held.
    pub(crate) has_held: Notify,
}

#[derive(Debug, Default)]
struct Peers {
    /// The standings in which senders did not know that this member has run, oldest first.
    answered: VecDeque<Standing>,
    /// The latest held message of each sender. Raft tolerates the loss of the earlier ones.
    held: BTreeMap<u64, Message>,
    /// URLs from other sources than the member list, which a joining member does not have yet.
    urls: BTreeMap<u64, Vec<String>>,
}

impl FirstContact {
    pub(crate) fn set_required(&self, is_required: bool) {
        self.is_required.store(is_required, Ordering::Release);
    }

    pub(crate) fn is_required(&self) -> bool {
        self.is_required.load(Ordering::Acquire)
    }

    /// Returns whether raft may see `message` without a request to its sender.
    pub(crate) fn admits(&self, message: &Message) -> bool {
        if !self.is_required() {
            return true;
        }
        if Standing::of(message).is_some_and(|standing| !self.is_answered(standing)) {
            return false;
        }
        if message.r#type() == MessageType::MsgVote {
            // If the candidate wins, it leads with the log that it has now.
            self.record_answer(Standing::Leader { id: message.from(), term: message.term() });
        }
        true
    }

    pub(crate) fn hold(&self, message: Message) {
        let held = &mut self.peers.lock().held;
        if held.len() < SENDERS_MAX || held.contains_key(&message.from()) {
            held.insert(message.from(), message);
            self.has_held.notify_one();
        }
    }

    pub(crate) fn take_held(&self) -> Vec<Message> {
        std::mem::take(&mut self.peers.lock().held).into_values().collect()
    }

    pub(crate) fn is_answered(&self, standing: Standing) -> bool {
        self.peers.lock().answered.contains(&standing)
    }

    /// Records that a sender with this standing does not know that the local member has run.
    pub(crate) fn record_answer(&self, standing: Standing) {
        let answered = &mut self.peers.lock().answered;
        if answered.len() == ANSWERS_MAX {
            answered.pop_front();
        }
        answered.push_back(standing);
    }

    pub(crate) fn add_urls<'u>(&self, id: u64, new: impl IntoIterator<Item = &'u str>) {
        if !self.is_required() {
            return;
        }
        let all = &mut self.peers.lock().urls;
        if all.len() < SENDERS_MAX || all.contains_key(&id) {
            let urls = all.entry(id).or_default();
            for url in new {
                if urls.len() < URLS_MAX && !url.is_empty() && !urls.iter().any(|old| old == url) {
                    urls.push(url.to_owned());
                }
            }
        }
    }

    pub(crate) fn urls(&self, id: u64) -> Vec<String> {
        self.peers.lock().urls.get(&id).cloned().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use MessageType::{
        MsgApp, MsgAppResp, MsgHeartbeat, MsgPreVote, MsgSnap, MsgVote, MsgVoteResp,
    };

    use super::*;

    fn message(kind: MessageType, term: u64, log_term: u64, index: u64) -> Message {
        Message {
            r#type: Some(kind as i32),
            from: Some(2),
            term: Some(term),
            log_term: Some(log_term),
            index: Some(index),
            ..Message::default()
        }
    }

    fn required() -> FirstContact {
        let contact = FirstContact::default();
        contact.set_required(true);
        contact
    }

    #[test]
    fn first_election_and_its_leader_need_no_request() {
        let contact = required();
        for kind in [MsgPreVote, MsgVote, MsgApp, MsgHeartbeat, MsgVoteResp, MsgAppResp] {
            assert!(contact.admits(&message(kind, 2, FIRST_TERM, 3)), "{kind:?}");
        }
        assert!(!contact.admits(&message(MsgHeartbeat, 3, 0, 0)));
    }

    #[test]
    fn sender_with_entries_is_asked_unless_the_member_has_entries_too() {
        for kind in [MsgPreVote, MsgVote, MsgApp, MsgHeartbeat, MsgSnap] {
            let message = message(kind, 3, 2, 9);
            assert!(!required().admits(&message), "{kind:?}");
            assert!(FirstContact::default().admits(&message), "{kind:?}");
        }
    }

    #[test]
    fn answer_of_a_candidate_holds_until_its_log_grows() {
        let contact = required();
        contact.record_answer(Standing::of(&message(MsgPreVote, 3, 2, 9)).unwrap());
        assert!(!contact.admits(&message(MsgVote, 3, 2, 10)));
        assert!(!contact.admits(&message(MsgApp, 3, 2, 10)));
        assert!(contact.admits(&message(MsgVote, 7, 2, 9)));
        assert!(contact.admits(&message(MsgApp, 7, 2, 9)));
    }
}

//! Converts messages between etcd's and raft-rs's types.
//!
//! Fields that exist only in raft-rs (priority, snapshot request) are not sent, because two of them use field numbers
//! that mean something else in etcd. Fields that exist only in etcd (`vote`, `responses`) are never sent between
//! members.
//!
//! In raft-rs, vote requests and vote rejections also carry the commit index and its term. A member can thus learn of a
//! committed membership change even from a member that can no longer lead. The term travels in a field that votes do
//! not use: `rejectHint` in a request, `logTerm` in a response. etcd ignores both.
//!
//! Heartbeats and their responses can carry a flag, called the mark, in the lowest bit of `rejectHint`, which etcd also
//! ignores. A marked heartbeat means that the leader supports proposals that are bound to its term. A marked response
//! means that the follower avoids leadership. In a heartbeat, the higher bits of `rejectHint` hold the last index
//! replicated to all members. A follower that has lost its WAL marks its responses, and also sets their `logTerm`.
//!
//! A leader looking for a successor puts a timestamp in the `index` of its heartbeats. A follower that could lead
//! echoes the timestamp, and puts its tick delay in the bits above the mark. Both values are in milliseconds, and etcd
//! ignores them.

use std::time::Duration;

use etched_proto::raftpb;
use raft::eraftpb;

use etched_wal::{Entry, EntryKind};

use crate::convert::{entry_from_raft, entry_to_raft, mark_from_raft, mark_to_raft};

/// Converts an entry to the form in which it is sent.
pub(crate) fn entry_to_wire(entry: Entry) -> raftpb::Entry {
    raftpb::Entry {
        r#type: (entry.kind != EntryKind::Normal).then_some(entry.kind as i32),
        term: Some(entry.term),
        index: Some(entry.index),
        data: (!entry.data.is_empty()).then_some(entry.data),
    }
}

/// Converts a received entry. None if its type is unknown.
pub(crate) fn entry_from_wire(entry: raftpb::Entry) -> Option<Entry> {
    let kind = match entry.r#type.unwrap_or_default() {
        0 => EntryKind::Normal,
        1 => EntryKind::ConfChange,
        2 => EntryKind::ConfChangeV2,
        _ => return None,
    };
    Some(Entry {
        term: entry.term.unwrap_or_default(),
        index: entry.index.unwrap_or_default(),
        kind,
        data: entry.data.unwrap_or_default(),
    })
}

/// Converts a message of raft-rs to etcd's type.
pub(crate) fn to_wire(mut message: eraftpb::Message) -> raftpb::Message {
    let entries = message.take_entries();
    let non_zero = |number: u64| (number != 0).then_some(number);
    let commit_term = message.commit_term;
    if let Some(field) = commit_term_field(&mut message) {
        *field = commit_term;
    }
    let snapshot = message.has_snapshot().then(|| {
        let mark = mark_from_raft(message.get_snapshot().get_metadata());
        raftpb::Snapshot {
            data: None,
            metadata: Some(raftpb::SnapshotMetadata {
                conf_state: mark.conf_state,
                index: Some(mark.index),
                term: Some(mark.term),
            }),
        }
    });
    raftpb::Message {
        r#type: Some(message.get_msg_type() as i32),
        to: Some(message.to),
        from: Some(message.from),
        term: Some(message.term),
        log_term: non_zero(message.log_term),
        index: non_zero(message.index),
        entries: entries.iter().map(|entry| entry_to_wire(entry_from_raft(entry))).collect(),
        commit: non_zero(message.commit),
        snapshot,
        reject: message.reject.then_some(true),
        reject_hint: non_zero(message.reject_hint),
        context: (!message.context.is_empty()).then_some(message.context),
        vote: None,
        responses: Vec::new(),
    }
}

/// Converts a validated message to the raft-rs type. Returns `None` for a message that [`check`](crate::check) rejects.
pub(crate) fn from_wire(message: raftpb::Message) -> Option<eraftpb::Message> {
    use eraftpb::MessageType as Type;
    let kind = match message.r#type() {
        raftpb::MessageType::MsgProp => Type::MsgPropose,
        raftpb::MessageType::MsgApp => Type::MsgAppend,
        raftpb::MessageType::MsgAppResp => Type::MsgAppendResponse,
        raftpb::MessageType::MsgVote => Type::MsgRequestVote,
        raftpb::MessageType::MsgVoteResp => Type::MsgRequestVoteResponse,
        raftpb::MessageType::MsgSnap => Type::MsgSnapshot,
        raftpb::MessageType::MsgHeartbeat => Type::MsgHeartbeat,
        raftpb::MessageType::MsgHeartbeatResp => Type::MsgHeartbeatResponse,
        raftpb::MessageType::MsgTransferLeader => Type::MsgTransferLeader,
        raftpb::MessageType::MsgTimeoutNow => Type::MsgTimeoutNow,
        raftpb::MessageType::MsgReadIndex => Type::MsgReadIndex,
        raftpb::MessageType::MsgReadIndexResp => Type::MsgReadIndexResp,
        raftpb::MessageType::MsgPreVote => Type::MsgRequestPreVote,
        raftpb::MessageType::MsgPreVoteResp => Type::MsgRequestPreVoteResponse,
        _ => return None,
    };
    let mut out = eraftpb::Message::default();
    out.set_msg_type(kind);
    out.to = message.to();
    out.from = message.from();
    out.term = message.term();
    out.log_term = message.log_term();
    out.index = message.index();
    out.commit = message.commit();
    out.reject = message.reject();
    out.reject_hint = message.reject_hint();
    let snapshot = message.snapshot.as_ref().filter(|_| kind == Type::MsgSnapshot);
    if let Some(metadata) = snapshot.and_then(|snapshot| snapshot.metadata.as_ref()) {
        out.set_snapshot(mark_to_raft(&etched_wal::SnapshotMark {
            index: metadata.index(),
            term: metadata.term(),
            conf_state: metadata.conf_state.clone(),
        }));
    }
    out.commit_term = commit_term_field(&mut out).map(std::mem::take).unwrap_or_default();
    out.context = message.context.unwrap_or_default();
    let entries = message.entries.into_iter();
    let entries: Option<Vec<_>> =
        entries.map(|entry| entry_from_wire(entry).map(entry_to_raft)).collect();
    out.set_entries(entries?.into());
    Some(out)
}

/// The bit that marks a heartbeat or its response.
pub(crate) const MARK: u64 = 1;

/// Whether a heartbeat or its response is marked.
pub(crate) const fn is_marked(message: &eraftpb::Message) -> bool {
    message.reject_hint & MARK != 0
}

/// Whether the sender of a heartbeat response has lost its WAL.
pub(crate) const fn lacks_wal(response: &eraftpb::Message) -> bool {
    response.log_term != 0
}

pub(crate) const fn set_lacks_wal(response: &mut eraftpb::Message) {
    response.log_term = 1;
    response.reject_hint |= MARK;
}

/// A follower's offer to take over as leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LeadershipOffer {
    /// The leader's timestamp from the heartbeat that requested this offer.
    pub(crate) requested_at: Duration,
    /// The follower's mean tick delay.
    pub(crate) lateness: Duration,
}

/// Returns the leader's timestamp if the heartbeat requests leadership offers.
pub(crate) fn offer_request(heartbeat: &eraftpb::Message) -> Option<Duration> {
    (heartbeat.index != 0).then(|| Duration::from_millis(heartbeat.index))
}

pub(crate) const fn set_offer_request(heartbeat: &mut eraftpb::Message, now: Duration) {
    heartbeat.index = now.as_millis() as u64;
}

/// Returns the leadership offer in a heartbeat response, if there is one.
pub(crate) fn offer(response: &eraftpb::Message) -> Option<LeadershipOffer> {
    let lateness = Duration::from_millis(response.reject_hint >> 1);
    Some(LeadershipOffer { requested_at: offer_request(response)?, lateness })
}

pub(crate) const fn set_offer(response: &mut eraftpb::Message, offer: LeadershipOffer) {
    set_offer_request(response, offer.requested_at);
    response.reject_hint |= (offer.lateness.as_millis() as u64) << 1;
}

/// Returns the wire field that carries `commit_term` in a vote request or response.
fn commit_term_field(message: &mut eraftpb::Message) -> Option<&mut u64> {
    use eraftpb::MessageType as Type;
    match message.get_msg_type() {
        Type::MsgRequestVote | Type::MsgRequestPreVote => Some(&mut message.reject_hint),
        Type::MsgRequestVoteResponse | Type::MsgRequestPreVoteResponse => {
            Some(&mut message.log_term)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_term_of_a_vote_is_carried_in_a_field_that_etcd_ignores() {
        use eraftpb::MessageType as Type;
        for (msg_type, fields) in [
            (Type::MsgRequestVote, (4, 0)),
            (Type::MsgRequestPreVote, (4, 0)),
            (Type::MsgRequestVoteResponse, (0, 4)),
            (Type::MsgRequestPreVoteResponse, (0, 4)),
        ] {
            let message = eraftpb::Message { msg_type, commit_term: 4, ..Default::default() };
            let wire = to_wire(message.clone());
            assert_eq!((wire.reject_hint(), wire.log_term()), fields, "{msg_type:?}");
            assert_eq!(from_wire(wire), Some(message));
        }
    }

    #[test]
    fn every_entry_kind_round_trips() {
        for kind in [EntryKind::Normal, EntryKind::ConfChange, EntryKind::ConfChangeV2] {
            let entry = Entry { term: 2, index: 3, kind, data: "data".into() };
            assert_eq!(entry_from_wire(entry_to_wire(entry.clone())), Some(entry));
        }
    }
}

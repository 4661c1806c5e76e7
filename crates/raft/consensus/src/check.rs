//! Validates each message from a peer before it reaches raft-rs.
//!
//! raft-rs trusts its peers: a malformed message, or one that no healthy member would send, terminates the process.
//! This module rejects, with a reason, messages that would terminate the process or corrupt the log. Harmless messages,
//! such as those from an old term, pass because raft-rs ignores them.

use etched_proto::raftpb::{ConfState, Entry, Message, MessageType, SnapshotMetadata};

use crate::Role;
use crate::convert::ConfChange;

/// Upper bound on terms and indexes, so that sums of valid values cannot overflow.
pub(crate) const NUMBER_MAX: u64 = 1 << 62;

/// Maximum length of a message's context. The contexts that etcd and etched create are at most 24 bytes long.
pub(crate) const CONTEXT_BYTES_MAX: usize = 4 << 10;

/// Maximum total size of the entries in one message. This is the limit of etcd's transport.
pub(crate) const MESSAGE_BYTES_MAX: usize = 512 << 20;

/// The reason why a message is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidMessage {
    /// The type is unknown, or is never sent to another member.
    #[error("a message of type {0} does not come from a peer")]
    Type(i32),
    /// The message is for another member.
    #[error("the message is for member {0:x}")]
    WrongRecipient(u64),
    /// The sender is missing, or is this member itself, which is allowed only for a proposal.
    #[error("the message has the invalid sender {0:x}")]
    Sender(u64),
    /// The response comes from a sender that is not a member.
    #[error("{0:x} is no member")]
    UnknownPeer(u64),
    /// The term is missing, too high, or set on a message type that carries none.
    #[error("a message of this type cannot have term {0}")]
    Term(u64),
    /// An index in the message is too high, or the indexes of its entries would become too high.
    #[error("index {0} cannot be")]
    Index(u64),
    /// The context or the entries are too long.
    #[error("{0} bytes are too many")]
    TooLong(usize),
    /// The message has fields that do not belong to its type.
    #[error("the message has {0}, which its type does not allow")]
    Foreign(&'static str),
    /// The number of entries is wrong for this type.
    #[error("the message has {0} entries")]
    EntryCount(usize),
    /// The indexes of the entries have a gap, or an entry has an impossible type or term.
    #[error("entry {index} cannot be: {reason}")]
    Entry {
        /// The entry's index.
        index: u64,
        /// What is wrong.
        reason: &'static str,
    },
    /// The leader's commit index is beyond the end of the local log, which must have been replaced or damaged.
    #[error(
        "the leader knows index {commit} to be committed here, but the log ends at {last}: was it \
         replaced, or did it lose its tail?"
    )]
    CommitBeyondLog {
        /// The leader's commit index.
        commit: u64,
        /// Last index of the log.
        last: u64,
    },
    /// A follower acknowledges an index after the end of the leader's log.
    #[error("an answer for index {index}, but the log ends at {last}")]
    ResponseBeyondLog {
        /// The acknowledged index.
        index: u64,
        /// Last index of the log.
        last: u64,
    },
    /// A vote response arrived before the local member requested any votes.
    #[error("a vote that nobody asked for")]
    UnsolicitedVote,
    /// The metadata of the snapshot is missing or invalid.
    #[error("the snapshot has no usable metadata: {0}")]
    Snapshot(&'static str),
    /// An earlier snapshot is still being installed.
    #[error("another snapshot is being installed")]
    Busy,
    /// Only a leader can handle this type.
    #[error("not the leader")]
    NotLeader,
    /// There is no leader that accepts the proposal.
    #[error("the proposal was dropped")]
    Dropped,
}

/// The part of the local member's state that the checks need.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NodeView {
    pub(crate) id: u64,
    pub(crate) term: u64,
    pub(crate) role: Role,
    pub(crate) last: u64,
    pub(crate) commit: u64,
    pub(crate) commit_term: u64,
    /// A received snapshot is not installed yet.
    pub(crate) is_installing: bool,
    /// The local member has a vote or entries that are not on disk yet.
    pub(crate) is_unsynced: bool,
}

/// Checks that `message` is safe to pass to raft-rs, and returns its type.
pub(crate) fn check(message: &Message, view: &NodeView) -> Result<MessageType, InvalidMessage> {
    let number = message.r#type.unwrap_or_default();
    let kind = MessageType::try_from(number).map_err(|_| InvalidMessage::Type(number))?;
    check_envelope(message, kind, view)?;
    match kind {
        MessageType::MsgApp => check_append(message)?,
        MessageType::MsgProp => check_proposal(message)?,
        MessageType::MsgHeartbeat
            if message.term() >= view.term && message.commit() > view.last =>
        {
            return Err(InvalidMessage::CommitBeyondLog {
                commit: message.commit(),
                last: view.last,
            });
        }
        MessageType::MsgAppResp => check_append_response(message, view)?,
        MessageType::MsgSnap => check_snapshot(message, view)?,
        MessageType::MsgReadIndex => {
            check_read_context(message)?;
            require_leader(view)?;
        }
        MessageType::MsgReadIndexResp => check_read_context(message)?,
        // A follower would forward this message, which makes raft-rs panic because the message already has a term.
        MessageType::MsgTransferLeader => require_leader(view)?,
        // A candidate sends its vote requests only after its vote and entries are on disk, so no genuine vote can
        // arrive before that.
        MessageType::MsgVoteResp if view.role == Role::Candidate && view.is_unsynced => {
            return Err(InvalidMessage::UnsolicitedVote);
        }
        _ => {}
    }
    Ok(kind)
}

fn require_leader(view: &NodeView) -> Result<(), InvalidMessage> {
    if view.role == Role::Leader { Ok(()) } else { Err(InvalidMessage::NotLeader) }
}

fn check_envelope(
    message: &Message,
    kind: MessageType,
    view: &NodeView,
) -> Result<(), InvalidMessage> {
    use MessageType as Type;
    let has_entries = match kind {
        Type::MsgProp | Type::MsgApp | Type::MsgReadIndex | Type::MsgReadIndexResp => true,
        Type::MsgAppResp
        | Type::MsgVote
        | Type::MsgVoteResp
        | Type::MsgSnap
        | Type::MsgHeartbeat
        | Type::MsgHeartbeatResp
        | Type::MsgTransferLeader
        | Type::MsgTimeoutNow
        | Type::MsgPreVote
        | Type::MsgPreVoteResp => false,
        _ => return Err(InvalidMessage::Type(kind.into())),
    };
    if message.to() != view.id {
        return Err(InvalidMessage::WrongRecipient(message.to()));
    }
    // A deposed leader forwards a proposal under the id of its original sender, who may be the new leader.
    let is_own_proposal = kind == Type::MsgProp && message.from() == view.id;
    if message.from() == 0 || message.from() == view.id && !is_own_proposal {
        return Err(InvalidMessage::Sender(message.from()));
    }
    // raft-rs treats a message without a term as a local message.
    let term = message.term();
    // A proposal that is bound to a term also carries a sequence number. The term is cleared before raft-rs sees it.
    let has_term = match kind {
        Type::MsgProp => term != 0 && message.index() != 0,
        _ => kind != Type::MsgReadIndex,
    };
    if has_term != (term != 0) || term >= NUMBER_MAX || message.log_term() > term.max(view.term) {
        return Err(InvalidMessage::Term(term));
    }
    for index in [message.index(), message.commit(), message.reject_hint()] {
        if index >= NUMBER_MAX {
            return Err(InvalidMessage::Index(index));
        }
    }
    if !message.responses.is_empty() || message.vote() != 0 {
        return Err(InvalidMessage::Foreign("parts of a message to the own disk"));
    }
    if !has_entries && !message.entries.is_empty() {
        return Err(InvalidMessage::Foreign("entries"));
    }
    // etcd 3.5 puts an empty snapshot into every message.
    let metadata = message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
    let is_empty = metadata.is_none_or(|metadata| metadata.index() == 0 && metadata.term() == 0);
    if kind != Type::MsgSnap && !is_empty {
        return Err(InvalidMessage::Foreign("snapshot metadata"));
    }
    let context = message.context.as_ref().map_or(0, bytes::Bytes::len);
    if context > CONTEXT_BYTES_MAX { Err(InvalidMessage::TooLong(context)) } else { Ok(()) }
}

/// Checks that the entries follow `index` without gaps, and that their terms never decrease.
fn check_append(message: &Message) -> Result<(), InvalidMessage> {
    // raft-rs treats term 0 as a match for every index that is missing from the log.
    if (message.index() == 0) != (message.log_term() == 0) {
        return Err(InvalidMessage::Term(message.log_term()));
    }
    if message.log_term() > message.term() {
        return Err(InvalidMessage::Term(message.log_term()));
    }
    let mut index = message.index();
    let mut term = message.log_term();
    let mut bytes = 0;
    for entry in &message.entries {
        let refused = |reason| Err(InvalidMessage::Entry { index: entry.index(), reason });
        if entry.index() != index + 1 {
            return refused("it does not follow the one before");
        }
        if entry.term() == 0 || entry.term() < term || entry.term() > message.term() {
            return refused("its term does not follow");
        }
        check_entry(entry)?;
        index = entry.index();
        term = entry.term();
        bytes += entry.data().len();
    }
    if bytes > MESSAGE_BYTES_MAX { Err(InvalidMessage::TooLong(bytes)) } else { Ok(()) }
}

fn check_proposal(message: &Message) -> Result<(), InvalidMessage> {
    if message.entries.is_empty() {
        return Err(InvalidMessage::EntryCount(0));
    }
    let bytes = message.entries.iter().map(|entry| entry.data().len()).sum();
    if bytes > MESSAGE_BYTES_MAX {
        return Err(InvalidMessage::TooLong(bytes));
    }
    message.entries.iter().try_for_each(check_entry)
}

fn check_entry(entry: &Entry) -> Result<(), InvalidMessage> {
    let refused = |reason| Err(InvalidMessage::Entry { index: entry.index(), reason });
    match entry.r#type.unwrap_or_default() {
        0 => Ok(()),
        1 if entry.data().is_empty() => refused("a change of nothing"),
        1 => {
            let data = entry.data.clone().unwrap_or_default();
            if ConfChange::decode(data).is_ok() { Ok(()) } else { refused("no change of a member") }
        }
        // No etcd version proposes this entry type, and all of them refuse to apply it.
        2 => refused("a change of several members"),
        _ => refused("its type is unknown"),
    }
}

/// Checks an append response. Only a leader processes it, and only in its current term.
fn check_append_response(message: &Message, view: &NodeView) -> Result<(), InvalidMessage> {
    let is_processed = view.role == Role::Leader && message.term() == view.term;
    if is_processed && !message.reject() && message.index() > view.last {
        return Err(InvalidMessage::ResponseBeyondLog { index: message.index(), last: view.last });
    }
    Ok(())
}

fn check_read_context(message: &Message) -> Result<(), InvalidMessage> {
    match message.entries.as_slice() {
        [entry]
            if entry.data().len() <= CONTEXT_BYTES_MAX && entry.r#type.unwrap_or_default() == 0 =>
        {
            Ok(())
        }
        [entry] => Err(InvalidMessage::TooLong(entry.data().len())),
        other => Err(InvalidMessage::EntryCount(other.len())),
    }
}

fn check_snapshot(message: &Message, view: &NodeView) -> Result<(), InvalidMessage> {
    let metadata = message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
    let Some(metadata) = metadata else { return Err(InvalidMessage::Snapshot("there is none")) };
    let SnapshotMetadata { conf_state, .. } = metadata;
    let index = metadata.index();
    let term = metadata.term();
    if index == 0 || index >= NUMBER_MAX || term == 0 || term > message.term() {
        return Err(InvalidMessage::Snapshot("it has no place in the log"));
    }
    check_members(conf_state.as_ref().unwrap_or(&ConfState::default()))?;
    // No leader can send this. The receiver would become the only member, and a single-member cluster never installs
    // snapshots.
    if conf_state
        .as_ref()
        .is_some_and(|state| state.voters == [view.id] && state.learners.is_empty())
    {
        return Err(InvalidMessage::Snapshot("its only member is the receiver"));
    }
    if view.is_installing {
        return Err(InvalidMessage::Busy);
    }
    if message.term() >= view.term && index == view.commit && term != view.commit_term {
        return Err(InvalidMessage::Snapshot("it contradicts what is committed"));
    }
    Ok(())
}

/// Checks for a configuration that etcd can have: at least one voter, no duplicate ids, and no joint consensus.
fn check_members(state: &ConfState) -> Result<(), InvalidMessage> {
    let is_joint =
        !state.voters_outgoing.is_empty() || !state.learners_next.is_empty() || state.auto_leave();
    let mut ids: Vec<u64> = state.voters.iter().chain(&state.learners).copied().collect();
    ids.sort_unstable();
    let has_duplicate = ids.windows(2).any(|pair| pair[0] == pair[1]);
    if is_joint || has_duplicate || ids.first() == Some(&0) || state.voters.is_empty() {
        return Err(InvalidMessage::Snapshot("its members cannot be"));
    }
    Ok(())
}

//! Tests of which peer messages are accepted, and which are rejected before raft-rs sees them.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use bytes::Bytes;
use etched_consensus::InvalidMessage;
use etched_proto::raftpb::{
    ConfState, Entry, EntryType, Message, MessageType, Snapshot, SnapshotMetadata,
};

use crate::support::Group;

/// A message from 2 to 1 in `term`.
fn message(kind: MessageType, term: u64) -> Message {
    Message {
        r#type: Some(kind.into()),
        to: Some(1),
        from: Some(2),
        term: Some(term),
        ..Message::default()
    }
}

fn entry(index: u64, term: u64) -> Entry {
    Entry { index: Some(index), term: Some(term), ..Entry::default() }
}

fn append(entries: Vec<Entry>) -> Message {
    Message { index: Some(1), log_term: Some(1), entries, ..message(MessageType::MsgApp, 5) }
}

fn snapshot(index: u64, term: u64, voters: &[u64]) -> Message {
    let conf_state = ConfState { voters: voters.to_vec(), ..ConfState::default() };
    let metadata =
        SnapshotMetadata { conf_state: Some(conf_state), index: Some(index), term: Some(term) };
    Message {
        snapshot: Some(Snapshot { data: None, metadata: Some(metadata) }),
        ..message(MessageType::MsgSnap, 5)
    }
}

/// Returns the result of delivering `message` to a follower in a group of three.
fn step_follower(message: Message) -> Result<(), InvalidMessage> {
    let mut group = Group::led_by(2, &[1, 2, 3]);
    let result = group.at(1).node.step(message);
    group.run();
    result
}

#[test]
fn local_and_unknown_message_types_are_rejected() {
    for kind in [
        MessageType::MsgHup,
        MessageType::MsgBeat,
        MessageType::MsgUnreachable,
        MessageType::MsgSnapStatus,
        MessageType::MsgCheckQuorum,
        MessageType::MsgStorageAppend,
        MessageType::MsgStorageApplyResp,
        MessageType::MsgForgetLeader,
    ] {
        assert_eq!(step_follower(message(kind, 1)), Err(InvalidMessage::Type(kind.into())));
    }
    let unknown = Message { r#type: Some(99), ..message(MessageType::MsgApp, 1) };
    assert_eq!(step_follower(unknown), Err(InvalidMessage::Type(99)));
}

#[test]
fn empty_snapshot_field_from_etcd_3_5_is_ignored() {
    let metadata = SnapshotMetadata {
        conf_state: Some(ConfState { auto_leave: Some(false), ..ConfState::default() }),
        index: Some(0),
        term: Some(0),
    };
    let empty = Some(Snapshot { data: None, metadata: Some(metadata) });
    let heartbeat = message(MessageType::MsgHeartbeat, 5);
    assert_eq!(step_follower(Message { snapshot: empty.clone(), ..heartbeat.clone() }), Ok(()));
    let entries = append(vec![entry(2, 5)]);
    assert_eq!(step_follower(Message { snapshot: empty, ..entries }), Ok(()));
    let full = snapshot(3, 1, &[1, 2, 3]).snapshot;
    let foreign = step_follower(Message { snapshot: full, ..heartbeat });
    assert_eq!(foreign, Err(InvalidMessage::Foreign("snapshot metadata")));
}

#[test]
fn invalid_sender_or_recipient_is_rejected() {
    let heartbeat = message(MessageType::MsgHeartbeat, 5);
    for from in [0, 1] {
        let invalid = Message { from: Some(from), ..heartbeat.clone() };
        assert_eq!(step_follower(invalid), Err(InvalidMessage::Sender(from)));
    }
    let invalid = Message { to: Some(3), ..heartbeat.clone() };
    assert_eq!(step_follower(invalid), Err(InvalidMessage::WrongRecipient(3)));
    let from_non_member = Message { from: Some(9), ..message(MessageType::MsgAppResp, 5) };
    assert_eq!(step_follower(from_non_member), Err(InvalidMessage::UnknownPeer(9)));
    // As in etcd, the leader need not be a known member, because a joining member knows no members yet.
    let from_non_member = Message { from: Some(9), ..heartbeat };
    assert_eq!(step_follower(from_non_member), Ok(()));
}

/// The proposal was sent to a leader that was paused, and had been deposed by the time it resumed.
#[test]
fn leader_accepts_its_own_proposal_when_it_is_forwarded_back() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    let entries = vec![Entry { data: Some("k".into()), ..Entry::default() }];
    let proposal =
        Message { term: None, from: Some(1), entries, ..message(MessageType::MsgProp, 0) };
    let before = group.at(1).node.last_index();
    assert_eq!(group.at(1).node.step(proposal), Ok(()));
    group.run();
    assert_eq!(group.at(1).node.commit(), before + 1);
}

#[test]
fn empty_proposal_is_rejected() {
    let empty = Message { term: None, ..message(MessageType::MsgProp, 0) };
    assert_eq!(step_follower(empty), Err(InvalidMessage::EntryCount(0)));
}

#[test]
fn forwarded_message_with_a_term_is_rejected() {
    let proposal = Message { entries: vec![entry(0, 0)], ..message(MessageType::MsgProp, 5) };
    assert_eq!(step_follower(proposal), Err(InvalidMessage::Term(5)));
    let read = Message { entries: vec![entry(0, 0)], ..message(MessageType::MsgReadIndex, 5) };
    assert_eq!(step_follower(read), Err(InvalidMessage::Term(5)));
    let transfer = message(MessageType::MsgTransferLeader, 5);
    assert_eq!(step_follower(transfer), Err(InvalidMessage::NotLeader));
}

#[test]
fn out_of_range_terms_and_indexes_are_rejected() {
    let heartbeat = message(MessageType::MsgHeartbeat, 5);
    for term in [0, 1 << 62, u64::MAX] {
        let invalid = Message { term: Some(term), ..heartbeat.clone() };
        assert_eq!(step_follower(invalid), Err(InvalidMessage::Term(term)));
    }
    let beyond_log = Message { index: Some(u64::MAX), ..heartbeat };
    assert_eq!(step_follower(beyond_log), Err(InvalidMessage::Index(u64::MAX)));
}

#[test]
fn heartbeat_commit_beyond_the_log_is_rejected_with_an_explanation() {
    let beyond_log = Message { commit: Some(7), ..message(MessageType::MsgHeartbeat, 5) };
    let error = step_follower(beyond_log).unwrap_err();
    assert_eq!(error, InvalidMessage::CommitBeyondLog { commit: 7, last: 1 });
    assert!(error.to_string().contains("lose its tail"));
    // In an append, the commit index is capped at the last entry.
    let ahead = Message { commit: Some(7), ..append(vec![entry(2, 5)]) };
    assert_eq!(step_follower(ahead), Ok(()));
}

#[test]
fn append_beyond_the_log_without_a_log_term_is_rejected() {
    let beyond_log = Message { index: Some(1000), log_term: None, ..append(vec![entry(1001, 5)]) };
    assert_eq!(step_follower(beyond_log), Err(InvalidMessage::Term(0)));
    let rejected = Message { index: Some(1000), ..append(vec![entry(1001, 5)]) };
    assert_eq!(step_follower(rejected), Ok(()));
}

#[test]
fn non_contiguous_or_malformed_entries_are_rejected() {
    let refused = |entries: Vec<Entry>, at: u64| match step_follower(append(entries)) {
        Err(InvalidMessage::Entry { index, .. }) => assert_eq!(index, at),
        other => panic!("{other:?}"),
    };
    refused(vec![entry(3, 5)], 3);
    refused(vec![entry(2, 5), entry(4, 5)], 4);
    refused(vec![entry(2, 5), entry(3, 4)], 3);
    refused(vec![entry(2, 0)], 2);
    refused(vec![entry(2, 6)], 2);
    let entry_of = |kind: EntryType, data: &'static [u8]| Entry {
        r#type: Some(kind.into()),
        data: Some(Bytes::from_static(data)),
        ..entry(2, 5)
    };
    let several = step_follower(append(vec![entry_of(EntryType::EntryConfChangeV2, b"\x10\0")]));
    let reason = "a change of several members";
    assert_eq!(several, Err(InvalidMessage::Entry { index: 2, reason }));
    refused(vec![entry_of(EntryType::EntryConfChange, b"")], 2);
    refused(vec![entry_of(EntryType::EntryConfChange, b"\xff")], 2);
    refused(vec![Entry { r#type: Some(9), ..entry(2, 5) }], 2);
    assert_eq!(
        step_follower(append(vec![entry_of(EntryType::EntryConfChange, b"\x10\x02")])),
        Ok(())
    );
}

#[test]
fn append_response_beyond_the_log_is_rejected() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    let term = group.at(1).node.term();
    let beyond_log = Message { index: Some(9), ..message(MessageType::MsgAppResp, term) };
    let result = group.at(1).node.step(beyond_log);
    assert_eq!(result, Err(InvalidMessage::ResponseBeyondLog { index: 9, last: 1 }));
}

#[test]
fn read_index_needs_exactly_one_context_of_bounded_length() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    let read = |entries| Message { entries, term: None, ..message(MessageType::MsgReadIndex, 0) };
    for (entries, expected) in [
        (vec![], InvalidMessage::EntryCount(0)),
        (vec![entry(0, 0); 2], InvalidMessage::EntryCount(2)),
        (
            vec![Entry { data: Some(vec![0; 5000].into()), ..entry(0, 0) }],
            InvalidMessage::TooLong(5000),
        ),
    ] {
        assert_eq!(group.at(1).node.step(read(entries)), Err(expected));
    }
}

#[test]
fn snapshot_with_an_invalid_index_term_or_membership_is_rejected() {
    for invalid in [
        message(MessageType::MsgSnap, 5),
        snapshot(0, 1, &[1, 2]),
        snapshot(9, 0, &[1, 2]),
        snapshot(9, 6, &[1, 2]),
        snapshot(9, 5, &[]),
        snapshot(9, 5, &[1, 1]),
        snapshot(9, 5, &[0, 1]),
        // The receiver is the only member.
        snapshot(9, 5, &[1]),
        // The term conflicts with the entry committed at that index.
        snapshot(1, 5, &[1, 2]),
    ] {
        assert!(matches!(step_follower(invalid), Err(InvalidMessage::Snapshot(_))));
    }
    assert_eq!(step_follower(snapshot(9, 5, &[1, 2])), Ok(()));
}

#[test]
fn heartbeat_with_unexpected_fields_is_rejected() {
    let heartbeat = message(MessageType::MsgHeartbeat, 5);
    for invalid in [
        Message { vote: Some(1), ..heartbeat.clone() },
        Message { responses: vec![heartbeat.clone()], ..heartbeat.clone() },
        Message { entries: vec![entry(1, 1)], ..heartbeat.clone() },
        Message { snapshot: snapshot(9, 5, &[1]).snapshot, ..heartbeat },
    ] {
        assert!(matches!(step_follower(invalid), Err(InvalidMessage::Foreign(_))));
    }
}

#[test]
fn unsolicited_vote_does_not_elect_a_leader() {
    let mut group = Group::new(&[1, 2, 3]);
    group.at(1).disk_works = false;
    group.at(1).node.campaign().unwrap();
    group.at(1).drain();
    group.at(1).node.step(message(MessageType::MsgPreVoteResp, 1)).unwrap();
    assert_eq!(group.at(1).drain(), [], "the member's own vote is not synced yet");
    let granted = message(MessageType::MsgVoteResp, 1);
    assert_eq!(group.at(1).node.step(granted), Err(InvalidMessage::UnsolicitedVote));
    assert!(!group.at(1).node.is_leader());
}

#[test]
fn message_context_and_entries_have_size_limits() {
    let heartbeat = |bytes| Message {
        context: Some(vec![0; bytes].into()),
        ..message(MessageType::MsgHeartbeat, 5)
    };
    assert_eq!(step_follower(heartbeat(4096)), Ok(()));
    assert_eq!(step_follower(heartbeat(4097)), Err(InvalidMessage::TooLong(4097)));
    let data = Bytes::from(vec![0; 1 << 20]);
    let entries = |count: u64| -> Vec<Entry> {
        (2..2 + count).map(|index| Entry { data: Some(data.clone()), ..entry(index, 5) }).collect()
    };
    let proposal = |entries| Message { entries, ..message(MessageType::MsgProp, 0) };
    for message in [append, proposal] {
        assert_eq!(step_follower(message(entries(512))), Ok(()));
        assert_eq!(step_follower(message(entries(513))), Err(InvalidMessage::TooLong(513 << 20)));
    }
    let response = message(MessageType::MsgReadIndexResp, 5);
    assert_eq!(step_follower(response), Err(InvalidMessage::EntryCount(0)));
}

#[test]
fn partial_snapshot_metadata_in_a_heartbeat_is_rejected() {
    let snapshot = snapshot(9, 0, &[]).snapshot;
    let result = step_follower(Message { snapshot, ..message(MessageType::MsgHeartbeat, 5) });
    assert_eq!(result, Err(InvalidMessage::Foreign("snapshot metadata")));
}

#[test]
fn late_append_response_to_a_former_leader_is_not_checked_against_its_log() {
    let late = Message { index: Some(9), ..message(MessageType::MsgAppResp, 1) };
    assert_eq!(step_follower(late), Ok(()));
}

#[test]
fn snapshot_with_a_joint_configuration_is_rejected() {
    for incomplete in [
        ConfState { voters_outgoing: vec![3], ..ConfState::default() },
        ConfState { learners_next: vec![3], ..ConfState::default() },
        ConfState { auto_leave: Some(true), ..ConfState::default() },
    ] {
        let mut invalid = snapshot(9, 5, &[]);
        let metadata = invalid.snapshot.as_mut().unwrap().metadata.as_mut().unwrap();
        metadata.conf_state = Some(ConfState { voters: vec![1, 2], ..incomplete });
        assert_eq!(step_follower(invalid), Err(InvalidMessage::Snapshot("its members cannot be")));
    }
}

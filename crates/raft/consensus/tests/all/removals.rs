//! Tests of member removal. The remaining members learn of it, even across a restart, and the last voter is never
//! removed.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use std::cell::Cell;

use bytes::Bytes;
use etched_consensus::{ConfChange, ConfChangeKind, EntryKind};
use etched_proto::raftpb::{Message, MessageType};

use crate::support::{ELECTION_TICKS, Group, filter_by_type};

fn remove(node_id: u64) -> ConfChange {
    ConfChange { id: 1, kind: ConfChangeKind::RemoveNode, node_id, context: Bytes::new() }
}

/// Returns a two-member group in which leader 1 has removed itself, but the message that tells member 2 of the commit
/// was lost.
fn leader_removed_unannounced() -> Group {
    let mut group = Group::led_by(1, &[1, 2]);
    assert!(group.at(1).node.propose_conf_change(&remove(1)).unwrap());
    let at = group.at(1).node.last_index();
    let carries_commit = |message: &Message| message.from() == 1 && message.commit() >= at;
    group.run_holding(carries_commit);
    assert_eq!(group.at(1).node.conf_state().voters, [2]);
    assert!(!group.at(1).node.is_leader());
    assert_eq!(group.at(2).node.conf_state().voters.len(), 2);
    group
}

#[test]
fn removed_leader_resends_the_commit_to_the_remaining_member() {
    let mut group = leader_removed_unannounced();
    group.tick(1);
    group.run();
    assert_eq!(group.at(2).node.conf_state().voters, [2]);
    group.partitioned.insert(1);
    assert_eq!(group.elect(&[2]), 2);
    assert!(group.propose(2, "on"));
    group.run();
    assert_eq!(group.at(2).texts(), ["on"]);
}

/// Drops the removed member's appends to simulate a restart, after which it no longer knows that it was the leader.
#[test]
fn removed_member_reports_its_commit_index_in_a_vote_response() {
    let mut group = leader_removed_unannounced();
    for _ in 0..4 * ELECTION_TICKS {
        group.tick(2);
        group.run_holding(|message| message.r#type() == MessageType::MsgApp && message.from() == 1);
    }
    assert!(group.at(2).node.is_leader());
    assert_eq!(group.at(2).node.conf_state().voters, [2]);
}

/// A leadership transfer raised member 2's term, and its vote request was lost. Member 1 has the longer log.
#[test]
fn removed_member_with_an_older_term_reports_its_commit_index() {
    let mut group = Group::led_by(1, &[1, 2]);
    assert!(group.at(1).node.propose_conf_change(&remove(1)).unwrap());
    group.run_holding(|message| message.from() == 2);
    assert!(group.propose(1, "only at 1"));
    group.wire.extend(group.held.drain(..));
    group.run_holding(|message| message.from() == 1);
    let kind = Some(MessageType::MsgTimeoutNow.into());
    let term = group.at(1).node.term();
    let from = Some(1);
    let to = Some(2);
    let transfer = Message { r#type: kind, from, to, term: Some(term), ..Message::default() };
    group.at(2).node.step(transfer).unwrap();
    group.run_holding(|_| true);
    assert_eq!((group.at(1).node.term(), group.at(2).node.term()), (term, term + 1));
    assert_eq!(group.at(2).node.conf_state().voters.len(), 2);
    assert_eq!(group.elect(&[2]), 2);
    assert_eq!(group.at(2).node.conf_state().voters, [2]);
}

#[test]
fn stale_pre_vote_rejection_does_not_end_a_campaign() {
    let mut group = Group::led_by(1, &[1, 2]);
    let old = group.at(1).node.term();
    let from_member_1 = |kind: MessageType, term| Message {
        r#type: Some(kind.into()),
        from: Some(1),
        to: Some(2),
        term: Some(term),
        ..Message::default()
    };
    let member = group.at(2);
    member.node.step(from_member_1(MessageType::MsgHeartbeat, old + 1)).unwrap();
    member.drain();
    member.node.campaign().unwrap();
    assert_eq!(filter_by_type(&member.drain(), MessageType::MsgPreVote).len(), 1);
    let commit = Some(member.node.commit());
    let log_term = Some(old);
    let response = from_member_1(MessageType::MsgPreVoteResp, old);
    member.node.step(Message { reject: Some(true), commit, log_term, ..response }).unwrap();
    member.node.step(from_member_1(MessageType::MsgPreVoteResp, old + 2)).unwrap();
    assert_eq!(filter_by_type(&member.drain(), MessageType::MsgVote).len(), 1);
}

#[test]
fn removed_leader_stops_sending_once_a_new_leader_is_elected() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.at(1).node.propose_conf_change(&remove(1)).unwrap();
    group.run();
    group.elect(&[2, 3]);
    // The removed member may have received a vote request.
    group.tick(1);
    group.run();
    group.tick(1);
    assert_eq!(group.at(1).drain(), []);
}

#[test]
fn proposals_are_not_forwarded_to_a_removed_leader() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.at(1).node.propose_conf_change(&remove(1)).unwrap();
    group.run();
    // The removed leader keeps announcing its removal.
    group.tick(1);
    group.run();
    assert!(!group.propose(2, "lost"), "the proposal would go to the removed leader");
    assert!(!group.at(2).node.accepts_proposals());
    let leader = group.elect(&[2, 3]);
    assert!(group.propose(5 - leader, "kept"));
    group.run();
    assert_eq!(group.at(leader).texts(), ["kept"]);
}

/// Member 2 proposes the removal of member 1 before it learns that it has been removed itself.
#[test]
fn forwarded_removal_of_the_last_voter_is_dropped() {
    let mut group = Group::led_by(1, &[1, 2]);
    assert!(group.at(2).node.propose_conf_change(&remove(1)).unwrap());
    let late = filter_by_type(&group.at(2).drain(), MessageType::MsgProp).pop().unwrap();
    group.at(1).node.propose_conf_change(&remove(2)).unwrap();
    group.run();
    assert_eq!(group.at(1).node.conf_state().voters, [1]);
    let last = group.at(1).node.last_index();
    assert!(group.at(1).node.step(late.clone()).is_err());
    // The other entries in the same proposal are accepted.
    let write = etched_proto::raftpb::Entry { data: Some("w".into()), ..Default::default() };
    let mut combined = late;
    combined.entries.push(write);
    group.at(1).node.step(combined).unwrap();
    group.run();
    assert_eq!(group.at(1).node.last_index(), last + 1);
    assert_eq!(group.at(1).texts(), ["w"]);
    assert!(!group.at(1).node.propose_conf_change(&remove(1)).unwrap());
}

#[test]
fn conf_change_is_applied_only_after_its_commit_is_persisted() {
    let mut group = Group::led_by(1, &[1, 2]);
    group.at(1).node.propose_conf_change(&remove(2)).unwrap();
    group.propose(1, "behind");
    let index = group.at(1).node.last_index() - 1;
    // Member 1's disk hangs as soon as the entries are written.
    let has_responded = Cell::new(false);
    group.run_holding(|message| {
        let responses = message.r#type() == MessageType::MsgAppResp && message.index() >= index;
        has_responded.set(has_responded.get() || responses);
        responses
    });
    assert!(has_responded.get());
    group.at(1).disk_works = false;
    let responses = std::mem::take(&mut group.held);
    responses.into_iter().for_each(|response| group.at(1).node.step(response).unwrap());
    group.run();
    assert!(group.at(1).node.commit() > index);
    assert_eq!(group.at(1).node.conf_state().voters.len(), 2);
    assert!(group.at(1).texts().is_empty(), "entries after the conf change wait too");
    let append = group.at(1).appends.last().unwrap();
    assert!(append.entries.is_empty() && append.hard_state.commit > index);
    group.at(1).persist();
    group.run();
    assert_eq!(group.at(1).node.conf_state().voters, [1]);
    assert_eq!(group.at(1).texts(), ["behind"]);
}

/// Lets leader 1 commit `change` while its disk hangs. Returns the change's index.
fn commit_with_hanging_disk(group: &mut Group, change: &ConfChange) -> u64 {
    assert!(group.at(1).node.propose_conf_change(change).unwrap());
    let index = group.at(1).node.last_index();
    group.run_holding(|message| message.to() == 1);
    group.at(1).disk_works = false;
    group.wire.extend(group.held.drain(..));
    group.run();
    assert_eq!(group.at(1).node.commit(), index);
    index
}

#[test]
fn sole_follower_learns_of_its_removal_after_the_leader_persists_the_commit() {
    let mut group = Group::led_by(1, &[1, 2]);
    let index = commit_with_hanging_disk(&mut group, &remove(2));
    // Heartbeats and ReadIndex responses also carry the commit index.
    group.tick(1);
    group.at(2).node.read_index().unwrap();
    group.run();
    assert!(group.at(2).node.commit() < index);
    group.at(1).persist();
    group.run();
    assert_eq!(group.at(1).node.conf_state().voters, [1]);
    assert_eq!(group.at(2).node.conf_state().voters, [1]);
}

#[test]
fn commit_of_a_conf_change_is_normally_sent_before_the_leader_persists_it() {
    let addition = ConfChange { kind: ConfChangeKind::AddNode, ..remove(3) };
    let cases: [(&[u64], _); 4] =
        [(&[1, 2], remove(1)), (&[1, 2], remove(9)), (&[1, 2], addition), (&[1, 2, 3], remove(2))];
    for (voters, change) in cases {
        let mut group = Group::led_by(1, voters);
        let index = commit_with_hanging_disk(&mut group, &change);
        assert_eq!(group.at(2).node.commit(), index, "{voters:?}, {change:?}");
    }
}

#[test]
fn idle_member_persists_its_commit_index_once() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.propose(1, "last");
    group.run();
    for id in [1, 2, 3] {
        group.at(id).disk_works = false;
    }
    for tick in 0..3 * ELECTION_TICKS {
        for id in [1, 2, 3] {
            group.tick(id);
        }
        group.run();
        let commit = group.at(1).node.commit();
        for id in [1, 2, 3] {
            let appends = group.at(id).appends.clone();
            assert_eq!(appends.len(), usize::from(tick >= 1), "{id} at tick {tick}");
            assert!(appends.iter().all(|append| append.entries.is_empty()));
            assert!(appends.iter().all(|append| append.hard_state.commit == commit));
        }
    }
    assert_eq!(group.at(2).applied.last().unwrap().kind, EntryKind::Normal);
}

/// A lagging follower would treat the removed member as leader, refuse to vote for others, and never receive its
/// missing entries.
#[test]
fn removed_leader_sends_nothing_to_a_lagging_follower() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.partitioned.insert(3);
    group.at(1).node.propose_conf_change(&remove(1)).unwrap();
    group.run();
    assert!(!group.at(1).node.is_leader());
    group.partitioned.clear();
    group.tick(1);
    assert!(group.at(1).drain().iter().all(|message| message.to() == 2));
    assert_eq!(group.elect(&[2, 3]), 2);
}

#[test]
fn leader_accepts_a_conf_change_only_after_applying_the_previous_one() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    assert!(group.at(1).node.accepts_conf_changes());
    group.at(1).node.propose_conf_change(&remove(3)).unwrap();
    assert!(!group.at(1).node.accepts_conf_changes() && group.at(2).node.accepts_conf_changes());
    group.run();
    assert!(group.at(1).node.accepts_conf_changes());
}

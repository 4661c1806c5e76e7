//! Tests of membership changes, which are stored and sent in etcd's encoding and are opaque to raft-rs.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use bytes::Bytes;
use etched_consensus::{ConfChange, ConfChangeKind, Config, EntryKind};
use etched_proto::raftpb::{EntryType, Message, MessageType};

use crate::support::{ELECTION_TICKS, Group, Member, filter_by_type, member_id};

fn change(kind: ConfChangeKind, node_id: u64) -> ConfChange {
    ConfChange { id: 77, kind, node_id, context: Bytes::from_static(b"{\"id\":4}") }
}

#[test]
fn all_conf_change_types_use_etcd_encoding_from_leader_and_follower() {
    use ConfChangeKind::{AddLearnerNode, AddNode, RemoveNode, UpdateNode};
    for proposer in [1, 2] {
        let mut group = Group::led_by(1, &[1, 2, 3]);
        for (kind, voters, learners) in [
            (UpdateNode, &[1, 2, 3][..], &[][..]),
            (AddLearnerNode, &[1, 2, 3], &[4]),
            (AddNode, &[1, 2, 3, 4], &[]),
            (UpdateNode, &[1, 2, 3, 4], &[]),
            (RemoveNode, &[1, 2, 3], &[]),
        ] {
            let change = change(kind, 4);
            assert!(group.at(proposer).node.propose_conf_change(&change).unwrap());
            let sent = group.at(proposer).drain();
            let carrier_type =
                if proposer == 1 { MessageType::MsgApp } else { MessageType::MsgProp };
            let entry = &filter_by_type(&sent, carrier_type)[0].entries[0];
            assert_eq!(entry.data, Some(change.encode()), "{kind:?} of {proposer}");
            assert_eq!(entry.r#type, Some(EntryType::EntryConfChange.into()));
            group.wire.extend(sent);
            group.run();
            // Followers learn the new commit index from the leader's next message.
            group.tick(1);
            group.run();
            for id in [1, 2, 3] {
                let member = group.at(id);
                let last = member.applied.last().unwrap();
                assert_eq!((last.kind, &last.data), (EntryKind::ConfChange, &change.encode()));
                let mut state = member.node.conf_state();
                state.voters.sort_unstable();
                assert_eq!((&state.voters[..], &state.learners[..]), (voters, learners));
            }
        }
    }
}

#[test]
fn conf_change_is_persisted_in_etcd_encoding() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.at(1).disk_works = false;
    let change = change(ConfChangeKind::AddLearnerNode, 4);
    group.at(1).node.propose_conf_change(&change).unwrap();
    group.at(1).drain();
    assert_eq!(group.at(1).appends[0].entries[0].data, change.encode());
}

#[test]
fn second_pending_conf_change_becomes_an_empty_entry() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    for kind in [ConfChangeKind::AddLearnerNode, ConfChangeKind::RemoveNode] {
        assert!(group.at(1).node.propose_conf_change(&change(kind, 4)).unwrap());
    }
    group.run();
    let last = group.at(1).applied.last().unwrap();
    assert_eq!((last.kind, last.data.len()), (EntryKind::Normal, 0));
    assert_eq!(group.at(1).node.conf_state().learners, [4]);
}

#[test]
fn removed_leader_steps_down_immediately() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.at(1).node.propose_conf_change(&change(ConfChangeKind::RemoveNode, 1)).unwrap();
    group.run();
    assert!(!group.at(1).node.is_leader());
    assert!(!group.propose(1, "no"), "the member has no leader to forward to");
    let next = group.elect(&[2, 3]);
    assert!(group.propose(next, "yes"));
}

#[test]
fn empty_joining_member_receives_the_log_and_membership() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.members.insert(4, Member::new(4, &[], &[]));
    // As in etcd, the initial members are recorded in the log.
    for id in [1, 2, 3] {
        group.at(1).node.propose_conf_change(&change(ConfChangeKind::AddNode, id)).unwrap();
        group.run();
    }
    group.at(1).node.propose_conf_change(&change(ConfChangeKind::AddLearnerNode, 4)).unwrap();
    group.run();
    let state = group.at(4).node.conf_state();
    assert_eq!((state.voters.len(), &state.learners[..]), (3, &[4][..]));
    let peers = group.at(1).node.peers();
    let learner = peers.iter().find(|peer| peer.id == member_id(4)).unwrap();
    assert!(learner.is_learner && learner.recent_active);
    assert_eq!(learner.matched, group.at(1).node.last_index());
    assert_eq!(group.at(2).node.peers(), []);
}

#[test]
fn leader_or_follower_can_request_a_leadership_transfer() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.at(1).node.transfer_leader(member_id(2));
    group.run();
    assert!(group.at(2).node.is_leader());
    group.at(1).node.transfer_leader(member_id(3));
    group.run();
    assert!(group.at(3).node.is_leader());
}

#[test]
fn leader_rejects_conf_changes_during_a_transfer() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.at(1).node.transfer_leader(member_id(2));
    assert!(!group.at(1).node.accepts_conf_changes(), "raft would drop the conf change");
    group.run();
    assert!(
        group.at(1).node.accepts_conf_changes(),
        "the conf change is forwarded to the new leader"
    );
}

/// This is the purpose of pre-vote: the follower does not raise its term until it could win an election.
#[test]
fn rejoining_partitioned_follower_does_not_disrupt_the_leader() {
    let pass = |group: &mut Group| {
        for _ in 0..6 * ELECTION_TICKS {
            for id in [1, 2, 3] {
                group.tick(id);
            }
            group.run();
        }
    };
    let mut group = Group::led_by(1, &[1, 2, 3]);
    let term = group.at(1).node.term();
    group.partitioned.insert(3);
    pass(&mut group);
    assert_eq!(group.at(3).node.leader(), None, "the member no longer follows a leader");
    group.partitioned.clear();
    pass(&mut group);
    for id in [1, 2, 3] {
        let node = &group.at(id).node;
        assert_eq!((node.leader(), node.term()), (Some(member_id(1)), term), "member {id}");
    }
}

#[test]
fn followers_forward_proposals_to_the_leader() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    assert!(group.propose(2, "by way of the leader"));
    group.run();
    group.tick(1);
    group.run();
    for id in [1, 2, 3] {
        assert_eq!(group.at(id).texts(), ["by way of the leader"]);
    }
    let mut lost = Group::new(&[1, 2, 3]);
    assert!(!lost.propose(2, "nobody leads"));
}

#[test]
fn proposals_need_a_leader_with_no_transfer_in_progress() {
    let states = |group: &mut Group, id| {
        let node = &group.at(id).node;
        (node.accepts_proposals(), node.is_transferring_leadership(), node.term())
    };
    assert_eq!(states(&mut Group::new(&[1, 2, 3]), 1), (false, false, 0));
    let mut group = Group::led_by(1, &[1, 2, 3]);
    assert_eq!([1, 2].map(|id| states(&mut group, id)), [(true, false, 1); 2]);
    group.at(1).node.transfer_leader(member_id(2));
    assert_eq!(states(&mut group, 1), (false, true, 1));
}

#[test]
fn follower_keeps_its_leader_when_another_member_is_removed() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.at(2).node.apply_conf_change(&change(ConfChangeKind::RemoveNode, 3)).unwrap();
    assert_eq!(group.at(2).node.leader(), Some(member_id(1)));
}

#[test]
fn only_a_sole_voter_without_learners_syncs_inline() {
    let inline = |id, voters: &[u64], learners: &[u64]| {
        Member::new(id, voters, learners).node.syncs_inline()
    };
    assert!(inline(1, &[1], &[]));
    assert!(!inline(1, &[1], &[2]) && !inline(1, &[1, 2], &[]) && !inline(2, &[1], &[]));
}

/// Returns a group with voters 3 and 4, without pre-vote. Member 3 has missed membership changes, and knows only
/// `voters` and `learners`.
fn with_a_member_behind(voters: &[u64], learners: &[u64]) -> Group {
    let config = |id| Config { pre_vote: false, ..crate::support::config(id) };
    let mut group = Group::default();
    group.members.insert(3, Member::from_config(&config(3), voters, learners));
    group.members.insert(4, Member::from_config(&config(4), &[3, 4], &[]));
    group
}

/// Delivers a message to member 3, and returns the term of each vote rejection that it sends.
fn refusals(group: &mut Group, kind: MessageType, from: u64, term: u64) -> Vec<u64> {
    let kind = Some(kind.into());
    let from = Some(from);
    let term = Some(term);
    let message = Message { r#type: kind, from, to: Some(3), term, ..Message::default() };
    group.at(3).node.step(message).unwrap();
    let responses = filter_by_type(&group.at(3).drain(), MessageType::MsgVoteResp);
    responses.iter().filter(|response| response.reject()).map(Message::term).collect()
}

#[test]
fn member_with_a_high_term_and_stale_membership_does_not_block_an_election() {
    for (voters, learners) in [(&[1, 2, 3][..], &[][..]), (&[1, 2, 3], &[4]), (&[1, 4], &[3])] {
        let mut group = with_a_member_behind(voters, learners);
        refusals(&mut group, MessageType::MsgHeartbeat, 1, 100);
        assert_eq!(group.elect(&[3, 4]), 4, "voters {voters:?}, learners {learners:?}");
    }
}

#[test]
fn stale_vote_request_is_answered_only_to_tell_the_sender_the_term() {
    let mut group = with_a_member_behind(&[1, 2, 3], &[]);
    refusals(&mut group, MessageType::MsgHeartbeat, 1, 100);
    assert_eq!(refusals(&mut group, MessageType::MsgVote, 4, 5), [], "there is a leader");
    while group.at(3).node.term() == 100 {
        group.tick(3);
    }
    assert_eq!(refusals(&mut group, MessageType::MsgVote, 4, 5), [101]);
    assert_eq!(refusals(&mut group, MessageType::MsgVote, 2, 5), [], "2 gets a request");
}

#[test]
fn learner_rejects_a_stale_vote_request_after_an_election_timeout() {
    let mut group = with_a_member_behind(&[1, 4], &[3]);
    refusals(&mut group, MessageType::MsgHeartbeat, 1, 100);
    for _ in 0..ELECTION_TICKS {
        assert_eq!(refusals(&mut group, MessageType::MsgVote, 4, 5), []);
        group.tick(3);
    }
    assert_eq!(refusals(&mut group, MessageType::MsgVote, 4, 5), [100]);
}

#[test]
fn transfer_is_retried_after_a_lost_timeout_now() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.at(1).node.transfer_leader(member_id(2));
    group.run_holding(|message| message.r#type() == MessageType::MsgTimeoutNow);
    assert_eq!(std::mem::take(&mut group.held).len(), 1);
    group.tick(1);
    group.run();
    assert!(group.at(2).node.is_leader());
}

//! Tests of linearizable reads, including bugs known from other implementations.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use etched_proto::raftpb::{Message, MessageType};

use crate::support::Group;

#[test]
fn read_index_returns_the_commit_index_on_leader_and_follower() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.propose(1, "a");
    group.run();
    let commit = group.at(1).node.commit();
    for id in [1, 2] {
        let read = group.at(id).node.read_index().unwrap();
        group.run();
        let states = std::mem::take(&mut group.at(id).reads);
        assert_eq!(
            states.iter().map(|state| (state.id, state.index)).collect::<Vec<_>>(),
            [(read, commit)]
        );
    }
}

#[test]
fn read_index_fails_without_a_leader() {
    let mut group = Group::new(&[1, 2, 3]);
    assert_eq!(group.at(1).node.read_index(), None);
}

#[test]
fn partitioned_leader_confirms_no_read() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.partitioned.insert(1);
    assert!(group.at(1).node.read_index().is_some());
    group.run();
    assert_eq!(group.at(1).reads, []);
}

/// etcd issue 20418: pending reads are matched to acknowledgements by context alone. A leader that was deposed while
/// paused receives a duplicated request, and an acknowledgement from before it was deposed.
#[test]
fn paused_leader_does_not_confirm_a_new_read_with_a_stale_ack() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.at(2).node.read_index().unwrap();
    let requests = group.at(2).drain();
    let duplicate = requests[0].clone();
    assert_eq!(duplicate.r#type(), MessageType::MsgReadIndex);
    group.wire.extend(requests);
    group.run_holding(|message| {
        message.r#type() == MessageType::MsgHeartbeatResp
            && message.from() == 3
            && message.context.is_some()
    });
    assert_eq!((group.at(2).reads.len(), group.held.len()), (1, 1));

    group.partitioned.insert(1);
    let leader = group.elect(&[2, 3]);
    group.propose(leader, "newer");
    group.run();
    assert!(group.members[&leader].node.commit() > group.members[&1].node.commit());
    assert!(group.at(1).node.is_leader(), "the old leader has not noticed the election");

    group.at(1).node.read_index().unwrap();
    let _ = group.at(1).drain();
    let _ = group.at(1).node.step(duplicate);
    let _ = group.at(1).drain();
    for late in std::mem::take(&mut group.held) {
        let _ = group.at(1).node.step(late);
    }
    let sent = group.at(1).drain();
    assert_eq!(group.at(1).reads, [], "a stale read is not confirmed");
    assert!(crate::support::filter_by_type(&sent, MessageType::MsgReadIndexResp).is_empty());
}

#[test]
fn read_contexts_are_unique_across_attempts_and_restarts() {
    let mut contexts = std::collections::BTreeSet::new();
    for boot in [1, 2] {
        let mut group = Group::new(&[1, 2, 3]);
        let config = etched_consensus::Config { boot, ..crate::support::config(2) };
        let start = etched_consensus::InitialState {
            hard_state: Default::default(),
            mark: etched_wal::EntryId::default(),
            entries: Vec::new(),
            conf_state: group.at(1).node.conf_state(),
            applied: 0,
        };
        group.at(2).node = etched_consensus::Node::new(&config, start).unwrap();
        group.at(1).node.campaign().unwrap();
        group.run();
        for _ in 0..3 {
            group.at(2).node.read_index().unwrap();
            for message in group.at(2).drain() {
                assert!(
                    contexts.insert(message.entries[0].data().to_vec()),
                    "a read context was reused"
                );
            }
        }
    }
    assert_eq!(contexts.len(), 6);
}

#[test]
fn new_leader_confirms_reads_only_after_committing_its_first_entry() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    for id in [1, 2, 3] {
        group.propose(1, &format!("entry {id}"));
    }
    group.run();
    group.partitioned.insert(1);
    // Hold back the acknowledgements of the new term's first entry.
    let should_hold =
        |message: &Message| message.r#type() == MessageType::MsgAppResp && message.term() > 1;
    let leader = loop {
        for id in [2, 3] {
            group.tick(id);
        }
        group.run_holding(should_hold);
        if let Some(id) = [2, 3].into_iter().find(|id| group.members[id].node.is_leader()) {
            break id;
        }
    };
    let other = 5 - leader;
    assert!(!group.at(leader).node.committed_in_term());
    let leader_read = group.at(leader).node.read_index().unwrap();
    let peer_read = group.at(other).node.read_index().unwrap();
    group.run_holding(should_hold);
    assert_eq!((group.at(2).reads.len(), group.at(3).reads.len()), (0, 0));
    group.wire = std::mem::take(&mut group.held).into();
    group.run();
    let index = group.at(leader).node.commit();
    for (id, read) in [(leader, leader_read), (other, peer_read)] {
        let state = etched_consensus::ReadState { id: read, index };
        assert_eq!(group.at(id).reads, [state], "member {id}");
    }
}

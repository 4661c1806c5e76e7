//! Tests of followers that lag behind the start of the leader's log.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use etched_consensus::{ConfChange, ConfChangeKind, InvalidMessage, Spill};
use etched_proto::raftpb::{Entry, Message, MessageType};
use etched_wal::SnapshotMark;

use crate::support::{ELECTION_TICKS, Group, filter_by_type, member_id};

/// Returns a group in which follower 3 lags behind the retained log, and raft has requested a snapshot from the leader.
fn lagging() -> Group {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.partitioned.insert(3);
    for round in 0..20 {
        group.propose(1, &format!("{round}"));
        group.run();
    }
    group.partitioned.clear();
    for _ in 0..3 {
        group.tick(1);
        group.run();
    }
    assert_eq!(group.at(1).snapshots_wanted.first(), Some(&3));
    group
}

/// Offers a snapshot of the leader's current state, and returns the resulting message.
fn offered(group: &mut Group) -> Message {
    let leader = group.at(1);
    let last = leader.applied.last().unwrap();
    let mark = SnapshotMark {
        index: last.index,
        term: last.term,
        conf_state: Some(leader.node.conf_state()),
    };
    assert!(leader.node.offer_snapshot(member_id(3), &mark));
    let sent = filter_by_type(&leader.drain(), MessageType::MsgSnap);
    assert_eq!(sent.len(), 1);
    let snapshot = sent[0].snapshot.as_ref().unwrap();
    assert_eq!(snapshot.metadata.as_ref().unwrap().index(), mark.index);
    assert_eq!(snapshot.data, None, "the transport sends the snapshot's data separately");
    sent[0].clone()
}

#[test]
fn snapshot_is_requested_sent_and_installed() {
    let mut group = lagging();
    let message = offered(&mut group);
    assert_eq!(group.at(1).node.peers()[2].pending_snapshot, 21);
    group.at(3).disk_works = false;
    group.at(3).node.step(message).unwrap();
    assert!(group.at(3).drain().is_empty());
    assert_eq!(group.at(3).installed, [], "the snapshot mark is not in the WAL yet");
    let append = &group.at(3).appends[0];
    let mark = append.snapshot.as_ref().unwrap();
    assert_eq!((mark.index, append.hard_state.commit), (21, 21));
    assert_eq!(mark.conf_state.as_ref().unwrap().voters.len(), 3);
    group.at(3).disk_works = true;
    group.at(3).persist();
    group.run();
    assert_eq!(group.at(3).installed, [21]);
    group.at(1).node.report_snapshot(member_id(3), true);
    group.propose(1, "after");
    group.run();
    group.tick(1);
    group.run();
    assert_eq!(group.at(3).texts(), ["after"]);
}

/// etcd issue 18055.
#[test]
fn second_snapshot_is_rejected_until_the_first_is_installed() {
    let mut group = lagging();
    let message = offered(&mut group);
    group.at(3).holds_install = true;
    group.at(3).node.step(message.clone()).unwrap();
    assert_eq!(group.at(3).node.step(message.clone()), Err(InvalidMessage::Busy));
    group.at(3).drain();
    assert_eq!(group.at(3).installed, [21]);
    assert_eq!(group.at(3).node.step(message.clone()), Err(InvalidMessage::Busy));
    group.at(3).node.applied(21);
    assert_eq!(group.at(3).node.step(message), Ok(()), "a repeated snapshot is accepted");
    group.run();
    assert_eq!(group.at(3).installed, [21]);
}

/// raft-rs panics if a snapshot is applied before it is reported as persisted.
#[test]
fn snapshot_is_not_installed_before_it_is_persisted() {
    let mut group = lagging();
    let message = offered(&mut group);
    let term = message.term();
    group.at(3).disk_works = false;
    group.at(3).node.step(message).unwrap();
    assert_eq!(group.at(3).drain(), []);
    for (from, term) in [(1, term), (2, term + 1)] {
        let entry = Entry { index: Some(22), term: Some(term), ..Entry::default() };
        let append = Message {
            r#type: Some(MessageType::MsgApp.into()),
            from: Some(from),
            to: Some(3),
            term: Some(term),
            index: Some(21),
            log_term: Some(1),
            entries: vec![entry],
            ..Message::default()
        };
        group.at(3).node.step(append).unwrap();
        assert_eq!(group.at(3).drain(), []);
    }
    let first = group.at(3).appends[0].number;
    group.at(3).node.persisted(first);
    let _ = group.at(3).drain();
    group.at(3).persist();
    let _ = group.at(3).drain();
    assert_eq!(group.at(3).installed, [21]);
}

/// A campaign would make raft-rs read entries that the snapshot has replaced.
#[test]
fn member_does_not_campaign_while_installing_a_snapshot() {
    let mut group = lagging();
    let message = offered(&mut group);
    group.at(3).holds_install = true;
    group.at(3).node.step(message.clone()).unwrap();
    group.at(3).drain();
    for _ in 0..4 * ELECTION_TICKS {
        group.tick(3);
    }
    let timeout_now =
        Message { r#type: Some(MessageType::MsgTimeoutNow.into()), snapshot: None, ..message };
    group.at(3).node.step(timeout_now).unwrap();
    group.at(3).node.campaign().unwrap();
    let sent = group.at(3).drain();
    assert_eq!(filter_by_type(&sent, MessageType::MsgVote), []);
    assert_eq!(filter_by_type(&sent, MessageType::MsgPreVote), []);
}

#[test]
fn failed_snapshot_is_requested_again() {
    let mut group = lagging();
    offered(&mut group);
    group.at(1).snapshots_wanted.clear();
    group.at(1).node.report_snapshot(member_id(3), false);
    for _ in 0..3 {
        group.tick(1);
        group.run();
    }
    assert_eq!(group.at(1).snapshots_wanted.first(), Some(&3));
}

#[test]
fn snapshot_older_than_the_log_is_not_sent() {
    let mut group = lagging();
    let mark = SnapshotMark { index: 3, term: 1, conf_state: Some(Default::default()) };
    assert!(!group.at(1).node.offer_snapshot(member_id(3), &mark));
    assert_eq!(filter_by_type(&group.at(1).drain(), MessageType::MsgSnap), []);
}

#[test]
fn offer_snapshot_returns_false_if_the_snapshot_is_not_needed() {
    let mut group = lagging();
    let mark = offered(&mut group).snapshot.unwrap().metadata.unwrap();
    let mark = SnapshotMark { index: mark.index(), term: 1, conf_state: mark.conf_state };
    assert!(!group.at(2).node.offer_snapshot(member_id(3), &mark), "member 2 is not the leader");
    for peer in [1, 2, 9] {
        assert!(
            !group.at(1).node.offer_snapshot(member_id(peer), &mark),
            "member {peer} needs no snapshot"
        );
    }
    assert_eq!(filter_by_type(&group.at(1).drain(), MessageType::MsgSnap), []);
}

#[test]
fn snapshot_for_an_inactive_member_is_held_until_it_responds() {
    let mut group = lagging();
    group.partitioned.insert(3);
    for _ in 0..3 * ELECTION_TICKS {
        group.tick(1);
        group.run();
    }
    assert!(!group.at(1).node.peers()[2].recent_active);
    let last = group.at(1).applied.last().unwrap().index;
    let conf_state = Some(group.at(1).node.conf_state());
    let mark = SnapshotMark { index: last, term: 1, conf_state };
    assert!(group.at(1).node.offer_snapshot(member_id(3), &mark));
    assert_eq!(filter_by_type(&group.at(1).drain(), MessageType::MsgSnap), []);
    group.partitioned.clear();
    group.tick(1);
    group.run_holding(|message| message.r#type() == MessageType::MsgSnap);
    assert_eq!(group.held.len(), 1);
}

#[test]
fn entries_after_a_snapshot_are_retained_only_for_a_member_receiving_it() {
    let retains_entries = |delivered: Option<bool>, is_removed: bool| {
        let mut group = lagging();
        offered(&mut group);
        group.partitioned.insert(3);
        if let Some(delivered) = delivered {
            group.at(1).node.report_snapshot(member_id(3), delivered);
        }
        if is_removed {
            let kind = ConfChangeKind::RemoveNode;
            let change = ConfChange { id: 0, kind, node_id: 3, context: Bytes::new() };
            group.at(1).node.apply_conf_change(&change).unwrap();
        }
        for round in 0..20 {
            group.propose(1, &format!("behind {round}"));
            group.run();
        }
        assert_eq!(group.at(1).node.commit(), 41);
        group.at(1).node.term_of(22).is_some()
    };
    assert!(retains_entries(None, false), "the snapshot is in flight");
    assert!(
        retains_entries(Some(true), false),
        "the snapshot was delivered and is being installed"
    );
    assert!(!retains_entries(Some(false), false), "the snapshot was not delivered");
    assert!(!retains_entries(Some(true), true), "the member has left");
}

#[test]
fn retention_limit_doubles_for_a_member_that_needs_a_newer_snapshot() {
    let large = Bytes::from(vec![0; 100 << 20]);
    let retains_600_mib = |group: &mut Group| {
        let snapshot = group.at(1).node.commit();
        for _ in 0..6 {
            group.at(1).node.propose([large.clone()]).unwrap();
            group.run();
        }
        group.at(1).node.term_of(snapshot).is_some()
    };
    let offer_again = |group: &mut Group| {
        group.at(1).node.report_snapshot(member_id(3), false);
        group.tick(1);
        group.run();
        offered(group);
    };
    let mut group = lagging();
    offered(&mut group);
    offer_again(&mut group);
    assert!(!retains_600_mib(&mut group), "the same snapshot was offered twice");
    offer_again(&mut group);
    assert!(retains_600_mib(&mut group));
}

#[derive(Debug, Clone, Default)]
struct SpillInMemory(Arc<Mutex<Spilled>>);

#[derive(Debug, Default)]
struct Spilled {
    entries: Vec<etched_wal::Entry>,
    /// The highest index that can be read. Reads of later entries stay pending.
    readable: u64,
    has_failed: bool,
}

impl Spill for SpillInMemory {
    fn push(&mut self, entry: etched_wal::Entry) -> bool {
        let mut spilled = self.0.lock().unwrap();
        assert!(spilled.entries.last().is_none_or(|last| last.index + 1 == entry.index));
        spilled.entries.push(entry);
        !spilled.has_failed
    }

    fn read(&self, index: u64) -> Poll<Option<Vec<etched_wal::Entry>>> {
        let spilled = self.0.lock().unwrap();
        if index > spilled.readable && !spilled.has_failed {
            return Poll::Pending;
        }
        let entry = spilled.entries.iter().find(|entry| entry.index == index).unwrap();
        Poll::Ready((!spilled.has_failed).then(|| vec![entry.clone()]))
    }

    fn clear(&mut self) {
        self.0.lock().unwrap().entries.clear();
    }
}

/// Member 3 has installed the snapshot at index 21. Most of the 40 entries after it are in the leader's spill.
fn after_a_long_snapshot() -> (Group, Arc<Mutex<Spilled>>) {
    let mut group = lagging();
    let spill = SpillInMemory::default();
    group.at(1).node.limit_memory(usize::MAX, 50);
    group.at(1).node.set_spill(Box::new(spill.clone()));
    let snapshot = offered(&mut group);
    group.at(1).snapshots_wanted.clear();
    for round in 0..40 {
        group.propose(1, &format!("during {round}"));
        group.run();
    }
    assert_eq!(spill.0.lock().unwrap().entries[0].index, 22);
    group.at(3).node.step(snapshot).unwrap();
    group.at(1).node.report_snapshot(member_id(3), true);
    group.run();
    (group, spill.0)
}

fn write_after(group: &mut Group, seconds: u64) {
    group.now += Duration::from_secs(seconds);
    group.tick(1);
    group.run();
    assert!(group.propose(1, &format!("at {:?}", group.now)));
    group.run();
}

#[test]
fn slow_member_catches_up_from_the_spill_file() {
    let (mut group, spilled) = after_a_long_snapshot();
    for readable in (24..90).step_by(5) {
        spilled.lock().unwrap().readable = readable;
        write_after(&mut group, 20);
    }
    assert_eq!(group.at(1).snapshots_wanted, []);
    let expected = group.at(1).texts().split_off(20);
    assert_eq!(group.at(3).texts(), expected);
    assert_eq!(spilled.lock().unwrap().entries, []);
}

#[test]
fn member_gets_a_new_snapshot_if_the_spill_fails_or_stalls() {
    for (has_failed, seconds) in [(true, 0), (false, 31)] {
        let (mut group, spilled) = after_a_long_snapshot();
        spilled.lock().unwrap().has_failed = has_failed;
        for _ in 0..3 {
            write_after(&mut group, seconds);
        }
        assert_eq!(group.at(1).snapshots_wanted.first(), Some(&3));
        assert_eq!(spilled.lock().unwrap().entries, []);
    }
}

#[test]
fn former_leader_drops_its_spilled_entries() {
    let (mut group, spilled) = after_a_long_snapshot();
    group.at(1).node.transfer_leader(member_id(2));
    group.run();
    assert_eq!(spilled.lock().unwrap().entries, []);
}

#[test]
fn spill_is_freed_without_further_writes() {
    let (mut group, spilled) = after_a_long_snapshot();
    spilled.lock().unwrap().readable = u64::MAX;
    for _ in 0..2 {
        group.tick(1);
        group.run();
    }
    assert_eq!(group.at(3).texts().len(), 40);
    assert_eq!(spilled.lock().unwrap().entries, []);
}

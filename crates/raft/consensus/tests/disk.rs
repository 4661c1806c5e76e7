//! Tests of which actions wait for the disk, and which must not.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

mod support;

use etched_consensus::{ConfChange, ConfChangeKind, Config, DISK_STALL_MAX, InvalidMessage, Role};
use etched_proto::raftpb::{self, MessageType};
use support::{ELECTION_TICKS, Group, Member, config, filter_by_type};

#[test]
fn leader_sends_before_its_own_fsync_and_applies_after_it() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.at(1).disk_works = false;
    group.propose(1, "a");
    group.run();
    let commit = group.at(1).node.commit();
    assert_eq!(commit, 2, "two followers are a quorum");
    assert_eq!(group.at(1).texts(), [] as [&str; 0], "the entry is not synced locally yet");
    assert_eq!(group.at(2).texts(), ["a"]);
    group.at(1).persist();
    group.run();
    assert_eq!(group.at(1).texts(), ["a"]);
}

#[test]
fn appends_queued_during_an_fsync_are_merged_and_persisted_together() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.at(1).disk_works = false;
    for text in ["a", "b", "c"] {
        group.propose(1, text);
        group.run();
    }
    assert_eq!(group.at(1).appends.len(), 3);
    let mut joined = group.at(1).appends[0].clone();
    for next in &group.at(1).appends[1..] {
        joined.merge(next.clone()).unwrap();
    }
    assert_eq!(joined.entries.iter().map(|entry| entry.index).collect::<Vec<_>>(), [2, 3, 4]);
    group.at(1).persist();
    group.run();
    assert_eq!(group.at(1).texts(), ["a", "b", "c"]);
}

#[test]
fn append_and_vote_responses_wait_for_fsync() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.at(2).disk_works = false;
    group.propose(1, "a");
    group.run();
    let matched = |group: &Group| group.members[&1].node.peers()[1].matched;
    assert_eq!(matched(&group), 1);
    group.at(2).persist();
    group.run();
    assert_eq!(matched(&group), 2);

    let mut group = Group::new(&[1, 2, 3]);
    group.at(2).disk_works = false;
    group.partitioned.insert(3);
    group.at(1).node.campaign().unwrap();
    group.run();
    assert!(!group.at(1).node.is_leader(), "the vote is not synced yet");
    group.at(2).persist();
    group.run();
    assert!(group.at(1).node.is_leader());
}

#[test]
fn heartbeat_responses_do_not_wait_for_unpersisted_entries() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.at(2).disk_works = false;
    group.propose(1, "a");
    group.run();
    assert_eq!(group.at(2).appends.len(), 1);
    group.tick(1);
    let heartbeats = group.at(1).drain();
    for heartbeat in filter_by_type(&heartbeats, MessageType::MsgHeartbeat) {
        if heartbeat.to() == 2 {
            group.at(2).node.step(heartbeat).unwrap();
        }
    }
    let responses = group.at(2).drain();
    assert_eq!(filter_by_type(&responses, MessageType::MsgHeartbeatResp).len(), 1);
}

#[test]
fn heartbeat_responses_wait_for_an_unpersisted_term() {
    let mut group = Group::new(&[1, 2, 3]);
    group.partitioned.insert(2);
    group.at(1).node.campaign().unwrap();
    group.run();
    assert!(group.at(1).node.is_leader());
    group.partitioned.clear();
    group.at(2).disk_works = false;
    group.tick(1);
    let heartbeats = group.at(1).drain();
    for heartbeat in heartbeats.into_iter().filter(|heartbeat| heartbeat.to() == 2) {
        group.at(2).node.step(heartbeat).unwrap();
    }
    assert_eq!(group.at(2).drain(), [], "nothing is sent in a term that is not synced");
    group.at(2).persist();
    assert_eq!(filter_by_type(&group.at(2).drain(), MessageType::MsgHeartbeatResp).len(), 1);
}

/// Each heartbeat response triggers another append, which the follower must not acknowledge until the entries are on
/// disk.
#[test]
fn stalled_follower_queues_only_one_response_per_append() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.at(2).disk_works = false;
    group.propose(1, "a");
    group.run();
    group.propose(1, "b");
    for _ in 0..200 {
        group.run();
        group.tick(1);
    }
    group.at(2).persist();
    let responses = filter_by_type(&group.at(2).drain(), MessageType::MsgAppResp);
    let indexes: Vec<u64> = responses.iter().map(raftpb::Message::index).collect();
    assert_eq!(indexes, [2, 3], "each synced append gets one response");
    for response in responses {
        group.at(1).node.step(response).unwrap();
    }
    assert_eq!(group.at(1).node.peers()[1].matched, 3);
}

#[test]
fn member_with_an_unpersisted_term_acks_only_the_latest_read_context() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.partitioned.insert(3);
    group.at(2).disk_works = false;
    let heartbeat = |context: &'static [u8]| raftpb::Message {
        r#type: Some(MessageType::MsgHeartbeat.into()),
        from: Some(1),
        to: Some(2),
        term: Some(2),
        context: (!context.is_empty()).then(|| context.into()),
        ..raftpb::Message::default()
    };
    for context in [b"".as_slice(), b"one", b"", b"two", b""] {
        group.at(2).node.step(heartbeat(context)).unwrap();
        assert_eq!(group.at(2).drain(), []);
    }
    group.at(2).persist();
    let responses = filter_by_type(&group.at(2).drain(), MessageType::MsgHeartbeatResp);
    let contexts: Vec<&[u8]> = responses.iter().map(raftpb::Message::context).collect();
    assert_eq!(contexts, [b"".as_slice(), b"two"]);
}

/// If the voter sent messages before its term is on disk, it could lead the same term a second time after a crash.
#[test]
fn sole_voter_sends_nothing_to_its_learner_until_its_term_is_persisted() {
    let mut group = Group::default();
    for id in [1, 2] {
        group.members.insert(id, Member::new(id, &[1], &[2]));
    }
    group.at(1).disk_works = false;
    group.at(1).node.campaign().unwrap();
    assert_eq!(group.at(1).drain(), []);
    group.at(1).persist();
    assert!(!group.at(1).drain().is_empty());
}

/// raft-rs asserts that a member's whole log is persisted when it becomes leader.
#[test]
fn new_sole_voter_leads_only_after_its_log_is_persisted() {
    let mut group = Group::led_by(1, &[1, 2]);
    let remove = ConfChange {
        id: 1,
        kind: ConfChangeKind::RemoveNode,
        node_id: 1,
        context: bytes::Bytes::new(),
    };
    assert!(group.at(1).node.propose_conf_change(&remove).unwrap());
    // One more entry follows the removal. It arrives late, and follower 2 never persists it.
    group.propose(1, "late");
    let sent = filter_by_type(&group.at(1).drain(), MessageType::MsgApp);
    assert_eq!(sent.len(), 2);
    group.at(2).node.step(sent[0].clone()).unwrap();
    for response in group.at(2).drain() {
        group.at(1).node.step(response).unwrap();
    }
    for commit in group.at(1).drain() {
        group.at(2).node.step(commit).unwrap();
    }
    let _ = group.at(2).drain();
    group.at(2).disk_works = false;
    group.at(2).node.step(sent[1].clone()).unwrap();
    let _ = group.at(2).drain();
    assert_eq!(group.at(2).node.conf_state().voters, [2]);
    assert!(!group.at(2).appends.is_empty());
    group.partitioned.insert(1);
    for _ in 0..4 * ELECTION_TICKS {
        group.tick(2);
        let _ = group.at(2).drain();
    }
    assert!(!group.at(2).node.is_leader());
    group.at(2).disk_works = true;
    assert_eq!(group.elect(&[2]), 2);
    assert_eq!(group.at(2).texts(), ["late"]);
}

/// If the member kept raising its term, it would send those terms once its disk recovers, and depose the current
/// leader.
#[test]
fn member_with_a_hanging_disk_raises_its_term_only_once() {
    let mut group = Group::new(&[1, 2, 3]);
    let without_pre_vote = Config { pre_vote: false, ..config(1) };
    group.members.insert(1, Member::from_config(&without_pre_vote, &[1, 2, 3], &[]));
    group.at(1).disk_works = false;
    for _ in 0..20 * ELECTION_TICKS {
        group.tick(1);
        assert_eq!(filter_by_type(&group.at(1).drain(), MessageType::MsgVote), []);
    }
    assert_eq!(group.at(1).node.term(), 1);
    assert_eq!(group.at(1).appends.len(), 1);
    group.at(1).disk_works = true;
    group.at(1).persist();
    assert_eq!(group.elect(&[1]), 1);
}

/// An entry is overwritten and then appended again. Between these two writes, the disk holds a different entry at that
/// index, which would survive a crash.
#[test]
fn reappended_entry_is_applied_only_after_it_is_persisted_again() {
    let mut group = Group::new(&[1, 2, 3]);
    group.at(1).disk_works = false;
    let entry = |index, term| raftpb::Entry {
        index: Some(index),
        term: Some(term),
        ..raftpb::Entry::default()
    };
    let append = |from, term, entries, commit| raftpb::Message {
        r#type: Some(MessageType::MsgApp.into()),
        from: Some(from),
        to: Some(1),
        term: Some(term),
        entries,
        commit: Some(commit),
        ..raftpb::Message::default()
    };
    let mut numbers = Vec::new();
    for message in [
        append(2, 1, vec![entry(1, 1)], 0),
        append(3, 2, vec![entry(1, 2)], 0),
        append(2, 3, vec![entry(1, 1), entry(2, 3)], 2),
    ] {
        group.at(1).node.step(message).unwrap();
        let _ = group.at(1).drain();
        numbers.push(group.at(1).appends.last().unwrap().number);
    }
    for number in &numbers[..2] {
        group.at(1).node.persisted(*number);
        let _ = group.at(1).drain();
        assert_eq!(group.at(1).applied, []);
    }
    group.at(1).persist();
    let _ = group.at(1).drain();
    assert_eq!(group.at(1).applied.len(), 2);
}

#[test]
fn leader_with_a_hanging_disk_transfers_leadership() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.at(1).disk_works = false;
    group.propose(1, "a");
    group.run();
    let started_at = group.now;
    // It takes one second (10 ticks) for the append to count as late, and then one election timeout until the transfer.
    for _ in 0..10 + ELECTION_TICKS {
        assert!(group.at(1).node.is_leader(), "after {:?}", group.now - started_at);
        group.tick(1);
        group.run();
    }
    for _ in 0..3 {
        for id in [1, 2, 3] {
            group.tick(id);
        }
        group.run();
    }
    assert!(!group.at(1).node.is_leader());
    assert!(group.at(2).node.is_leader() || group.at(3).node.is_leader());
}

#[test]
fn leader_stays_while_all_disks_are_slow() {
    // Each fsync takes two seconds. The followers' fsyncs finish `ahead` ticks before the leader's.
    for ahead in [0, 5, 15, 19] {
        let mut group = Group::led_by(1, &[1, 2, 3]);
        for tick in 1..100 {
            for (id, ahead) in [(1, 0), (2, ahead), (3, ahead)] {
                group.at(id).disk_works = false;
                if (tick + ahead) % 20 == 0 {
                    group.at(id).persist();
                }
            }
            group.propose(1, "a");
            group.tick(1);
            group.run();
            assert!(group.at(1).node.is_leader(), "{ahead} {tick}");
        }
    }
}

#[test]
fn leader_stays_while_its_appends_queue_behind_a_slow_fsync() {
    // Each fsync takes three seconds, and covers only the appends issued before it started.
    let mut group = Group::led_by(1, &[1, 2, 3]);
    let mut syncing = [None; 3];
    for tick in 0..150 {
        for (id, syncing) in (1..).zip(&mut syncing).filter(|_| tick == 0 || tick % 30 == 1) {
            let member = group.at(id);
            member.disk_works = false;
            let next = member.appends.drain(..).next_back().map(|append| append.number);
            if let Some(number) = std::mem::replace(syncing, next) {
                member.node.persisted(number);
            }
        }
        group.propose(1, "a");
        group.tick(1);
        group.run();
        assert!(group.at(1).node.is_leader(), "{tick}");
    }
}

#[test]
fn leader_with_a_hanging_disk_steps_down_if_the_transfer_fails() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.at(1).disk_works = false;
    group.propose(1, "a");
    group.run();
    for _ in 0..49 {
        group.tick(1);
        group.run_holding(|message| message.r#type() == MessageType::MsgTimeoutNow);
    }
    // The transferee never receives the request.
    for heartbeats in 0..=ELECTION_TICKS {
        assert!(group.at(1).node.is_leader(), "{heartbeats}");
        group.tick(1);
        let sent = group.at(1).drain();
        assert_eq!(filter_by_type(&sent, MessageType::MsgHeartbeat), []);
    }
    let last = group.at(1).soft_states.last().unwrap();
    assert_eq!((last.role, last.leader), (Role::Follower, None));
}

#[test]
fn disk_wait_time_advances_without_ticks() {
    let mut member = Member::new(1, &[1], &[]);
    member.disk_works = false;
    member.node.set_time(DISK_STALL_MAX);
    member.node.campaign().unwrap();
    member.drain();
    member.node.set_time(3 * DISK_STALL_MAX);
    assert_eq!(member.node.disk_wait_time(), 2 * DISK_STALL_MAX);
}

#[test]
fn follower_with_a_hanging_disk_still_forwards_proposals_and_reads() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.at(2).disk_works = false;
    group.propose(1, "a");
    group.run();
    group.propose(2, "b");
    group.at(2).node.read_index().unwrap();
    group.run();
    assert_eq!(group.at(1).texts(), ["a", "b"]);
    assert_eq!(group.at(2).reads.len(), 1);
}

#[test]
fn late_duplicate_append_does_not_lower_the_pending_ack() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.at(2).disk_works = false;
    for text in ["a", "b"] {
        group.propose(1, text);
        group.run_holding(|message| message.to() != 1);
    }
    let appends: Vec<_> = group.held.iter().filter(|held| held.to() == 2).cloned().collect();
    for append in [&appends[0], &appends[1], &appends[0]] {
        group.at(2).node.step(append.clone()).unwrap();
    }
    assert_eq!(group.at(2).drain(), []);
    group.at(2).persist();
    let responses = group.at(2).drain();
    assert_eq!(responses.iter().map(raftpb::Message::index).collect::<Vec<_>>(), [3]);
}

#[test]
fn leader_requests_a_transfer_each_time_its_disk_stalls() {
    let voters = [1, 2, 3];
    let learners = [4];
    let members = [1, 2, 3, 4].map(|id| (id, Member::new(id, &voters, &learners)));
    let mut group = Group { members: members.into(), ..Group::default() };
    group.at(1).node.campaign().unwrap();
    group.run();
    let is_request = |message: &raftpb::Message| message.r#type() == MessageType::MsgTimeoutNow;
    for _ in 0..2 {
        group.at(1).disk_works = false;
        group.propose(1, "a");
        group.run();
        group.now += DISK_STALL_MAX;
        group.tick(1);
        group.run_holding(is_request);
        assert_eq!(group.held.drain(..).map(|request| request.to()).collect::<Vec<_>>(), [3]);
        // The disk recovers before the other member receives the transfer request.
        group.at(1).disk_works = true;
        for _ in 0..=ELECTION_TICKS {
            group.run_holding(is_request);
            group.tick(1);
        }
        group.held.clear();
    }
}

/// A message to member 1.
fn message_to_1(kind: MessageType, from: u64, term: u64) -> raftpb::Message {
    let to = Some(1);
    let from = Some(from);
    let term = Some(term);
    raftpb::Message { r#type: Some(kind.into()), to, from, term, ..raftpb::Message::default() }
}

#[test]
fn disk_wait_counts_toward_the_election_timeout() {
    let mut group = Group::new(&[1, 2, 3]);
    group.at(1).disk_works = false;
    group.at(1).node.step(message_to_1(MessageType::MsgHeartbeat, 2, 5)).unwrap();
    for _ in 0..2 * ELECTION_TICKS {
        group.tick(1);
        assert_eq!(group.at(1).drain(), []);
    }
    group.at(1).persist();
    group.tick(1);
    assert_eq!(filter_by_type(&group.at(1).drain(), MessageType::MsgPreVote).len(), 2);
}

#[test]
fn candidate_does_not_lead_before_its_term_is_submitted_to_the_disk() {
    let mut sole = Member::new(1, &[1], &[2]);
    sole.node.step(message_to_1(MessageType::MsgHeartbeat, 2, 5)).unwrap();
    sole.node.campaign().unwrap();
    assert!(!sole.node.is_leader());
    let mut candidate = Member::from_config(&Config { pre_vote: false, ..config(1) }, &[1, 2], &[]);
    candidate.node.campaign().unwrap();
    let vote = message_to_1(MessageType::MsgVoteResp, 2, 1);
    assert_eq!(candidate.node.step(vote), Err(InvalidMessage::UnsolicitedVote));
}

#[test]
fn late_pre_vote_does_not_elect_a_sole_voter_with_unpersisted_entries() {
    let members = [1, 2, 3].map(|id| (id, Member::new(id, &[1, 2], &[3])));
    let mut group = Group { members: members.into(), ..Group::default() };
    group.at(2).node.campaign().unwrap();
    group.run();
    group.at(1).disk_works = false;
    group.propose(2, "a");
    group.run();
    let node = &mut group.at(1).node;
    node.campaign().unwrap();
    let kind = ConfChangeKind::RemoveNode;
    node.apply_conf_change(&ConfChange { id: 0, kind, node_id: 2, context: Default::default() })
        .unwrap();
    node.step(message_to_1(MessageType::MsgPreVoteResp, 3, 2)).unwrap();
    assert!(!node.is_leader());
}

#[test]
fn election_succeeds_with_fsyncs_longer_than_the_election_timeout() {
    for sync_ticks in ELECTION_TICKS..3 * ELECTION_TICKS {
        let mut group = Group::new(&[1, 2, 3]);
        let mut waited = [0; 3];
        for _ in 0..20 * ELECTION_TICKS {
            for (id, waited) in (1..).zip(&mut waited) {
                group.tick(id);
                let member = group.at(id);
                member.disk_works = false;
                *waited += usize::from(!member.appends.is_empty());
                if *waited == sync_ticks {
                    member.persist();
                    *waited = 0;
                }
                group.run();
            }
        }
        let node = &group.at(1).node;
        assert_eq!((node.term(), node.commit()), (1, 1), "syncs of {sync_ticks} ticks");
    }
}

#[test]
fn disk_stall_extends_a_campaign_by_at_most_two_election_timeouts() {
    let config = Config { pre_vote: false, ..config(1) };
    let ticks_until_next_term = |sync_ticks| {
        let mut member = Member::from_config(&config, &[1, 2, 3], &[]);
        member.disk_works = false;
        member.node.campaign().unwrap();
        member.drain();
        (0..sync_ticks).for_each(|_| member.node.tick(DISK_STALL_MAX));
        member.persist();
        let has_campaigned = |_: &usize| {
            member.node.tick(DISK_STALL_MAX);
            member.node.term() == 2
        };
        (0..100).find(has_campaigned).unwrap()
    };
    let baseline = ticks_until_next_term(0);
    assert_eq!(ticks_until_next_term(3), baseline + 3);
    assert_eq!(ticks_until_next_term(100), baseline + 2 * ELECTION_TICKS);
}

#[test]
fn leader_with_slow_fsyncs_tolerates_equally_slow_followers() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.at(1).disk_works = false;
    for _ in 0..5 {
        group.partitioned.extend([2, 3]);
        group.propose(1, "a");
        for _ in 0..3 * ELECTION_TICKS - 2 {
            group.run();
            group.tick(1);
        }
        group.partitioned.clear();
        group.at(1).persist();
        group.tick(1);
        group.run();
        assert!(group.at(1).node.is_leader());
    }
}

#[test]
fn partitioned_leader_with_slow_fsyncs_steps_down_two_election_timeouts_later() {
    for (sync_ticks, expected) in [(2, 0), (3, 2 * ELECTION_TICKS), (40, 2 * ELECTION_TICKS)] {
        let mut group = Group::led_by(1, &[1, 2, 3]);
        let mut overdue = 0;
        group.at(1).disk_works = false;
        group.partitioned.extend([2, 3]);
        for tick in 1..=2 * ELECTION_TICKS + expected {
            group.propose(1, "a");
            group.run();
            group.tick(1);
            overdue += usize::from(group.at(1).node.is_quorum_overdue());
            if tick % sync_ticks == 0 {
                group.at(1).persist();
            }
        }
        assert_eq!((group.at(1).node.is_leader(), overdue), (false, expected), "{sync_ticks}");
    }
}

//! Tests of flow control towards an unresponsive follower.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use bytes::Bytes;
use etched_consensus::Config;
use etched_proto::raftpb::{Message, MessageType};

use crate::support::{Group, Member, filter_by_type, member_id};

const LARGE: usize = 1 << 20;

/// Proposes `entries` large entries one at a time, and returns the messages sent to follower 2.
fn sent_to_2(group: &mut Group, entries: usize) -> Vec<Message> {
    sent_of_size(group, entries, LARGE)
}

fn sent_of_size(group: &mut Group, entries: usize, size: usize) -> Vec<Message> {
    let data = Bytes::from(vec![7; size]);
    let mut sent = Vec::new();
    for _ in 0..entries {
        assert!(group.at(1).node.propose([data.clone()]).unwrap());
        sent.extend(group.at(1).drain());
    }
    sent.retain(|message| message.to() == 2);
    sent
}

fn bytes(messages: &[Message]) -> usize {
    let entries = messages.iter().flat_map(|message| &message.entries);
    entries.map(|entry| entry.data().len()).sum()
}

#[test]
fn in_flight_bytes_to_an_unresponsive_follower_are_bounded() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    let sent = sent_to_2(&mut group, 100);
    assert_eq!(bytes(&sent), 64 * LARGE);

    // Each acknowledged byte frees one byte of the window.
    for message in filter_by_type(&sent, MessageType::MsgApp).into_iter().take(10) {
        let _ = group.at(2).node.step(message);
    }
    for response in group.at(2).drain() {
        group.at(1).node.step(response).unwrap();
    }
    let mut more = group.at(1).drain();
    more.retain(|message| message.to() == 2);
    assert_eq!(bytes(&more), 10 * LARGE);
}

#[test]
fn large_entries_hit_the_byte_limit_and_small_ones_the_message_limit() {
    for (size, expected_count) in [(4 * LARGE, 16), (10, 512)] {
        let mut group = Group::led_by(1, &[1, 2, 3]);
        let sent = sent_of_size(&mut group, expected_count + 6, size);
        assert_eq!(bytes(&sent), expected_count * size, "entries of {size} bytes");
    }
}

#[test]
fn follower_catches_up_after_its_responses_were_lost() {
    let voters = [1, 2, 3];
    // Retain enough entries. Otherwise the leader would first probe for the end of the follower's log, and detect the
    // loss that way.
    let member = |id| {
        let config = Config { catch_up_entries: 5000, ..crate::support::config(id) };
        (id, Member::from_config(&config, &voters, &[]))
    };
    let mut group = Group { members: voters.map(member).into(), ..Group::default() };
    group.at(1).node.campaign().unwrap();
    group.run();
    for number in 0..70 {
        assert!(group.propose(1, &number.to_string()));
        group.run_holding(|message| message.from() == 2);
    }
    group.held.clear();
    for _ in 0..5 {
        voters.iter().for_each(|id| group.tick(*id));
        group.run();
    }
    assert_eq!(group.at(2).texts().len(), 70);
}

#[test]
fn heartbeat_responses_do_not_open_the_window_of_a_stalled_follower() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.partitioned.insert(3);
    group.at(2).disk_works = false;
    let sent = sent_to_2(&mut group, 100);
    for message in filter_by_type(&sent, MessageType::MsgApp) {
        let _ = group.at(2).node.step(message);
    }
    let _ = group.at(2).drain();
    for _ in 0..20 {
        for id in [1, 2] {
            group.tick(id);
        }
        group.run_holding(|message| message.to() == 2 && !message.entries.is_empty());
        assert_eq!(group.held, []);
    }
    assert!(group.at(1).node.is_leader());
    group.at(2).disk_works = true;
    group.at(2).persist();
    group.run();
    assert_eq!(group.at(2).node.last_index(), 101);
}

#[test]
fn retransmitted_entries_count_once_against_the_window() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    let sent = sent_to_2(&mut group, 40);
    group.at(2).node.step(sent[0].clone()).unwrap();
    let responses = group.at(2).drain();
    // The remaining appends were lost. The response arrives late, so flow control never sees the follower in the probe
    // state.
    group.at(1).node.report_unreachable(member_id(2));
    for response in responses {
        group.at(1).node.step(response).unwrap();
    }
    let mut resent = group.at(1).drain();
    resent.retain(|message| message.to() == 2);
    assert_eq!(bytes(&resent), 39 * LARGE);
    assert_eq!(bytes(&sent_to_2(&mut group, 40)), (64 - 39) * LARGE);
}

#[test]
fn lost_appends_do_not_keep_the_window_closed() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.partitioned.insert(3);
    let sent = sent_to_2(&mut group, 70);
    assert_eq!(bytes(&sent), 64 * LARGE);
    // The response to the first message arrives after the rest is reported lost, but before anything is resent.
    group.at(2).node.step(sent[0].clone()).unwrap();
    let responses = group.at(2).drain();
    group.at(1).node.report_unreachable(member_id(2));
    for response in responses {
        group.at(1).node.step(response).unwrap();
    }
    group.run();
    assert_eq!(group.at(2).node.last_index(), group.at(1).node.last_index());
}

#[test]
fn follower_behind_the_compacted_log_is_offered_a_snapshot() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    group.partitioned.insert(2);
    for round in 0..100 {
        group.propose(1, &format!("{round}"));
        group.run();
    }
    group.partitioned.clear();
    for _ in 0..12 {
        group.tick(1);
        group.run();
    }
    assert_eq!(group.at(1).snapshots_wanted.first(), Some(&2));
}

#[test]
fn follower_catches_up_after_losing_in_flight_appends() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    sent_to_2(&mut group, 80);
    for _ in 0..12 {
        group.tick(1);
        group.run();
    }
    let last = group.at(1).node.last_index();
    assert_eq!((last, group.at(2).node.last_index()), (81, 81));
    assert_eq!(group.at(1).node.commit(), last);
    assert_eq!(
        bytes(&sent_to_2(&mut group, 70)),
        64 * LARGE,
        "all earlier appends were acknowledged"
    );
}

#[test]
fn window_shrinks_after_dropped_appends_and_grows_with_acks() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    let mut sent = sent_to_2(&mut group, 64).split_off(63);
    let rounds = [(); 8].map(|()| {
        sent.drain(..).for_each(|message| group.at(2).node.step(message).unwrap());
        for response in group.at(2).drain() {
            group.at(1).node.step(response).unwrap();
        }
        sent.extend(group.at(1).drain().into_iter().filter(|message| message.to() == 2));
        bytes(&sent) / LARGE
    });
    assert!(rounds.is_sorted() && rounds[1] <= 3 && (5..16).contains(&rounds[7]), "{rounds:?}");
}

#[test]
fn follower_acks_entries_but_not_commit_only_appends() {
    let mut group = Group::led_by(1, &[1, 2]);
    let is_response = |message: &Message| message.r#type() == MessageType::MsgAppResp;
    group.propose(1, "a");
    group.run_holding(is_response);
    let response = group.held.pop().unwrap();
    group.at(1).node.step(response).unwrap();
    let [commit_notice] = &group.at(1).drain()[..] else { panic!("expected one message") };
    // The response to a heartbeat acknowledges nothing.
    let heartbeat = Some(MessageType::MsgHeartbeat.into());
    group
        .at(2)
        .node
        .step(Message { r#type: heartbeat, commit: None, ..commit_notice.clone() })
        .unwrap();
    group.at(2).drain();
    let mut responses = |message: Message| {
        group.at(2).node.step(message).unwrap();
        group.at(2).drain().iter().filter(|message| is_response(message)).count()
    };
    assert_eq!(responses(commit_notice.clone()), 0);
    assert_eq!(
        responses(commit_notice.clone()),
        1,
        "a repeated append is acknowledged, in case the first response was lost"
    );
    assert_eq!(responses(commit_notice.clone()), 1);
    assert_eq!(responses(Message { commit: Some(1), ..commit_notice.clone() }), 1);
}

#[test]
fn commit_only_append_is_answered_if_the_leader_needs_the_response() {
    for (index, log_term) in [(1, 1), (7, 1)] {
        let mut group = Group::led_by(1, &[1, 2]);
        group.propose(1, "a");
        group.run_holding(|message| message.from() == 2);
        let commit_notice = Message {
            r#type: Some(MessageType::MsgApp.into()),
            index: Some(index),
            log_term: Some(log_term),
            commit: Some(2),
            ..Message { from: Some(1), to: Some(2), term: Some(1), ..Message::default() }
        };
        group.at(2).node.step(commit_notice).unwrap();
        assert_eq!(
            filter_by_type(&group.at(2).drain(), MessageType::MsgAppResp).len(),
            1,
            "{index}"
        );
    }
}

#[test]
fn probe_uses_the_last_sent_index_of_a_full_window() {
    for (entries, probe_index) in [(3, None), (520, Some(513))] {
        let mut group = Group::led_by(1, &[1, 2, 3]);
        sent_of_size(&mut group, entries, 1);
        group.tick(1);
        group.run_holding(|message| message.r#type() == MessageType::MsgApp);
        let probe = group.held.iter().find(|held| held.to() == 2 && held.entries.is_empty());
        // raft-rs itself sends one probe to a follower whose window is open.
        let probes = group.held.iter().filter(|held| held.to() == 2).count();
        assert_eq!(probes, 1, "{:?}", group.held);
        assert_eq!(probe.map(Message::index), probe_index.or(Some(1 + entries as u64)));
    }
}

#[test]
fn leader_lists_its_unapplied_requests() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    assert!(group.propose(1, "applied"));
    group.run();
    group.partitioned.insert(1);
    assert!(group.propose(1, "in the log"));
    group.run();
    assert!(group.at(1).node.propose(["new".into()]).unwrap());
    assert_eq!(group.at(1).node.unapplied().collect::<Vec<_>>(), ["in the log", "new"]);
}

#[test]
fn reads_cause_no_extra_probes_to_a_follower_that_drops_entries() {
    let mut group = Group::led_by(1, &[1, 2, 3]);
    let is_dropped = |message: &Message| message.to() == 2 && !message.entries.is_empty();
    group.at(1).node.report_unreachable(member_id(2));
    assert!(group.propose(1, "dropped"));
    group.run_holding(is_dropped);
    for _ in 0..3 {
        group.held.clear();
        group.tick(1);
        for _ in 0..10 {
            group.at(1).node.read_index().unwrap();
            group.run_holding(is_dropped);
        }
        assert_eq!(group.held.len(), 1);
    }
    group.tick(1);
    group.run();
    assert_eq!(group.at(2).node.last_index(), group.at(1).node.last_index());
}

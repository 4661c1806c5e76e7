//! Tests that a leader that is down is replaced without waiting for a tick, and that a proposal bound to a term is
//! appended at most once.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use bytes::Bytes;
use etched_consensus::{Binding, Config, Proposed};
use etched_proto::raftpb::{Message, MessageType};
use etched_sim::Rng;

use crate::support::{ELECTION_TICKS, Group, Member, config, member_id};

/// Returns a group led by member 1, with `change` applied to each configuration.
fn group(voters: &[u64], change: impl Fn(Config) -> Config) -> Group {
    let member = |id: &u64| (*id, Member::from_config(&change(config(*id)), voters, &[]));
    let mut group = Group { members: voters.iter().map(member).collect(), ..Group::default() };
    group.at(1).node.campaign().unwrap();
    group.run();
    group.tick(1);
    group.run();
    group
}

fn avoiding(ids: &'static [u64]) -> impl Fn(Config) -> Config {
    |config| Config { avoids_leadership: ids.contains(&config.id.get()), ..config }
}

fn leaders(group: &Group) -> Vec<(u64, u64)> {
    let running = group.members.iter().filter(|(id, _)| !group.partitioned.contains(id));
    let leaders = running.filter(|(_, member)| member.node.is_leader());
    leaders.map(|(id, member)| (*id, member.node.term())).collect()
}

/// Reports `dead` as down to the members `ids`, simultaneously or one after another.
fn report_down(group: &mut Group, dead: u64, ids: &[u64], simultaneously: bool) {
    group.partitioned.insert(dead);
    for id in ids {
        group.at(*id).node.report_down(member_id(dead));
        if !simultaneously {
            group.run();
        }
    }
    group.run();
}

fn tick_all(group: &mut Group, ticks: usize) {
    for _ in 0..ticks {
        let ids: Vec<u64> = group.members.keys().copied().collect();
        ids.into_iter().for_each(|id| group.tick(id));
        group.run();
    }
}

/// Proposes at member 2, and returns the message instead of sending it.
fn forwarded(group: &mut Group) -> (Binding, Message) {
    let proposed = group.at(2).node.propose_bound([Bytes::from("once")]).unwrap();
    let Proposed::Bound(binding) = proposed else { panic!("{proposed:?}") };
    group.run_holding(|message| message.r#type() == MessageType::MsgProp);
    (binding, group.held.pop().unwrap())
}

#[test]
fn dead_leader_is_replaced_in_one_election_in_any_detection_order() {
    for order in [&[2, 3][..], &[3, 2], &[2, 3, 4, 5], &[5, 4, 3, 2], &[4, 2, 5, 3]] {
        for (simultaneously, pre_vote) in [(true, true), (false, true), (true, false)] {
            let voters: Vec<u64> = (1..=order.len() as u64 + 1).collect();
            let mut group = group(&voters, |config| Config { pre_vote, ..config });
            report_down(&mut group, 1, order, simultaneously);
            assert!(matches!(leaders(&group)[..], [(_, 2)]), "{order:?}: {:?}", leaders(&group));
        }
    }
}

#[test]
fn five_members_fail_over_before_the_election_timeout_in_any_message_order() {
    for seed in 0..1000 {
        let mut group = group(&[1, 2, 3, 4, 5], |config| config);
        let mut rng = Rng::new(seed);
        let mut unaware = vec![2, 3, 4, 5];
        group.partitioned.insert(1);
        while !unaware.is_empty() || !group.held.is_empty() {
            let next = rng.below_u64((unaware.len() + group.held.len()) as u64) as usize;
            if let Some(chosen) = group.held.get(next) {
                // Messages between the same two members are delivered in order.
                let link = |message: &Message| (message.from(), message.to());
                let first =
                    group.held.iter().position(|message| link(message) == link(chosen)).unwrap();
                let message = group.held.remove(first);
                let _ = group.at(message.to()).node.step(message);
            } else {
                let id = unaware.remove(next - group.held.len());
                group.at(id).node.report_down(member_id(1));
            }
            group.run_holding(|_| true);
        }
        for _ in 0..3 {
            tick_all(&mut group, 1);
            report_down(&mut group, 1, &[2, 3, 4, 5], true);
        }
        assert_eq!(leaders(&group).len(), 1, "seed {seed}");
    }
}

#[test]
fn member_with_the_longest_log_wins_even_if_it_avoids_leadership() {
    for avoiding_ids in [&[][..], &[3]] {
        let mut group = group(&[1, 2, 3], avoiding(avoiding_ids));
        group.propose(1, "acknowledged");
        group.run_holding(|message| message.to() == 2);
        report_down(&mut group, 1, &[3, 2], false);
        assert_eq!(leaders(&group), [(3, 2)]);
        assert_eq!(group.at(2).texts(), ["acknowledged"]);
    }
}

#[test]
fn false_leader_down_report_by_a_minority_does_not_change_the_term() {
    for (voters, mistaken) in [(&[1, 2, 3][..], &[2][..]), (&[1, 2, 3, 4, 5], &[2, 3])] {
        let mut group = group(voters, |config| Config { pre_vote: false, ..config });
        for _ in 0..3 * ELECTION_TICKS {
            mistaken.iter().for_each(|id| group.at(*id).node.report_down(member_id(1)));
            group.run();
            tick_all(&mut group, 1);
        }
        assert!(group.members.values().all(|member| member.node.term() == 1));
        assert_eq!(leaders(&group), [(1, 1)]);
    }
}

#[test]
fn member_that_sees_all_peers_down_keeps_its_leader() {
    let mut group = group(&[1, 2, 3], |config| config);
    group.at(2).node.report_down(member_id(3));
    group.at(2).node.report_down(member_id(1));
    assert_eq!(group.at(2).node.leader(), Some(member_id(1)));
}

#[test]
fn leader_down_reports_are_ignored_if_fast_failover_is_disabled() {
    let mut group =
        group(&[1, 2, 3], |config| Config { fast_failover: config.id.get() != 1, ..config });
    assert_eq!(group.at(2).node.propose_bound([Bytes::new()]).unwrap(), Proposed::Unbound);
    let mut group = self::group(&[1, 2, 3], |config| Config { fast_failover: false, ..config });
    report_down(&mut group, 1, &[2, 3], true);
    assert_eq!(group.at(2).node.leader(), Some(member_id(1)));
}

#[test]
fn proposal_forwarded_twice_is_appended_once() {
    let mut group = group(&[1, 2, 3], |config| config);
    let (binding, message) = forwarded(&mut group);
    group.wire.extend([message.clone(), message]);
    group.at(2).node.forward(binding, [Bytes::from("once")]);
    group.run();
    assert_eq!(group.at(3).texts(), ["once"]);
}

#[test]
fn forwarded_proposal_is_dropped_after_a_term_change() {
    let mut group = group(&[1, 2, 3], |config| config);
    let (_, message) = forwarded(&mut group);
    for (from, to) in [(1, 3), (3, 1)] {
        group.at(from).node.transfer_leader(member_id(to));
        group.run();
        assert!(group.at(to).node.is_leader());
        group.wire.push_back(message.clone());
        group.run();
    }
    assert!(group.at(1).texts().is_empty());
}

#[test]
fn member_that_avoids_leadership_loses_the_election_to_a_willing_one() {
    for is_reported in [true, false] {
        let mut group = group(&[1, 2, 3], avoiding(&[2]));
        report_down(&mut group, 1, if is_reported { &[2, 3] } else { &[] }, false);
        assert_eq!(group.elect(&[2, 3]), 3);
    }
}

#[test]
fn leader_that_avoids_leadership_transfers_only_to_a_willing_member() {
    let mut group = group(&[1, 2, 3], avoiding(&[1, 3]));
    group.partitioned.insert(2);
    tick_all(&mut group, 4 * ELECTION_TICKS);
    assert_eq!(leaders(&group), [(1, 1)]);
    group.partitioned.clear();
    tick_all(&mut group, 4 * ELECTION_TICKS);
    assert_eq!(leaders(&group), [(2, 2)]);
    assert_eq!(
        group.at(2).node.successor(member_id(1), |_| true),
        member_id(1),
        "no other member is willing"
    );
}

#[test]
fn departing_leader_prefers_a_willing_successor() {
    let mut group = group(&[1, 2, 3], avoiding(&[2]));
    assert_eq!(group.at(1).node.successor(member_id(2), |_| true), member_id(3));
    assert_eq!(group.at(1).node.successor(member_id(2), |id| id != member_id(3)), member_id(2));
}

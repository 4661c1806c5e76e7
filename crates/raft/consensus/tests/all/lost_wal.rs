//! Tests that a member without its WAL promises nothing, but keeps up and serves reads.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use crate::support::{ELECTION_TICKS, Group};

const VOTERS: [u64; 3] = [1, 2, 3];

fn set_lacks_wal(group: &mut Group, id: u64, lacks_wal: bool) {
    group.at(id).node.set_lacks_wal(lacks_wal, |data| data == b"login");
}

/// Returns the reachable leaders after `ticks` ticks of each member.
fn leaders_after(group: &mut Group, ticks: usize) -> Vec<u64> {
    for _ in 0..ticks {
        VOTERS.into_iter().for_each(|id| group.tick(id));
        group.run();
    }
    let is_leader =
        |id: &u64| group.members[id].node.is_leader() && !group.partitioned.contains(id);
    VOTERS.into_iter().filter(is_leader).collect()
}

#[test]
fn follower_without_wal_keeps_up_but_helps_to_commit_only_logins() {
    let mut group = Group::led_by(1, &VOTERS);
    set_lacks_wal(&mut group, 2, true);
    assert!(group.propose(1, "first"));
    leaders_after(&mut group, 2);
    group.partitioned.insert(3);
    for text in ["login", "second", "login"] {
        assert!(group.propose(1, text));
    }
    assert_eq!(leaders_after(&mut group, 3 * ELECTION_TICKS), [1]);
    for id in [1, 2] {
        assert_eq!(group.at(id).texts(), ["first", "login"]);
    }
    set_lacks_wal(&mut group, 2, false);
    leaders_after(&mut group, 3);
    assert_eq!(group.at(2).texts(), ["first", "login", "second", "login"]);
}

#[test]
fn member_without_wal_neither_votes_nor_campaigns() {
    let mut group = Group::led_by(1, &VOTERS);
    set_lacks_wal(&mut group, 2, true);
    group.partitioned.insert(1);
    assert_eq!(leaders_after(&mut group, 10 * ELECTION_TICKS), [0; 0]);
    set_lacks_wal(&mut group, 2, false);
    assert_ne!(group.elect(&[2, 3]), 1);
}

#[test]
fn leader_without_wal_hands_over_only_if_the_others_can_elect_a_successor() {
    let mut group = Group::led_by(1, &VOTERS);
    set_lacks_wal(&mut group, 1, true);
    set_lacks_wal(&mut group, 2, true);
    assert_eq!(leaders_after(&mut group, 3 * ELECTION_TICKS), [1]);
    set_lacks_wal(&mut group, 2, false);
    group.partitioned.insert(3);
    group.at(1).node.report_down(crate::support::member_id(3));
    assert_eq!(leaders_after(&mut group, 3 * ELECTION_TICKS), [1]);
    group.partitioned.clear();
    assert!(matches!(leaders_after(&mut group, 3 * ELECTION_TICKS)[..], [2 | 3]));
}

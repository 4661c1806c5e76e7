//! Tests of which applied entries are retained in memory.

use etched_consensus::{Config, Node};

use crate::support::{Group, Member, config, member_id};

const ALL: [u64; 3] = [1, 2, 3];
const MIB: usize = 1 << 20;

/// Returns a group of voters 1 and 2 and learner 3, each retaining many entries for slow followers.
fn group() -> Group {
    let mut group = Group::default();
    for id in ALL {
        let config = Config { catch_up_entries: 5000, ..config(id) };
        group.members.insert(id, Member::from_config(&config, &[1, 2], &[3]));
    }
    group.elect(&[1]);
    group
}

/// Writes `count` MiB, and returns whether each member still has the start of the log.
fn write_mebibytes(group: &mut Group, count: usize) -> [bool; 3] {
    for _ in 0..count {
        assert!(group.propose(1, &"x".repeat(1 << 20)));
        group.run();
        group.tick(1);
        group.run();
    }
    ALL.map(|id| group.at(id).node.term_of(1).is_some())
}

#[test]
fn fully_replicated_entries_are_freed_once_enough_are_stored() {
    let mut group = group();
    group.at(2).node.set_stored(0);
    assert_eq!(write_mebibytes(&mut group, 3), [true; 3]);
    assert_eq!(write_mebibytes(&mut group, 5), [false, true, false]);
}

#[test]
fn entries_that_a_learner_lacks_are_kept_for_the_next_leader() {
    let mut group = group();
    group.partitioned.insert(3);
    assert_eq!(write_mebibytes(&mut group, 8), [true; 3]);
    group.at(1).node.transfer_leader(member_id(2));
    group.run();
    group.partitioned.clear();
    group.tick(2);
    group.run();
    assert_eq!(group.at(3).texts().len(), 8);
}

#[test]
fn leader_retains_entries_for_an_absent_member_within_count_and_size_limits() {
    let keeps = |catch_up_entries, catch_up_bytes, memory_bytes| {
        let mut group = Group::default();
        for id in ALL {
            let config = Config { catch_up_entries, ..config(id) };
            group.members.insert(id, Member::from_config(&config, &[1, 2], &[3]));
        }
        group.elect(&[1]);
        group.partitioned.insert(3);
        let leader = &mut group.at(1).node;
        leader.limit_memory(2 * MIB, memory_bytes);
        leader.set_catch_up_bytes_max(catch_up_bytes);
        write_mebibytes(&mut group, 8);
        group.at(1).node.term_of(2).is_some()
    };
    assert!(keeps(10, 9 * MIB, 9 * MIB));
    assert!(!keeps(5, 9 * MIB, 9 * MIB), "too many entries");
    assert!(!keeps(10, 5 * MIB, 9 * MIB), "too many bytes");
    assert!(!keeps(10, 9 * MIB, 5 * MIB), "too little memory");
}

/// Cuts the learner off once the log has lost its start. Then writes `before` MiB under one leader, and `after` MiB
/// under the next. Returns whether the new leader still has all that the learner lacks.
fn new_leader_keeps(
    catch_up_entries: usize,
    limit: fn(&mut Node),
    before: usize,
    after: usize,
) -> bool {
    let mut group = Group::default();
    for id in ALL {
        let config = Config { catch_up_entries, ..config(id) };
        group.members.insert(id, Member::from_config(&config, &[1, 2], &[3]));
        group.at(id).node.limit_memory(2 * MIB, usize::MAX);
        limit(&mut group.at(id).node);
    }
    group.elect(&[1]);
    assert_eq!(write_mebibytes(&mut group, 8), [false; 3]);
    group.partitioned.insert(3);
    let matched = group.at(3).node.last_index();
    write_mebibytes(&mut group, before);
    group.at(1).node.transfer_leader(member_id(2));
    group.run();
    for _ in 0..after {
        assert!(group.propose(2, &"x".repeat(MIB)));
        group.run();
        group.tick(1);
        group.run();
    }
    assert!(group.at(2).node.is_leader());
    group.at(2).node.term_of(matched).is_some()
}

#[test]
fn new_leader_retains_entries_for_a_silent_member_within_count_and_size_limits() {
    let limit = |node: &mut Node| node.set_catch_up_bytes_max(12 * MIB);
    assert!(new_leader_keeps(20, limit, 0, 6), "written after the election");
    assert!(new_leader_keeps(20, limit, 6, 1), "written before the election");
    assert!(!new_leader_keeps(5, limit, 3, 3), "too many entries");
    assert!(!new_leader_keeps(20, limit, 7, 7), "too many bytes");
}

#[test]
fn new_leader_retains_the_backlog_of_a_silent_member_within_the_size_limit() {
    let limit = |node: &mut Node| node.set_backlog_bytes_max(12 * MIB);
    assert!(new_leader_keeps(3, limit, 0, 8));
    assert!(!new_leader_keeps(3, limit, 0, 14));
}

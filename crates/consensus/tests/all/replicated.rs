//! Which applied entries stay in memory.

use etched_consensus::Config;

use crate::support::{Group, Member, config};

const ALL: [u64; 3] = [1, 2, 3];

/// Two voters and the learner 3, which keep many entries for slow followers.
fn group() -> Group {
    let mut group = Group::default();
    for id in ALL {
        let config = Config { catch_up_entries: 5000, ..config(id) };
        group.members.insert(id, Member::from_config(&config, &[1, 2], &[3]));
    }
    group.elect(&[1]);
    group
}

/// Returns for each member whether it still has the beginning of the log after that.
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
fn entries_that_all_members_have_are_freed_unless_they_are_few_or_not_stored() {
    let mut group = group();
    group.at(2).node.set_stored(0);
    assert_eq!(write_mebibytes(&mut group, 3), [true; 3]);
    assert_eq!(write_mebibytes(&mut group, 5), [false, true, false]);
}

#[test]
fn entries_that_a_learner_lacks_stay_for_the_next_leader() {
    let mut group = group();
    group.cut.insert(3);
    assert_eq!(write_mebibytes(&mut group, 8), [true; 3]);
    group.at(1).node.transfer_leader(2);
    group.run();
    group.cut.clear();
    group.tick(2);
    group.run();
    assert_eq!(group.at(3).texts().len(), 8);
}

//! Tests that members with the same raft log reach the same state, whatever happens to each of them on the way.
//!
//! ```text
//! Entries ──> Leader ── appends, snapshots ──> Followers with random faults ──> Facts, equal at the same index
//! ```
//! A seed determines the whole run, because the test schedules the followers' threads itself (see
//! [`stepped`](etched_member::raft::stepped)). This test does not check that the entries have the right effects.
//! `compat-tests/peer` checks that against etcd.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use etched_fuzz::Rng;
use etched_member::raft::stepped;
use etched_sim::SimDisk;

mod each_step;
mod entries;
mod facts;
mod follower;
mod leader;

use entries::Entries;
use facts::Facts;
use follower::{Fate, Follower};
use leader::Leader;

type SteppedMember = stepped::SteppedMember<SimDisk>;

/// The number of seeds in every test run.
const SEEDS: u64 = 24;
/// How many times all members are brought to the same index.
const STAGES: usize = 3;
/// Maximum number of entries in one stage.
const ENTRIES_MAX: u64 = 90;

/// Counts of the events that the members went through.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Happened {
    crashes: u64,
    /// Crashes during startup.
    at_start: u64,
    snapshots: u64,
    copies: u64,
    /// The number of starts from a database file with a saved key index.
    from_saved_index: u64,
    /// Stops and crashes during a compaction.
    half_swept: u64,
    /// Mutating operations on all disks.
    operations: u64,
    entries: u64,
}

impl Happened {
    fn add(&mut self, other: Self) {
        self.crashes += other.crashes;
        self.at_start += other.at_start;
        self.snapshots += other.snapshots;
        self.copies += other.copies;
        self.from_saved_index += other.from_saved_index;
        self.half_swept += other.half_swept;
        self.operations += other.operations;
        self.entries += other.entries;
    }
}

fn run(seed: u64) -> Happened {
    let mut rng = Rng::new(seed);
    let mut leader = Leader::new();
    let mut entries = Entries::new(rng.next_u64(), leader.last());
    let mut followers: Vec<Follower> = (0..leader::FOLLOWERS)
        .map(|place| {
            let fate = if place == 0 { Fate::PLAIN } else { Fate::draw(&mut rng) };
            Follower::new(place, fate, rng.next_u64())
        })
        .collect();
    for stage in 0..STAGES {
        let before = leader.last();
        let count = 10 + rng.below_u64(ENTRIES_MAX);
        leader.extend(entries.batch(count as usize, followers[0].floor_and_revision()));
        let middle = before + 1 + rng.below_u64(leader.last() - before);
        // All followers except the first take turns at receiving a snapshot.
        let lags = 1 + stage % (leader::FOLLOWERS - 1);
        let ahead =
            (lags + 1 + rng.below_u64(leader::FOLLOWERS as u64 - 1) as usize) % leader::FOLLOWERS;
        followers[ahead].follow(&leader, middle);
        let snapshot = followers[ahead].snapshot(&leader, middle);
        followers[lags].follow(&leader, before + rng.below_u64(middle - before));
        followers[lags].install(&leader, &snapshot);
        compare(&mut followers, &leader, Follower::facts);
    }
    compare(&mut followers, &leader, Follower::last_facts);
    let mut happened = Happened { entries: leader.last(), ..Happened::default() };
    followers.iter().for_each(|follower| happened.add(follower.happened()));
    happened
}

fn compare(
    followers: &mut [Follower],
    leader: &Leader,
    look: impl Fn(&mut Follower, &Leader) -> Facts,
) {
    let mut all = followers.iter_mut().map(|follower| look(follower, leader));
    let first = all.next().expect("there are several");
    for (place, facts) in (1..).zip(all) {
        if let Some(difference) = facts::difference(&first, &facts) {
            let at = leader.last();
            panic!("member {place} differs from member 0 at index {at}: {difference}");
        }
    }
}

/// Calls [`run`], and prints the seed if it fails.
fn run_named(seed: u64) -> Happened {
    catch_unwind(AssertUnwindSafe(|| run(seed))).unwrap_or_else(|panic| {
        eprintln!("ETCHED_SEED={seed} failed; that seed alone replays it");
        resume_unwind(panic)
    })
}

#[test]
fn members_with_the_same_log_reach_the_same_state_despite_faults() {
    if let Ok(seed) = std::env::var("ETCHED_SEED") {
        println!("{:?}", run_named(seed.parse().expect("a number")));
        return;
    }
    let mut all = Happened::default();
    (1..=SEEDS).for_each(|seed| all.add(run_named(seed)));
    println!("{SEEDS} seeds: {all:?}");
    let Happened { crashes, at_start, snapshots, copies, from_saved_index, half_swept, .. } = all;
    for (count, least) in [
        (crashes, 100),
        (at_start, 30),
        (snapshots, 72),
        (copies, 30),
        (from_saved_index, 100),
        (half_swept, 50),
    ] {
        assert!(count >= least, "too little happens: {all:?}");
    }
}

#[test]
fn same_seed_gives_the_same_run() {
    assert_eq!(run(3), run(3));
}

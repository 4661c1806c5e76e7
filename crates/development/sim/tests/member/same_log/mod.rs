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
use follower::{Follower, Schedule};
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
struct Stats {
    crashes: u64,
    /// Crashes during startup.
    startup_crashes: u64,
    snapshots: u64,
    defragmentations: u64,
    /// The number of starts from a database file with a saved key index.
    from_saved_index: u64,
    /// Stops and crashes during a compaction.
    interrupted_compactions: u64,
    /// Mutating operations on all disks.
    operations: u64,
    entries: u64,
}

impl Stats {
    fn add(&mut self, other: Self) {
        self.crashes += other.crashes;
        self.startup_crashes += other.startup_crashes;
        self.snapshots += other.snapshots;
        self.defragmentations += other.defragmentations;
        self.from_saved_index += other.from_saved_index;
        self.interrupted_compactions += other.interrupted_compactions;
        self.operations += other.operations;
        self.entries += other.entries;
    }
}

fn run(seed: u64) -> Stats {
    let mut rng = Rng::new(seed);
    let mut leader = Leader::new();
    let mut entries = Entries::new(rng.next_u64(), leader.last());
    let mut followers: Vec<Follower> = (0..leader::FOLLOWERS)
        .map(|position| {
            let schedule = if position == 0 { Schedule::PLAIN } else { Schedule::draw(&mut rng) };
            Follower::new(position, schedule, rng.next_u64())
        })
        .collect();
    for stage in 0..STAGES {
        let before = leader.last();
        let count = 10 + rng.below_u64(ENTRIES_MAX);
        leader.extend(entries.batch(count as usize, followers[0].floor_and_revision()));
        let middle = before + 1 + rng.below_u64(leader.last() - before);
        // All followers except the first take turns at receiving a snapshot.
        let lagging = 1 + stage % (leader::FOLLOWERS - 1);
        let ahead = (lagging + 1 + rng.below_u64(leader::FOLLOWERS as u64 - 1) as usize)
            % leader::FOLLOWERS;
        followers[ahead].follow(&leader, middle);
        let snapshot = followers[ahead].snapshot(&leader, middle);
        followers[lagging].follow(&leader, before + rng.below_u64(middle - before));
        followers[lagging].install(&leader, &snapshot);
        compare(&mut followers, &leader, Follower::facts);
    }
    compare(&mut followers, &leader, Follower::last_facts);
    let mut stats = Stats { entries: leader.last(), ..Stats::default() };
    followers.iter().for_each(|follower| stats.add(follower.stats()));
    stats
}

fn compare(
    followers: &mut [Follower],
    leader: &Leader,
    collect_facts: impl Fn(&mut Follower, &Leader) -> Facts,
) {
    let mut all = followers.iter_mut().map(|follower| collect_facts(follower, leader));
    let first = all.next().expect("there is at least one follower");
    for (position, facts) in (1..).zip(all) {
        if let Some(difference) = facts::difference(&first, &facts) {
            let index = leader.last();
            panic!("member {position} differs from member 0 at index {index}: {difference}");
        }
    }
}

/// Calls [`run`], and prints the seed if it fails.
fn run_reporting_seed(seed: u64) -> Stats {
    catch_unwind(AssertUnwindSafe(|| run(seed))).unwrap_or_else(|panic| {
        eprintln!("ETCHED_SEED={seed} failed; that seed alone replays it");
        resume_unwind(panic)
    })
}

#[test]
fn members_with_the_same_log_reach_the_same_state_despite_faults() {
    if let Ok(seed) = std::env::var("ETCHED_SEED") {
        println!("{:?}", run_reporting_seed(seed.parse().expect("ETCHED_SEED is a number")));
        return;
    }
    let mut total = Stats::default();
    (1..=SEEDS).for_each(|seed| total.add(run_reporting_seed(seed)));
    println!("{SEEDS} seeds: {total:?}");
    let Stats {
        crashes,
        startup_crashes,
        snapshots,
        defragmentations,
        from_saved_index,
        interrupted_compactions,
        ..
    } = total;
    for (count, min) in [
        (crashes, 100),
        (startup_crashes, 30),
        (snapshots, 72),
        (defragmentations, 30),
        (from_saved_index, 100),
        (interrupted_compactions, 50),
    ] {
        assert!(count >= min, "a counter is below its minimum: {total:?}");
    }
}

#[test]
fn same_seed_gives_the_same_run() {
    assert_eq!(run(3), run(3));
}

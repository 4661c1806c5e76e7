//! A seeded simulation of whole members on one thread. The members run the server's real code for raft, the WAL, apply,
//! the flusher, leases, users, membership, snapshots, compaction, defragmentation and watches. The clock, the disks and
//! the network are simulated.
//!
//! ```text
//! seed ──> actions ──> Cluster: Host (SteppedMember) ──messages──> Network ──> Host
//!             ^                    └──> Checks: member states, watches, leases, reads; then progress
//!             └── shrink: removes actions for as long as the same check fails
//! ```
//! Each entry must have the same effects on all members. At every eighth index, and at the end, the members' whole
//! states must be equal. `cargo xtask bugs` shows which bugs this simulation finds.

mod api;
mod checks;
mod clients;
mod cluster;
mod exemptions;
mod failover;
mod faults;
mod full_volume;
mod host;
mod http1;
mod links;
mod membership;
mod operator;
mod pipe;
mod plan;
mod progress;
mod repair;
mod requests;
mod seeds;
mod shrink;
mod snapshots;
mod state;
mod sum;
mod watches;
mod world;

use std::time::Instant;

use checks::Outcome;

/// The number of seeds in every test run.
const FIXED_SEEDS: u64 = 25;
/// Additional seeds for cases that are too rare for the first seeds to reach.
const REGRESSION_SEEDS: &[u64] = &[
    // A sole voter with a learner crashes before its vote is on disk, and wins the same term again.
    1_798_889_603_332_853_969,
    // A removed leader crashes before the only other voter learns of the removal.
    1_798_889_603_332_854_561,
    // Enabling authentication closes a stream with queued events, which its client notices only at the end.
    1_798_892_262_785_020_566,
    // A member is elected while it waits for a renewal from a leader that does not support batches.
    1_798_895_947_493_740_129,
    // A hundred leases with checkpoints are renewed through a distant leader whose store is slow.
    1_798_896_649_265_580_623,
];

/// Runs a seed. If it fails, prints the fewest actions that lead to the same failure, unless `ETCHED_SHRINK` is 0.
fn run(seed: u64) -> Outcome {
    let actions = plan::actions(seed);
    shrink::attempt(seed, &actions).unwrap_or_else(|failure| {
        println!("ETCHED_SEED={seed} fails, and that seed alone repeats it: {failure}");
        assert_ne!(number("ETCHED_SHRINK"), Some(0), "ETCHED_SEED={seed}: {failure}");
        let (fewer, failure) = shrink::shrink(seed, actions, &failure);
        panic!("ETCHED_SEED={seed}: {failure}\nafter these actions:\n{fewer:#?}");
    })
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Runs the fixed seeds by default. [`seeds`] lists the variables that select others.
#[test]
fn simulated_members_stay_equal_whatever_breaks() {
    let began = Instant::now();
    let mut count = 0;
    let mut all = Outcome::default();
    let mut usage = exemptions::Usage::default();
    let seeds = seeds::selected(FIXED_SEEDS, REGRESSION_SEEDS);
    seeds::run_in_parallel(
        seeds,
        |seed| (run(seed), exemptions::take()),
        |(outcome, counts)| {
            count += 1;
            all.add(&outcome);
            usage.add(&counts);
        },
    );
    print!("{count} seeds in {:?}: {all:?}\n{}", began.elapsed(), usage.summary());
    usage.check();
    if count >= FIXED_SEEDS {
        check_enough_happens(&all);
    }
}

fn check_enough_happens(all: &Outcome) {
    for (count, least) in [
        (all.entries, 500),
        (all.revisions, 100),
        (all.responses, 500),
        (all.reads, 100),
        (all.renewals, 20),
        (all.expired, 5),
        (all.events, 50),
        (all.progress, 10),
        (all.canceled, 10),
        (all.compactions, 10),
        (all.crashes, 20),
        (all.interrupted, 5),
        (all.torn, 5),
        (all.lost_messages, 100),
        (all.snapshots, 5),
        (all.snapshots_ahead, 1),
        (all.defragmentations, 5),
        (all.repairs, 5),
        (all.changes, 10),
        (all.disk_faults, 10),
        (all.timed, 500),
    ] {
        assert!(count >= least, "too little happens: {all:?}");
    }
}

#[test]
fn one_seed_gives_one_run_of_whole_members() {
    for seed in [3, 4, 5] {
        assert_eq!(run(seed), run(seed));
    }
}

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
mod shrink;
mod snapshots;
mod state;
mod sum;
mod watches;
mod world;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use checks::Outcome;

/// The number of seeds in every test run.
const FIXED_SEEDS: u64 = 25;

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

/// Returns the seeds from 1 to `fixed`, unless `ETCHED_SEED`, `ETCHED_SIM_SECONDS` or `ETCHED_SIM_SEEDS` selects
/// different seeds. The test below documents these variables.
fn seeds(fixed: u64) -> impl Iterator<Item = u64> {
    let began = Instant::now();
    let seconds = number("ETCHED_SIM_SECONDS");
    let now = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let seeds = match (number("ETCHED_SEED"), seconds) {
        (Some(seed), _) => seed..=seed,
        (None, Some(_)) => now.as_nanos() as u64..=u64::MAX,
        (None, None) => 1..=number("ETCHED_SIM_SEEDS").unwrap_or(fixed),
    };
    seeds.take_while(move |_| seconds.is_none_or(|most| began.elapsed().as_secs() < most))
}

/// Runs the fixed seeds by default. `ETCHED_SIM_SECONDS` runs new seeds for that long, `ETCHED_SIM_SEEDS` runs the
/// seeds from 1 to its value, and `ETCHED_SEED` runs a single seed.
#[test]
fn simulated_members_stay_equal_whatever_breaks() {
    if let Some(seed) = number("ETCHED_SEED") {
        println!("{:?}", run(seed));
        return;
    }
    let now = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let seconds = number("ETCHED_SIM_SECONDS");
    let seeds = number("ETCHED_SIM_SEEDS");
    let (first, most) = match seconds {
        Some(_) => (now.as_nanos() as u64, u64::MAX),
        None => (1, seeds.unwrap_or(FIXED_SEEDS)),
    };
    let time = Duration::from_secs(seconds.unwrap_or_default());
    let began = Instant::now();
    let next = AtomicU64::new(0);
    let work = || {
        let mut all = Outcome::default();
        while most < u64::MAX || began.elapsed() < time {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= most {
                break;
            }
            all.add(&run(first + seed));
        }
        all
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let mut all = Outcome::default();
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        for worker in workers {
            all.add(&worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
    });
    let seeds = next.into_inner().min(most);
    println!(
        "{seeds} seeds from {first} on, in {:?} on {threads} threads: {all:?}",
        began.elapsed()
    );
    if seeds >= FIXED_SEEDS {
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

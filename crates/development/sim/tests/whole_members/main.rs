//! A seeded simulation of whole members on one thread. The members run the server's real code for raft, the WAL, apply,
//! the flusher, leases, users, membership, snapshots, compaction, defragmentation and watches. The clock, the disks and
//! the network are simulated.
//!
//! ```text
//! seed ──profile──> actions ──> Cluster: Host (SteppedMember) ──messages──> Network ──> Host
//!                     └── shrink: removes actions for as long as the same check fails
//! ```
//! | module | kind of check | when it applies |
//! | --- | --- | --- |
//! | [`checks`] | safety | at every step, whatever the faults |
//! | [`recovery`] | the cluster works again, within one generous limit | after all faults are healed |
//! | [`deadlines`] | each request is prompt | with one fault and supported settings |
//!
//! [`exemptions`] lists every weaker outcome that a check accepts. `cargo xtask bugs` shows which bugs this simulation
//! finds.

mod api;
mod branches;
mod checks;
mod clients;
mod cluster;
mod deadlines;
mod exemptions;
mod failover;
mod faults;
mod full_volume;
mod host;
mod http1;
mod links;
mod pipe;
mod plan;
mod profile;
mod recovery;
mod repair;
mod requests;
mod scenarios;
mod seeds;
mod shrink;
mod snapshots;
mod state;
mod sum;
mod summary;
mod watches;
mod world;

use checks::Outcome;
use profile::Profile;

/// The number of seeds of each profile in every test run.
const MIXED_SEEDS: u64 = 25;
const MEMBERSHIP_SEEDS: u64 = 60;

/// Runs a seed. If it fails, prints the fewest actions that lead to the same failure, unless `ETCHED_SHRINK` is 0.
fn run(profile: Profile, seed: u64) -> Outcome {
    let actions = profile.actions(seed);
    shrink::attempt(profile, seed, &actions).unwrap_or_else(|failure| {
        println!("ETCHED_SEED={seed} fails, and that seed alone repeats it: {failure}");
        assert_ne!(number("ETCHED_SHRINK"), Some(0), "ETCHED_SEED={seed}: {failure}");
        let (shrunk_actions, failure) = shrink::shrink(profile, seed, actions, &failure);
        panic!("ETCHED_SEED={seed}: {failure}\nafter these actions:\n{shrunk_actions:#?}");
    })
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Runs the fixed seeds by default. [`seeds`] lists the variables that select others.
#[test]
fn simulated_members_stay_equal_under_faults() {
    let mut totals = Outcome::default();
    let run = |seed| run(Profile::Mixed, seed);
    let seeds = summary::simulate("members", MIXED_SEEDS, branches::MIXED, run, |outcome| {
        totals.add(&outcome)
    });
    if seeds >= MIXED_SEEDS {
        check_min_counts(&totals);
    }
}

#[test]
fn simulated_clusters_survive_member_loss() {
    let run = |seed| run(Profile::Membership, seed);
    summary::simulate("membership", MEMBERSHIP_SEEDS, branches::MEMBERSHIP, run, |outcome| {
        assert_eq!(outcome.forced, 1, "every run ends with a forced cluster");
    });
}

fn check_min_counts(totals: &Outcome) {
    for (count, min) in [
        (totals.entries, 500),
        (totals.revisions, 100),
        (totals.responses, 500),
        (totals.reads, 100),
        (totals.renewals, 20),
        (totals.expired, 5),
        (totals.events, 50),
        (totals.progress, 10),
        (totals.canceled, 10),
        (totals.compactions, 10),
        (totals.crashes, 20),
        (totals.interrupted, 5),
        (totals.torn, 5),
        (totals.lost_messages, 100),
        (totals.snapshots, 5),
        (totals.snapshots_ahead, 1),
        (totals.defragmentations, 5),
        (totals.repairs, 5),
        (totals.changes, 10),
        (totals.disk_faults, 10),
        (totals.timed, 500),
    ] {
        assert!(count >= min, "a counter is below its minimum: {totals:?}");
    }
}

#[test]
fn same_seed_gives_the_same_cluster_run() {
    for seed in [3, 4, 5] {
        assert_eq!(run(Profile::Mixed, seed), run(Profile::Mixed, seed));
    }
}

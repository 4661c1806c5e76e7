//! Runs the seeds of a simulation, prints a short summary, and checks the rates of exemptions and rare branches.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Instant;

use crate::branches::{self, LONG_RUN_SEEDS};
use crate::exemptions::{self, Counts, Usage};
use crate::seeds;

/// The totals of the seeds that have passed.
pub(crate) struct Summary {
    name: &'static str,
    began: Instant,
    seeds: u64,
    usage: Usage,
    /// How many seeds have reached each rare branch.
    branches: BTreeMap<&'static str, u64>,
}

/// Runs the [selected](seeds::selected) seeds, and passes their results to `collect`. Returns the number of seeds.
///
/// # Panics
/// Panics if a seed fails, or as [`Summary::finish`] does.
pub(crate) fn simulate<T: Send>(
    name: &'static str,
    fixed_seeds: u64,
    rare_branches: &[&'static str],
    run: impl Fn(u64) -> T + Sync,
    mut collect: impl FnMut(T),
) -> u64 {
    let mut summary = Summary::new(name, rare_branches);
    let run = |seed| (run(seed), take(rare_branches));
    seeds::run_in_parallel(seeds::selected(fixed_seeds), run, |(result, counts)| {
        summary.add(&counts);
        collect(result);
    });
    summary.finish();
    summary.seeds
}

/// Returns the exemptions that this thread's seed has used, and those of `rare_branches` that it has reached.
pub(crate) fn take(rare_branches: &[&str]) -> Counts {
    let reached = rare_branches.iter().filter(|branch| branches::is_reached(branch));
    reached.map(|branch| (branch.to_string(), 1)).chain(exemptions::take()).collect()
}

impl Summary {
    pub(crate) fn new(name: &'static str, rare_branches: &[&'static str]) -> Self {
        let branches = rare_branches.iter().map(|branch| (*branch, 0)).collect();
        Self { name, began: Instant::now(), seeds: 0, usage: Usage::default(), branches }
    }

    /// Adds the counters of one seed.
    pub(crate) fn add(&mut self, counts: &Counts) {
        self.seeds += 1;
        self.usage.add(counts);
        for (branch, seeds) in &mut self.branches {
            *seeds += u64::from(counts.contains_key(*branch));
        }
    }

    /// Prints the summary.
    ///
    /// # Panics
    /// Panics if an exemption is too common, or if a long run has missed a rare branch.
    pub(crate) fn finish(&self) {
        print!("{}", self.text());
        self.check();
    }

    fn text(&self) -> String {
        let Self { name, seeds, .. } = self;
        let time = self.began.elapsed();
        let mut text = format!("{name}: {seeds} seeds in {time:.1?}\n{}", self.usage.summary());
        if let Some((rarest, seeds)) = self.branches.iter().min_by_key(|(_, seeds)| **seeds) {
            let total = self.branches.len();
            let reached = self.branches.values().filter(|seeds| **seeds > 0).count();
            let _ = writeln!(
                text,
                "  {reached} of {total} rare branches; {seeds} seeds log `{rarest}`"
            );
        }
        text
    }

    fn check(&self) {
        self.usage.check();
        let missed: Vec<_> = self.branches.iter().filter(|(_, seeds)| **seeds == 0).collect();
        assert!(self.seeds < LONG_RUN_SEEDS || missed.is_empty(), "no seed logs {missed:?}");
    }
}

#[test]
fn only_a_long_run_fails_on_an_unreached_branch() {
    let passes = |seeds: u64, reached_by_first: &str| {
        let mut summary = Summary::new("test", &["common", "rare"]);
        summary.add(&Counts::from([(reached_by_first.to_owned(), 1)]));
        (1..seeds).for_each(|_| summary.add(&Counts::from([("common".to_owned(), 1)])));
        std::panic::catch_unwind(|| summary.check()).is_ok()
    };
    assert!(passes(LONG_RUN_SEEDS - 1, "common"));
    assert!(passes(LONG_RUN_SEEDS, "rare"));
    assert!(!passes(LONG_RUN_SEEDS, "common"));
}

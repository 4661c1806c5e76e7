//! Runs the seeds of a simulation, prints a short summary, and checks the rates of exemptions and rare branches.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Instant;

use crate::branches::{self, LONG_RUN_SEEDS};
use crate::exemptions::{self, Usage};
use crate::seeds;

/// The totals of the seeds that have passed.
pub(crate) struct Summary {
    seeds: u64,
    usage: Usage,
    /// How many seeds have reached each rare branch.
    branches: BTreeMap<&'static str, u64>,
}

/// Runs the [selected](seeds::selected) seeds, and passes their results to `collect`. Returns the number of seeds.
///
/// # Panics
/// Panics if a seed fails, an exemption is too common, or a long run misses one of the `rare` branches.
pub(crate) fn simulate<T: Send>(
    name: &str,
    fixed_seeds: u64,
    rare: &[&'static str],
    run: impl Fn(u64) -> T + Sync,
    mut collect: impl FnMut(T),
) -> u64 {
    let began = Instant::now();
    let mut summary = Summary::new(rare);
    let run = |seed| {
        let result = run(seed);
        let reached: Vec<&str> =
            rare.iter().copied().filter(|it| branches::is_reached(it)).collect();
        (result, exemptions::take(), reached)
    };
    seeds::run_in_parallel(seeds::selected(fixed_seeds, &[]), run, |(result, counts, reached)| {
        summary.add(&counts, &reached);
        collect(result);
    });
    print!("{name}: {} seeds in {:.1?}\n{}", summary.seeds, began.elapsed(), summary.text());
    summary.check();
    summary.seeds
}

impl Summary {
    fn new(rare: &[&'static str]) -> Self {
        let branches = rare.iter().map(|branch| (*branch, 0)).collect();
        Self { seeds: 0, usage: Usage::default(), branches }
    }

    fn add(&mut self, exemptions: &exemptions::Counts, reached: &[&'static str]) {
        self.seeds += 1;
        self.usage.add(exemptions);
        for branch in reached {
            *self.branches.entry(branch).or_default() += 1;
        }
    }

    fn text(&self) -> String {
        let mut text = self.usage.summary();
        if let Some((rarest, seeds)) = self.branches.iter().min_by_key(|(_, seeds)| **seeds) {
            let all = self.branches.len();
            let reached = self.branches.values().filter(|seeds| **seeds > 0).count();
            let _ =
                writeln!(text, "  {reached} of {all} rare branches; {seeds} seeds log `{rarest}`");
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
fn only_a_long_run_fails_if_it_misses_a_branch() {
    let passes = |seeds: u64, reached_by_first: &[&'static str]| {
        let mut summary = Summary::new(&["common", "rare"]);
        summary.add(&exemptions::Counts::new(), reached_by_first);
        (1..seeds).for_each(|_| summary.add(&exemptions::Counts::new(), &["common"]));
        std::panic::catch_unwind(|| summary.check()).is_ok()
    };
    assert!(passes(LONG_RUN_SEEDS - 1, &[]));
    assert!(passes(LONG_RUN_SEEDS, &["rare"]));
    assert!(!passes(LONG_RUN_SEEDS, &[]));
}

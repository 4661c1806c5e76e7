//! The final summary of `cargo xtask test`: skipped tests, failures, durations and totals.

use std::collections::BTreeMap;
use std::time::Duration;

use super::runner::Outcome;
use super::skips;
use super::tally::Totals;

/// Prints the summary, and returns the totals.
pub(super) fn print(outcomes: &[Outcome], elapsed: Duration) -> Totals {
    print_untested(outcomes);
    for outcome in outcomes.iter().filter(|outcome| outcome.totals.failed > 0) {
        println!("\n== failures in {}", outcome.name);
        outcome.failures.lines().iter().chain(&outcome.hints).for_each(|line| println!("{line}"));
    }
    println!("\nstage         passed   failed  skipped     time        CPU time");
    for outcome in outcomes {
        print_row(outcome.name, outcome.totals, outcome.elapsed, outcome.cpu_time);
    }
    let sum = outcomes.iter().fold(Totals::default(), |sum, outcome| sum.plus(outcome.totals));
    print_row("total", sum, elapsed, outcomes.iter().map(|outcome| outcome.cpu_time).sum());
    println!("{} passed, {} failed, {} skipped", sum.passed, sum.failed, sum.skipped);
    sum
}

fn print_row(name: &str, totals: Totals, elapsed: Duration, cpu_time: Duration) {
    let Totals { passed, failed, skipped } = totals;
    let elapsed = elapsed.as_secs();
    let cpu_time = cpu_time.as_secs();
    println!("{name:11} {passed:>8} {failed:>8} {skipped:>8} {elapsed:>6} s {cpu_time:>13} s");
}

/// Prints one line for each missing capability. The log file lists the names of the skipped tests.
fn print_untested(outcomes: &[Outcome]) {
    let mut skipped: BTreeMap<&str, usize> = BTreeMap::new();
    let all = outcomes.iter().flat_map(|outcome| &outcome.skips);
    for capability in all.filter_map(|skip| skip.capability.as_deref()) {
        *skipped.entry(capability).or_default() += 1;
    }
    for (capability, count) in skipped {
        println!("== {count} skipped without {capability}: {}", skips::advice(capability));
    }
}

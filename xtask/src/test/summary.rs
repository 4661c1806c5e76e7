//! The final summary of `cargo xtask test`: skipped tests, failures, durations and totals.

use std::collections::BTreeMap;
use std::time::Duration;

use super::runner::Outcome;
use super::skips;
use super::tally::Totals;

/// Prints the summary, and returns the totals.
pub(super) fn print(outcomes: &[Outcome], spent: Duration) -> Totals {
    print_untested(outcomes);
    for outcome in outcomes.iter().filter(|outcome| outcome.totals.failed > 0) {
        println!("\n== failures in {}", outcome.name);
        outcome.failures.lines().iter().chain(&outcome.hints).for_each(|line| println!("{line}"));
    }
    println!("\nstage         passed   failed  skipped     time  processor time");
    for outcome in outcomes {
        print_row(outcome.name, outcome.totals, outcome.spent, outcome.processor);
    }
    let sum = outcomes.iter().fold(Totals::default(), |sum, outcome| sum.plus(outcome.totals));
    print_row("together", sum, spent, outcomes.iter().map(|outcome| outcome.processor).sum());
    println!("{} passed, {} failed, {} skipped", sum.passed, sum.failed, sum.skipped);
    sum
}

fn print_row(name: &str, totals: Totals, spent: Duration, processor: Duration) {
    let Totals { passed, failed, skipped } = totals;
    let spent = spent.as_secs();
    let processor = processor.as_secs();
    println!("{name:11} {passed:>8} {failed:>8} {skipped:>8} {spent:>6} s {processor:>13} s");
}

/// Prints one line for each missing capability. The log file lists the names of the skipped tests.
fn print_untested(outcomes: &[Outcome]) {
    let mut skipped: BTreeMap<&str, usize> = BTreeMap::new();
    let all = outcomes.iter().flat_map(|outcome| &outcome.skips);
    for capability in all.filter_map(|skip| skip.capability.as_deref()) {
        *skipped.entry(capability).or_default() += 1;
    }
    for (capability, count) in skipped {
        println!("== {count} skipped without {capability}: {}", skips::remedy(capability));
    }
}

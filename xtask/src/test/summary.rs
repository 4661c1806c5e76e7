//! The last lines of `cargo xtask test`: what was not tested, the failures again, the times, and the sum.

use std::collections::BTreeMap;
use std::time::Duration;

use super::lanes::Outcome;
use super::skips;
use super::tally::Totals;

/// Prints the summary, and returns the sum. `left` names the stages that did not run.
pub(super) fn print(outcomes: &[Outcome], left: &[&str], spent: Duration) -> Totals {
    print_untested(outcomes);
    if !left.is_empty() {
        println!("\n== stages of `cargo xtask test all` that did not run: {}", left.join(", "));
    }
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
    let (spent, processor) = (spent.as_secs(), processor.as_secs());
    println!("{name:11} {passed:>8} {failed:>8} {skipped:>8} {spent:>6} s {processor:>13} s");
}

fn print_untested(outcomes: &[Outcome]) {
    let mut lacking: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for outcome in outcomes {
        for skip in &outcome.skips {
            if let Some(capability) = &skip.capability {
                lacking
                    .entry(capability)
                    .or_default()
                    .push(format!("{}: {}", outcome.name, skip.test));
            }
        }
    }
    for (capability, tests) in lacking {
        println!("\n== not tested without {capability} ({})", skips::remedy(capability));
        tests.iter().for_each(|test| println!("{test}"));
    }
}

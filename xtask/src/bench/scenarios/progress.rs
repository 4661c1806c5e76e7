//! Measures watch progress requests during writes. The apiserver sends these requests while a read waits for its cache
//! to catch up, so their latency adds to the latency of its reads.

use super::super::target::Bound::RatioAtMost;
use super::{Run, Scenario, target};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "progress",
    description: "streams that request progress every 100 ms, during 1,000 and 10,000 Puts/s",
    rounds: 1,
    targets: &[target("p50", RatioAtMost(1.0)), target("p99", RatioAtMost(1.0))],
    run,
};

/// In this scenario, an operation is one completed progress request.
fn run(run: &mut Run) -> Result<(), String> {
    let seconds = run.scale.seconds;
    let keys = run.scale.small_store_keys;
    for (rate, streams) in [(1000, 1), (1000, 100), (10_000, 1), (10_000, 100)] {
        let args = format!("progress -streams={streams} -rate={rate}");
        let report = run.load(&format!("{args} -seconds={seconds} -keys={keys}"))?;
        for part in report.parts() {
            let label = format!("{streams} {} at {rate}/s", part.name);
            run.add(format!("p50 of {label}"), "ms", part.p50_milliseconds);
            run.add(format!("p99 of {label}"), "ms", part.p99_milliseconds);
        }
    }
    Ok(())
}

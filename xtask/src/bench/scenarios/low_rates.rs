//! Puts at fixed low rates, which most clusters have. Few requests share a sync or a wake-up then.

use super::super::target::Target;
use super::super::target::Want::RatioAtMost;
use super::{Group, Run, scenario, target};

pub(super) const GROUP: Group = Group {
    name: "low-rates",
    many_clients: false,
    prepare: |run| run.store.start(),
    scenarios: &[
        scenario("rates", "Put at 100, 1,000 and 4,000 a second", &at_most(0.25), |run| {
            puts(run, 1)
        }),
        scenario("cluster-rates", "3 members: the same", &at_most(1.0 / 3.0), |run| puts(run, 3)),
    ],
};

/// Each rate, and the name of its figure.
const RATES: [(u64, &str); 3] = [
    (100, "server CPU per op at 100/s"),
    (1000, "server CPU per op at 1,000/s"),
    (4000, "server CPU per op at 4,000/s"),
];

const fn at_most(ratio: f64) -> [Target; 3] {
    [
        target(RATES[0].1, RatioAtMost(ratio)),
        target(RATES[1].1, RatioAtMost(ratio)),
        target(RATES[2].1, RatioAtMost(ratio)),
    ]
}

fn puts(run: &mut Run, members: usize) -> Result<(), String> {
    run.store.start_anew(&[], members)?;
    let keys = run.scale.few_keys;
    run.load(&format!("fill -batch=100 -keys={keys}"))?;
    for (rate, figure) in RATES {
        // The system counts processor time in hundredths of a second, so few requests give no exact figure.
        let seconds = run.scale.seconds * if rate < 1000 { 5 } else { 2 };
        let words =
            format!("put -clients=100 -conns=10 -keys={keys} -rate={rate} -seconds={seconds}");
        let report = run.load(&words)?;
        let part = report.last()?;
        run.add(figure, "us", part.each(part.server_cpu_seconds));
    }
    Ok(())
}

//! Puts at fixed low rates, which most clusters have. Few requests share a sync or a wake-up then.

use std::time::Duration;

use super::super::target::Target;
use super::super::target::Want::RatioAtMost;
use super::{Group, Run, Scenario, scenario, target};

pub(super) const GROUP: Group = Group {
    name: "low-rates",
    many_clients: false,
    prepare: |run| run.store.start(),
    scenarios: &[
        scenario("rates", "Put at 100, 1,000 and 4,000 a second", &at_most(0.25), |run| {
            puts(run, 1)
        }),
        scenario("cluster-rates", "3 members: the same", &at_most(1.0 / 3.0), |run| puts(run, 3)),
        Scenario {
            name: "rest",
            what: "3 members without requests, and with ten Puts a second",
            rounds: 1,
            targets: &[
                target("CPU when idle", RatioAtMost(0.15)),
                target("written at 10/s", RatioAtMost(0.2)),
            ],
            run: rest,
        },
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

/// The Puts of a full run last longer than the five minutes between two checkpoints.
fn rest(run: &mut Run) -> Result<(), String> {
    let (idle, writing) = if run.scale.is_full() { (60, 330) } else { (5, 5) };
    run.store.start_anew(&[], 3)?;
    cost(run, "at 10/s", writing, |run| {
        run.load(&format!("put -clients=3 -conns=3 -keys=1000 -rate=10 -seconds={writing}"))
            .map(drop)
    })?;
    cost(run, "when idle", idle, |_| {
        std::thread::sleep(Duration::from_secs(idle));
        Ok(())
    })
}

/// Adds what the members need in each second of a load.
fn cost(
    run: &mut Run,
    name: &str,
    seconds: u64,
    load: impl FnOnce(&Run) -> Result<(), String>,
) -> Result<(), String> {
    let server = run.store.server()?;
    let (cpu, written) = (server.cpu_seconds()?, server.written_bytes()?);
    load(run)?;
    let (cpu, written) = (server.cpu_seconds()? - cpu, server.written_bytes()? - written);
    run.add(format!("CPU {name}"), "ms/s", cpu * 1e3 / seconds as f64);
    run.add(format!("written {name}"), "KB/s", written / 1e3 / seconds as f64);
    Ok(())
}

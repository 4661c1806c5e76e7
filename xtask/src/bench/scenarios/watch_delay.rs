//! Looks for rare stalls under the load of etcd's e2e test `TestWatchDelayForEvent`: a Put and its event share one
//! connection with ten clients that list 5 MB in a loop.

use super::super::target::Bound::AtMost;
use super::{Group, Run, Scenario, target};

pub(super) const GROUP: Group = Group {
    name: "watch-delay",
    many_clients: false,
    prepare: |run| run.store.start(),
    scenarios: &[Scenario {
        name: "watch-delay",
        description: "delay from a Put to its event, while ten lists of 5 MB share the connection",
        rounds: 1,
        targets: &[target("delays above 150 ms", AtMost(0.0))],
        run: watch_delay,
    }],
};

/// The name and unit of each figure, and its name in the load generator's report.
const VALUES: [(&str, &str, &str); 11] = [
    ("delays above 150 ms", "", "late events"),
    ("lists", "1/s", "lists per second"),
    ("worst oversleep of the ticker", "ms", "worst oversleep"),
    ("worst Put on the idle connection", "ms", "worst idle put"),
    ("TCP retransmitted segments", "", "RetransSegs"),
    ("TCP RTO timeouts", "", "TCPTimeouts"),
    ("TCP loss probes", "", "TCPLossProbes"),
    ("TCP zero-window probes", "", "TCPWinProbe"),
    ("TCP receive-queue drops", "", "TCPRcvQDrop"),
    ("TCP zero-window drops", "", "TCPZeroWindowDrop"),
    ("TCP backlog drops", "", "TCPBacklogDrop"),
];

fn watch_delay(run: &mut Run) -> Result<(), String> {
    let seconds = run.scale.seconds;
    let deadline = seconds + 120;
    let args = "watch-delay -conns=1 -clients=10 -keys=100 -value-size=50000";
    let report = run.load(&format!("{args} -seconds={seconds} -deadline={deadline}s"))?;
    for note in &report.notes {
        eprintln!("           {note}");
    }
    let events = report.part("events")?;
    run.add("events", "", events.operations);
    run.add("p50", "ms", events.p50_milliseconds);
    run.add("p99", "ms", events.p99_milliseconds);
    run.add("p99.9", "ms", events.p999_milliseconds);
    run.add("worst delay", "ms", events.max_milliseconds);
    for (name, unit, key) in VALUES {
        run.add(name, unit, report.value(key)?);
    }
    Ok(())
}

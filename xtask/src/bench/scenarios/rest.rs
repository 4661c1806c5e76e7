//! Measures the resource usage of an idle or lightly loaded cluster.

use std::time::Duration;

use super::super::target::Want::RatioAtMost;
use super::{Group, Run, Scenario, target};

pub(super) const GROUP: Group = Group {
    name: "rest",
    many_clients: false,
    prepare: |run| run.store.start_cluster(3),
    scenarios: &[Scenario {
        name: "rest",
        what: "3 members without requests, and with ten Puts a second",
        rounds: 1,
        targets: &[
            target("CPU when idle", RatioAtMost(0.15)),
            target("written at 10/s", RatioAtMost(0.2)),
        ],
        run: rest,
    }],
};

/// For etched, the write phase must exceed the five-minute checkpoint interval. A shorter phase is enough for etcd,
/// which syncs its database ten times a second.
fn rest(run: &mut Run) -> Result<(), String> {
    let long = if run.is_etcd { 45 } else { 310 };
    let (idle, writing) = if run.scale.is_full() { (30, long) } else { (5, 5) };
    cost(run, "at 10/s", writing, |run| {
        run.load(&format!("put -clients=3 -conns=3 -keys=1000 -rate=10 -seconds={writing}"))
            .map(drop)
    })?;
    cost(run, "when idle", idle, |_| {
        std::thread::sleep(Duration::from_secs(idle));
        Ok(())
    })
}

/// Records the members' CPU time and disk writes per second during a load.
fn cost(
    run: &mut Run,
    name: &str,
    seconds: u64,
    load: impl FnOnce(&Run) -> Result<(), String>,
) -> Result<(), String> {
    let server = run.store.server()?;
    let cpu = server.cpu_seconds()?;
    let written = server.written_bytes()?;
    load(run)?;
    let cpu = server.cpu_seconds()? - cpu;
    let written = server.written_bytes()? - written;
    run.add(format!("CPU {name}"), "ms/s", cpu * 1e3 / seconds as f64);
    run.add(format!("written {name}"), "KB/s", written / 1e3 / seconds as f64);
    Ok(())
}

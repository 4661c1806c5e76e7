//! Measures the cost per watcher, lease and connection, and whether that cost grows with their number.

use super::super::load::Part;
use super::super::server::Memory;
use super::super::target::Bound::AtMost;
use super::super::target::Target;
use super::{Group, Run, Scenario, scenario, target};

pub(super) const GROUP: Group = Group {
    name: "each",
    many_clients: false,
    prepare: |run| run.store.start(),
    scenarios: &[
        each("each-watcher", "100,000 watchers, with one Put per watched key", |run| {
            let args =
                |count| format!("watch -distinct -watchers={count} -total={count} -streams=200");
            // Use the memory before the writes, because later samples also include the written values.
            costs(run, run.scale.keys / 10, args, |part| part.memory_before)
        }),
        each("each-lease", "100,000 leases are granted, and kept alive for a while", |run| {
            // The TTL must be long enough for etcd to renew this many leases.
            let ttl = 3 + run.scale.keys / 80_000;
            let args = |count| format!("hold -total={count} -ttl={ttl}");
            costs(run, run.scale.keys / 10, args, |part| part.memory_peak)
        }),
        each("each-connection", "10,000 connections are opened, and used twice", |run| {
            let args = |count| format!("connect -conns={count}");
            costs(run, run.scale.keys / 100, args, |part| part.memory_peak)
        }),
    ],
};

/// The cost per item may rise somewhat with ten times as many items, because a smaller share of them fits in the CPU
/// cache.
const TARGETS: &[Target] = &[target("growth of CPU", AtMost(1.5)), target("lost", AtMost(0.0))];

const fn each(
    name: &'static str,
    description: &'static str,
    run: fn(&mut Run) -> Result<(), String>,
) -> Scenario {
    Scenario { rounds: 1, ..scenario(name, description, TARGETS, run) }
}

/// Runs a load with a tenth of `count`, and then with `count`, each on a new server.
fn costs(
    run: &mut Run,
    count: u64,
    args: impl Fn(u64) -> String,
    memory: fn(&Part) -> f64,
) -> Result<(), String> {
    let mut measure = |count: u64| {
        run.store.reset_and_start(&[], 1)?;
        let server = run.store.server()?;
        let cpu = server.cpu_seconds()?;
        let initial_memory = server.memory(Memory::Now)?;
        let part = run.load(&format!("{} -losses", args(count)))?.last()?.clone();
        let totals = [server.cpu_seconds()? - cpu, memory(&part) - initial_memory];
        Ok::<_, String>((totals.map(|total| total / count as f64), part.lost))
    };
    let ([baseline_cpu, _], _) = measure((count / 10).max(1))?;
    let ([cpu, memory], lost) = measure(count.max(1))?;
    run.add("CPU of each", "us", cpu * 1e6);
    run.add("memory of each", "bytes", memory);
    run.add("growth of CPU", "", cpu / baseline_cpu);
    run.add("lost", "", lost);
    Ok(())
}

//! Measures the duration of a first start, and the resource usage of an idle server.

use super::super::server::Memory;
use super::super::target::Bound::AtMost;
use super::{Group, MEBIBYTE, Run, Scenario, target};

pub(super) const GROUP: Group = Group {
    name: "start",
    many_clients: false,
    prepare: |_| Ok(()),
    scenarios: &[Scenario {
        name: "start",
        description: "first start with an empty data directory",
        rounds: u64::MAX,
        targets: &[target("ready after", AtMost(100.0)), target("resident memory", AtMost(12.0))],
        run: first_start,
    }],
};

fn first_start(run: &mut Run) -> Result<(), String> {
    run.store.start()?;
    let server = run.store.server()?;
    let memory = server.memory(Memory::Now)?;
    let ready = server.ready_after;
    let stopping = run.store.stop()?;
    run.add("ready after", "ms", ready.as_secs_f64() * 1e3);
    run.add("resident memory", "MiB", memory / MEBIBYTE);
    run.add("SIGTERM to exit", "ms", stopping.as_secs_f64() * 1e3);
    Ok(())
}

//! The loads that all [other servers](PEERS) with etcd's API support. They run on these servers in etched's turn.

use super::super::peers::PEERS;
use super::super::target::Want::RatioAtMost;
use super::{Group, Run, Scenario, scenario, target};

pub(super) const GROUP: Group = Group {
    name: "peers",
    many_clients: false,
    prepare: |run| run.store.start(),
    scenarios: &[Scenario {
        rounds: 1,
        ..scenario(
            "peers",
            "Put and Get, also on mem_etcd and kine",
            &[target("CPU per Put", RatioAtMost(1.0 / 3.0))],
            peers,
        )
    }],
};

/// Each load, and the names of its throughput and of its processor time.
const LOADS: [(&str, &str, &str); 3] = [
    ("put", "Puts", "CPU per Put"),
    ("put -clients=1 -conns=1", "Puts by one client", "CPU per Put by one client"),
    ("get", "Gets", "CPU per Get"),
];

fn peers(run: &mut Run) -> Result<(), String> {
    let server = run.store.server()?;
    let (endpoint, pid) = (server.endpoint.clone(), server.pids()[0]);
    measure(run, &endpoint, pid, "")?;
    for peer in PEERS.iter().filter(|_| !run.is_etcd).collect::<Vec<_>>() {
        if let Some(running) = peer.start(run.store.folder())? {
            measure(run, &running.endpoint, running.pid(), &format!(", {}", peer.name))?;
        }
    }
    Ok(())
}

fn measure(run: &mut Run, endpoint: &str, pid: u32, suffix: &str) -> Result<(), String> {
    // These servers are made for the keys of Kubernetes.
    let keys = format!("-prefix=/registry/pods/ -keys={} -pid={pid}", run.scale.few_keys / 20);
    run.load_at(endpoint, &format!("fill {keys}"))?;
    for (words, throughput, cpu) in LOADS {
        let words = format!("{words} {keys} -seconds={}", run.scale.seconds);
        let report = run.load_at(endpoint, &words)?;
        let part = report.last()?;
        run.add(format!("{throughput}{suffix}"), "1/s", part.per_second);
        run.add(format!("{cpu}{suffix}"), "us", part.each(part.server_cpu_seconds));
    }
    Ok(())
}

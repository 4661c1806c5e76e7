//! Three members on one machine: the cost of replication, and the effect of a stalled disk. Figures are totals over all
//! members. Connections are spread across the members, but a single connection goes to the leader.

use std::time::Instant;

use super::super::load::Report;
use super::super::target::Bound::{AtMost, RatioAtLeast, RatioAtMost};
use super::super::target::Target;
use super::{Group, Run, Scenario, scenario, target};

pub(super) const GROUP: Group = Group {
    name: "cluster",
    many_clients: false,
    prepare,
    scenarios: &[
        scenario("cluster-put-100", "3 members: Put, 100 clients on 10 connections", PUT, |run| {
            let args = command(run, "put -clients=100 -conns=10");
            run.load_at_both_rates(&args, run.scale.requests / 2).map(drop)
        }),
        scenario(
            "cluster-put-1",
            "3 members: Put, 1 client on the leader",
            PUT_ONE_CLIENT,
            |run| {
                let args = command(run, "put -clients=1 -conns=1");
                run.load_at_both_rates(&args, run.scale.requests / 40).map(drop)
            },
        ),
        scenario("cluster-get", "3 members: linearizable Get, 100 clients", GET, |run| {
            run.load_at_both_rates(&command(run, "get"), run.scale.requests / 2).map(drop)
        }),
        Scenario {
            name: "catch-up",
            description: "3 members, many keys: time for a restarted member to catch up",
            // Run only one round, because this scenario leaves a large database behind.
            rounds: 1,
            targets: &[target("start to all keys", RatioAtMost(THIRD))],
            run: catch_up,
        },
        scenario(
            "stall",
            "3 members, the leader's disk stalls for 3 s under writes",
            STALL,
            |run| {
                let report = stall_disk(run, "-for=3s")?;
                run.add("changes of the leader", "", report.value("changes of the leader")?);
                Ok(())
            },
        ),
        scenario(
            "hang",
            "3 members, the leader's disk hangs permanently under writes",
            HANG,
            |run| {
                let report = stall_disk(run, "")?;
                run.add("until another leads", "s", report.value("seconds to another leader")?);
                Ok(())
            },
        ),
    ],
};

const MEMBERS: usize = 3;
/// The number of transactions that fill the store while a member is down.
const TRANSACTIONS: u64 = 20_000;
const THIRD: f64 = 1.0 / 3.0;
const PUT: &[Target] = &[
    target("throughput", RatioAtLeast(2.0)),
    target("server CPU per op", RatioAtMost(THIRD)),
    target("p99", RatioAtMost(0.5)),
];
const PUT_ONE_CLIENT: &[Target] = &[target("server CPU per op", RatioAtMost(THIRD))];
const GET: &[Target] = &[target("server CPU per op", RatioAtMost(0.5))];
/// A disk stall must not trigger an election, because the leader can send heartbeats without disk access.
const STALL: &[Target] = &[target("changes of the leader", AtMost(0.0))];
const HANG: &[Target] =
    &[target("longest without a write", AtMost(10.0)), target("until another leads", AtMost(10.0))];
/// Maximum duration of a stall measurement in seconds. This value is also the reported result if the cluster has not
/// recovered by then. A write that a server has lost fails after seven seconds.
const STALL_LIMIT: u64 = 20;

fn prepare(run: &mut Run) -> Result<(), String> {
    run.store.start_cluster(MEMBERS)?;
    run.load(&command(run, "fill")).map(drop)
}

fn command(run: &Run, args: &str) -> String {
    format!("{args} -keys={}", run.scale.small_store_keys)
}

/// Writes more transactions than etcd retains for slow followers by default, so that etcd sends a snapshot.
fn catch_up(run: &mut Run) -> Result<(), String> {
    let keys = run.scale.moved_keys;
    let leader = run.load("leader")?.value("place")? as usize;
    let offline = (leader + 1) % MEMBERS;
    let server = run.store.server_mut()?;
    server.kill_member(offline)?;
    let endpoints: Vec<String> = server.endpoint.split(',').map(str::to_owned).collect();
    let leader_endpoint = &endpoints[leader];
    let offline_endpoint = &endpoints[offline];
    let batch = (keys / TRANSACTIONS).max(1);
    run.load_at(leader_endpoint, &format!("fill -prefix=many -keys={keys} -batch={batch}"))?;
    let started = Instant::now();
    run.store.server_mut()?.start_member(offline)?;
    run.load_at(
        offline_endpoint,
        &format!("arrive -prefix=many -keys={keys} -clients=1 -conns=1"),
    )?;
    run.add("start to all keys", "s", started.elapsed().as_secs_f64());
    Ok(())
}

/// Stalls the leader's disk under a load of 500 writes per second. This uses a new cluster, because intercepting each
/// fsync adds overhead that must not affect other scenarios.
fn stall_disk(run: &mut Run, flags: &str) -> Result<Report, String> {
    let stallable = [run.programs.load.display().to_string(), "stallable".to_owned()];
    run.store.reset_and_start(&stallable, MEMBERS)?;
    let report = run.load(&format!("stall -rate=500 -seconds={STALL_LIMIT} {flags}"))?;
    let value = |name| report.value(name);
    let acknowledged = value("acknowledged writes")?;
    let failed = value("failed writes")?;
    run.add("longest without a write", "s", value("longest seconds without a write")?);
    run.add("failed writes", "%", 100.0 * failed / (acknowledged + failed));
    Ok(report)
}

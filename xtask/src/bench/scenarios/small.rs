//! Single-key requests on a small store: puts, reads, transactions, leases and watch events.

use super::super::server::bytes_on_disk;
use super::super::target::Bound::{AtMost, RatioAtLeast, RatioAtMost};
use super::super::target::Target;
use super::{Group, MEBIBYTE, Run, Scenario, progress, scenario, target};

pub(super) const GROUP: Group = Group {
    name: "small",
    many_clients: false,
    prepare,
    scenarios: &[
        scenario("put-100", "Put 32 B / 256 B, 100 clients on 10 connections", PUT, put_100),
        scenario("put-1000", "Put, 1,000 clients on 100 connections", PUT, put_1000),
        scenario("put-1", "Put, 1 client", PUT_ONE_CLIENT, put_1),
        scenario("get", "linearizable Get of one key, 100 clients", GET, |run| {
            run.load_at_both_rates(&command(run, "get"), run.scale.requests).map(drop)
        }),
        scenario("get-serializable", "serializable Get, 100 clients", GET_SERIALIZABLE, |run| {
            run.load_at_both_rates(&command(run, "get -serializable"), run.scale.requests).map(drop)
        }),
        scenario("txn", "Txn: if mod_revision = x then Put else Get, 100 clients", TXN, |run| {
            run.load_at_both_rates(&command(run, "txn"), run.scale.requests).map(drop)
        }),
        scenario("keepalive", "lease keepalive, 100 clients", KEEPALIVE, |run| {
            run.load_at_both_rates("keepalive", run.scale.requests).map(drop)
        }),
        scenario("watch-one", "1 writer, 1,000 watchers of its key on 100 streams", WATCH, |run| {
            watch(run, "-clients=1 -conns=10 -watchers=1000 -streams=100 -rate=20")
        }),
        scenario("watch-many", "10,000 watchers of different keys on 100 streams", WATCH, |run| {
            watch(run, "-clients=10 -watchers=10000 -streams=100 -distinct -rate=1000")
        }),
        progress::SCENARIO,
        Scenario {
            name: "expire",
            description: "leases that all expire in the same second, during 1,000 Puts/s",
            // Run only one round, because etcd takes minutes to expire this many leases.
            rounds: 1,
            targets: &[
                target("until done", AtMost(2.0)),
                target("p99 during / before", AtMost(2.0)),
            ],
            run: |run| expire(run, run.scale.leases, 1),
        },
        scenario(
            "expire-keys",
            "50 leases with 1,000 keys each expire under a prev_kv watch",
            &[target("p99 during", RatioAtMost(0.5))],
            |run| expire(run, 50, 1000),
        ),
    ],
};

const THIRD: f64 = 1.0 / 3.0;
const PUT: &[Target] = &[
    target("throughput", RatioAtLeast(1.5)),
    target("server CPU per op", RatioAtMost(THIRD)),
    target("p99", RatioAtMost(0.5)),
    target("server CPU per op at 70 %", RatioAtMost(THIRD)),
    target("p99 at 70 %", RatioAtMost(0.5)),
];
const PUT_ONE_CLIENT: &[Target] = &[
    target("server CPU per op", RatioAtMost(0.25)),
    target("p50", RatioAtMost(0.9)),
    target("server CPU per op at 70 %", RatioAtMost(0.25)),
    target("p50 at 70 %", RatioAtMost(0.9)),
];
const GET: &[Target] = &[
    target("throughput", RatioAtLeast(1.3)),
    target("server CPU per op", RatioAtMost(0.5)),
    target("server CPU per op at 70 %", RatioAtMost(0.5)),
];
const GET_SERIALIZABLE: &[Target] = &[
    target("server CPU per op", RatioAtMost(0.5)),
    target("server CPU per op at 70 %", RatioAtMost(0.5)),
];
const TXN: &[Target] = &[
    target("server CPU per op", RatioAtMost(THIRD)),
    target("server CPU per op at 70 %", RatioAtMost(THIRD)),
];
const KEEPALIVE: &[Target] = &[
    target("server CPU per op", RatioAtMost(2.0 / 3.0)),
    target("server CPU per op at 70 %", RatioAtMost(2.0 / 3.0)),
];
const WATCH: &[Target] =
    &[target("server CPU per op", RatioAtMost(0.25)), target("p99", RatioAtMost(0.5))];

fn prepare(run: &mut Run) -> Result<(), String> {
    run.store.start()?;
    run.load(&command(run, "fill")).map(drop)
}

/// Appends this store's key count to a load generator command.
fn command(run: &Run, args: &str) -> String {
    format!("{args} -keys={}", run.scale.small_store_keys)
}

fn put_100(run: &mut Run) -> Result<(), String> {
    put(run, "-clients=100 -conns=10", run.scale.requests)
}

fn put_1000(run: &mut Run) -> Result<(), String> {
    put(run, "-clients=1000 -conns=100", run.scale.requests)
}

fn put_1(run: &mut Run) -> Result<(), String> {
    // A single client waits for the disk on every request, so it needs fewer requests for the same duration.
    put(run, "-clients=1 -conns=1", run.scale.requests / 20)
}

fn put(run: &mut Run, clients: &str, total: u64) -> Result<(), String> {
    let outcome = run.load_at_both_rates(&command(run, &format!("put {clients}")), total).map(drop);
    let disk = bytes_on_disk(&run.store.data_dir())?;
    run.add("on disk", "MiB", disk / MEBIBYTE);
    outcome
}

/// Here an operation is a delivered event. Its latency is measured from the scheduled time of the write.
fn watch(run: &mut Run, flags: &str) -> Result<(), String> {
    run.load_once(&format!("watch {flags} -seconds={}", run.scale.seconds)).map(drop)
}

fn expire(run: &mut Run, leases: u64, keys: u64) -> Result<(), String> {
    let seconds = run.scale.seconds;
    // Allow time to grant the leases at a rate that both servers reach, and then to measure puts without expiries.
    let expiry_seconds = leases / GRANTS_PER_SECOND + seconds + 5;
    let report = run.load(&format!(
        "expire -keys={leases} -batch={keys} -at={expiry_seconds} -rate=1000 -seconds={seconds}"
    ))?;
    run.add_before_and_during(&report)?;
    run.add("until done", "s", report.value("seconds from the last end until all gone")?);
    Ok(())
}

const GRANTS_PER_SECOND: u64 = 6000;

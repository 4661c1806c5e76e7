//! Scenarios for database file size, large values and adding a member. Each scenario starts with an empty store.

use super::super::target::Bound::{AtMostWhenFull, RatioAtLeast, RatioAtMostWhenFull};
use super::super::target::Target;
use super::{Group, Run, Scenario, scenario, target};

pub(super) const GROUP: Group = Group {
    name: "upkeep",
    many_clients: false,
    prepare: |run| run.store.start(),
    scenarios: &[
        file("file-100", |run| overwrite(run, 100)),
        file("file-1k", |run| overwrite(run, 1000)),
        file("file-4k", |run| overwrite(run, 4096)),
        file("file-100k", |run| overwrite(run, 100_000)),
        file("file-1m", |run| overwrite(run, 1_000_000)),
        scenario("put-large", "Puts of 256 KB, 200 clients", LARGE, |run| {
            run.store.reset_and_start(&[], 1)?;
            let total = run.scale.requests.min(30_000) / 10;
            run.load_once(&format!("put -clients=200 -value-size=262144 -total={total}")).map(drop)
        }),
        Scenario {
            rounds: 1,
            ..scenario(
                "new-member",
                "time for a new member to receive all keys",
                NEW_MEMBER,
                |run| {
                    run.store.reset_and_start(&[], 1)?;
                    // Write more transactions than etcd retains in its Raft log, so that both servers send a snapshot.
                    let keys = run.scale.keys;
                    let batch = (run.scale.keys / 20_000).max(1);
                    run.load(&format!("fill -keys={keys} -batch={batch}"))?;
                    new_member(run, &format!("-keys={keys}"))
                },
            )
        },
        scenario("shrink", "automatic defragmentation during 1,000 Puts/s", SHRINK, shrink),
        Scenario {
            rounds: 1,
            ..scenario("quota", "fill the quota, then delete all keys and compact", QUOTA, quota)
        },
    ],
};

const FILE: &[Target] = &[target("file", RatioAtMostWhenFull(1.0))];
const LARGE: &[Target] = &[target("throughput", RatioAtLeast(1.5))];
const NEW_MEMBER: &[Target] = &[target("new member", RatioAtMostWhenFull(0.5))];
const SHRINK: &[Target] = &[target("p99 during / before", AtMostWhenFull(2.0))];
const QUOTA: &[Target] = &[
    target("file", AtMostWhenFull(1.1 * QUOTA_BYTES as f64 / MEGABYTE)),
    target("a write works", AtMostWhenFull(WAIT_SECONDS as f64)),
    target("the file is small", AtMostWhenFull(WAIT_SECONDS as f64)),
];

pub(super) const MEGABYTE: f64 = 1e6;
const QUOTA_BYTES: u64 = 256 << 20;
const WAIT_SECONDS: u64 = 30;

const fn file(name: &'static str, run: fn(&mut Run) -> Result<(), String>) -> Scenario {
    let description = "40 MB of random values are overwritten and compacted in five rounds";
    Scenario { rounds: 1, ..scenario(name, description, FILE, run) }
}

fn overwrite(run: &mut Run, value_bytes: u64) -> Result<(), String> {
    run.store.reset_and_start(&[], 1)?;
    let bytes = if run.scale.is_full() { 40_000_000 } else { 1_000_000 };
    let keys = bytes / value_bytes;
    let batch = (2000 / value_bytes).max(1);
    let args = format!("-clients=20 -keys={keys} -batch={batch} -value-size={value_bytes}");
    run.load(&format!("fill {args}"))?;
    let file = run.load(&format!("overwrite {args}"))?.value("file, bytes")?;
    run.add("file", "MB", file / MEGABYTE);
    Ok(())
}

fn quota(run: &mut Run) -> Result<(), String> {
    let (bytes, seconds) =
        if run.scale.is_full() { (QUOTA_BYTES, WAIT_SECONDS) } else { (4 << 20, 0) };
    run.store.set_quota(bytes);
    run.store.reset_and_start(&[], 1)?;
    let report = run.load(&format!("quota -clients=20 -value-size=4096 -seconds={seconds}"))?;
    run.add("file", "MB", report.value("file, bytes")? / MEGABYTE);
    for name in ["a write works", "the file is small"] {
        if let Ok(seconds) = report.value(&format!("seconds until {name}")) {
            run.add(name, "s", seconds);
        }
    }
    Ok(())
}

/// Deletes half of the keys, and measures requests while the file shrinks. Skipped for etcd, which does not shrink its
/// file, and in a short run, which has too few keys.
fn shrink(run: &mut Run) -> Result<(), String> {
    if run.is_etcd || !run.scale.is_full() {
        return Ok(());
    }
    run.store.reset_and_start(&[], 1)?;
    let keys = run.scale.keys;
    let seconds = run.scale.seconds;
    run.load(&format!("fill -keys={} -batch=100", 2 * keys))?;
    let report = run.load(&format!("shrink -keys={keys} -rate=1000 -seconds={seconds}"))?;
    run.add_before_and_during(&report)
}

/// Adds a learner to a single-member cluster, and measures the time until the learner has all keys. `keys` holds the
/// load generator flags that describe those keys. Afterwards, stops the learner and deletes its data.
fn new_member(run: &mut Run, keys: &str) -> Result<(), String> {
    let data = run.store.directory().join("new");
    let announce = |peer: &str| run.load(&format!("learner -peer={peer}")).map(drop);
    let (member, started) = run.store.server()?.start_new_member(&data, announce)?;
    let old = &run.store.server()?.endpoint;
    run.load_at(&member.endpoint, &format!("joined {keys} -peer={old} -clients=1 -conns=1"))?;
    run.add("new member", "s", started.elapsed().as_secs_f64());
    member.kill()?;
    std::fs::remove_dir_all(&data).map_err(|error| format!("{}: {error}", data.display()))
}

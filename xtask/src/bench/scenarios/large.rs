//! Scenarios on a database with many keys: resource usage, restart time and large range reads.

use super::super::server::{Memory, bytes_on_disk, drop_page_cache};
use super::super::target::Bound::{AtMost, AtMostWhenFull, RatioAtMost, RatioAtMostWhenFull};
use super::super::target::Target;
use super::{Group, MEBIBYTE, Run, scenario, target};

pub(super) const GROUP: Group = Group {
    name: "large",
    many_clients: false,
    prepare,
    scenarios: &[
        scenario("keys", "many keys, 32 B / 256 B: memory, disk, restart", KEYS, keys),
        scenario("one-page", "a page of 500 with the count, linearizable, 4 clients", PAGE, page),
        scenario("pages", "pages of 500 at one revision during 1,000 Puts/s", PAGES, |run| {
            pages(run, 0)
        }),
        scenario("all", "all keys in one Range", ALL, all),
        scenario("all-five", "all keys in one Range, five at once", ALL_FIVE, all_five),
        scenario("stream", "all keys by RangeStream", STREAM, stream),
        scenario("keys-only", "all keys in one Range, keys only", KEYS_ONLY, |run| {
            run.load_once(&command(run, "keysonly -clients=1 -conns=1 -total=5")).map(drop)
        }),
        scenario("count-only", "count of all keys", COUNT_ONLY, count_only),
        scenario("cold", "Txn comparing old values after a restart, cold cache", COLD, cold),
        scenario(
            "pages-created",
            "pages at one revision, after the number of keys has doubled",
            PAGES,
            pages_created,
        ),
    ],
};

const KEYS: &[Target] = &[
    target("memory when loaded", AtMostWhenFull(250.0)),
    target("on disk", RatioAtMost(1.0)),
    target("SIGTERM, start to ready", AtMostWhenFull(0.5)),
    target("memory after SIGTERM and start", AtMostWhenFull(250.0)),
    target("kill -9, start to ready", AtMostWhenFull(1.5)),
    target("memory after kill and start", AtMostWhenFull(250.0)),
];
const PAGE: &[Target] = &[target("server CPU per op", RatioAtMostWhenFull(0.01))];
const PAGES: &[Target] = &[target("server CPU per op", RatioAtMostWhenFull(0.02))];
const ALL: &[Target] = &[
    target("server CPU per op", RatioAtMost(1.0 / 3.0)),
    target("memory growth, in answers", AtMostWhenFull(1.0)),
];
const ALL_FIVE: &[Target] = &[
    target("server CPU per op", RatioAtMost(1.0 / 3.0)),
    target("memory growth less 64 MiB, in answers", AtMostWhenFull(1.0)),
];
const STREAM: &[Target] = &[target("memory growth", AtMost(32.0))];
/// The next two targets are a fifth and a thousandth of etcd's CPU time. They do not concern throughput.
const KEYS_ONLY: &[Target] = &[target("server CPU per op", RatioAtMost(0.2))];
const COUNT_ONLY: &[Target] = &[target("server CPU per op", RatioAtMostWhenFull(0.001))];
const COLD: &[Target] = &[target("p99", RatioAtMost(1.0))];

/// The response size per key, in bytes: the key, the value, and their metadata and field tags.
const RESPONSE_BYTES_PER_KEY: f64 = 306.0;
/// The approximate number of pages that a scan reads. The scan reads only an evenly spaced sample of pages, because
/// etcd takes long to serve each page.
const PAGES_PER_SCAN: u64 = 100;
const PAGE_KEYS: u64 = 500;
/// Maximum number of keys that are loaded with individual puts. Larger databases exceed the default quota, and are
/// filled with transactions to save time.
const SINGLE_PUTS_MAX: u64 = 2_000_000;

fn prepare(run: &mut Run) -> Result<(), String> {
    let mut fill = "fill -clients=1000 -conns=100";
    if run.scale.keys > SINGLE_PUTS_MAX {
        run.store.raise_quota();
        fill = "fill -batch=100 -deadline=1h";
    }
    run.store.start()?;
    run.load(&command(run, fill)).map(drop)
}

/// Appends this store's key count to a load generator command.
fn command(run: &Run, args: &str) -> String {
    format!("{args} -keys={}", run.scale.keys)
}

fn keys(run: &mut Run) -> Result<(), String> {
    let server = run.store.server()?;
    let now = server.memory(Memory::Now)?;
    let peak = server.memory(Memory::Peak)?;
    let disk = bytes_on_disk(&run.store.data_dir())?;
    run.add("memory when loaded", "MiB", now / MEBIBYTE);
    run.add("peak memory", "MiB", peak / MEBIBYTE);
    run.add("on disk", "MiB", disk / MEBIBYTE);
    run.check_key_count(run.scale.keys)?;
    run.store.stop()?;
    let names = ["SIGTERM, start to ready", "CPU of that start", "memory after SIGTERM and start"];
    measure_start(run, names)?;
    run.store.kill()?;
    let names =
        ["kill -9, start to ready", "CPU of the start after kill", "memory after kill and start"];
    measure_start(run, names)
}

fn measure_start(run: &mut Run, [ready, cpu, memory]: [&str; 3]) -> Result<(), String> {
    run.store.start()?;
    let server = run.store.server()?;
    let figures = [
        (ready, "s", server.ready_after.as_secs_f64()),
        (cpu, "s", server.cpu_seconds()?),
        (memory, "MiB", server.memory(Memory::Now)? / MEBIBYTE),
    ];
    for (name, unit, value) in figures {
        run.add(name, unit, value);
    }
    run.check_key_count(run.scale.keys)?;
    // Write some more, so that the WAL is ahead of the database file at the `kill -9`.
    let puts = (run.scale.keys / 50).max(1);
    run.load(&command(run, &format!("put -total={puts}"))).map(drop)
}

fn page(run: &mut Run) -> Result<(), String> {
    let seconds = run.scale.seconds;
    run.load_once(&command(run, &format!("page -clients=4 -conns=4 -seconds={seconds}"))).map(drop)
}

fn count_only(run: &mut Run) -> Result<(), String> {
    let args = format!("countonly -clients=1 -conns=1 -seconds={}", run.scale.seconds);
    run.load_once(&command(run, &args)).map(drop)
}

fn pages(run: &mut Run, revision: u64) -> Result<(), String> {
    let every = (run.scale.keys / PAGE_KEYS / PAGES_PER_SCAN).max(1);
    // The duration is a minimum; the scan always runs to completion.
    let args = format!("pages -every={every} -rate=1000 -seconds=1 -revision={revision}");
    run.load_once(&command(run, &args)).map(drop)
}

/// Doubles the number of keys by appending new ones, then reads at the earlier revision.
fn pages_created(run: &mut Run) -> Result<(), String> {
    let keys = run.scale.keys;
    let now = run.load(&format!("pages -keys={keys} -every={keys} -rate=0 -seconds=0"))?;
    let revision = now.value("revision")? as u64;
    run.load(&format!("fill -first={keys} -keys={keys} -batch=100"))?;
    pages(run, revision)
}

/// Runs a read on a restarted server. Memory retained from an earlier full read would hide the growth.
fn read_after_restart(run: &mut Run, args: &str) -> Result<f64, String> {
    run.store.stop()?;
    run.store.start()?;
    let part = run.load_once(&command(run, args))?;
    let growth = part.memory_peak - part.memory_before;
    run.add("memory growth", "MiB", growth / MEBIBYTE);
    Ok(growth)
}

fn response_bytes(run: &Run) -> f64 {
    run.scale.keys as f64 * RESPONSE_BYTES_PER_KEY
}

fn all(run: &mut Run) -> Result<(), String> {
    let growth = read_after_restart(run, "all -clients=1 -conns=1 -total=3")?;
    run.add("memory growth, in answers", "", growth / response_bytes(run));
    Ok(())
}

fn all_five(run: &mut Run) -> Result<(), String> {
    let growth = read_after_restart(run, "all -clients=5 -conns=5 -total=5")?;
    let excess = (growth - 64.0 * MEBIBYTE).max(0.0);
    run.add("memory growth less 64 MiB, in answers", "", excess / response_bytes(run));
    Ok(())
}

fn stream(run: &mut Run) -> Result<(), String> {
    read_after_restart(run, "stream -clients=1 -conns=1 -total=3").map(drop)
}

fn cold(run: &mut Run) -> Result<(), String> {
    run.store.stop()?;
    drop_page_cache(&run.store.data_dir())?;
    run.store.start()?;
    let seconds = run.scale.seconds;
    run.load_once(&command(run, &format!("compare -rate=2000 -seconds={seconds}"))).map(drop)
}

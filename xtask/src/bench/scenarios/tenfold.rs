//! Ten times the keys of the large store, and the take-over of ten gigabytes.

use super::super::ETCD;
use super::super::server::{Memory, bytes_on_disk};
use super::super::store::Store;
use super::super::target::Target;
use super::super::target::Want::{AtMost, AtMostWhenFull, RatioAtMostWhenFull};
use super::{Group, MEBIBYTE, Run, Scenario, large, scenario, target};

pub(super) const GROUP: Group = Group {
    name: "tenfold",
    many_clients: false,
    prepare: |run| tenfold(run, large::prepare),
    scenarios: &[
        once("tenfold-keys", "ten times the keys: memory, disk, restart", KEYS, |run| {
            wait_for_saved_index(run);
            tenfold(run, large::keys)
        }),
        once("tenfold-page", "a page of 500 with the count", large::PAGE, |run| {
            tenfold(run, large::page)
        }),
        once("tenfold-count", "count of all keys", large::COUNT_ONLY, |run| {
            tenfold(run, large::count_only)
        }),
        once(
            "tenfold-compact",
            "a tenth is overwritten; compaction beside 1,000 Puts/s",
            BESIDE,
            |run| {
                let (keys, seconds) = (run.scale.keys, 3 * run.scale.seconds);
                run.load(&format!("fill -batch=100 -keys={keys}"))?;
                // The writes of that load must be over before the usual latency is measured.
                run.load(&format!("put -keys={keys} -rate=1000 -seconds={seconds}"))?;
                tenfold(run, |run| large::beside_puts(run, "compact", "seconds to compact"))
            },
        ),
        once("tenfold-defrag", "defragmentation beside 1,000 Puts/s", DEFRAG, |run| {
            tenfold(run, |run| large::beside_puts(run, "defrag", "seconds to defragment"))
        }),
    ],
};

pub(super) const TAKEOVER: Group = Group {
    name: "takeover",
    many_clients: false,
    prepare: |_| Ok(()),
    scenarios: &[once(
        "takeover",
        "the first start on ten gigabytes of etcd's",
        &[target("start to ready", AtMostWhenFull(60.0))],
        takeover,
    )],
};

const THIRD: f64 = 1.0 / 3.0;
const KEYS: &[Target] = &[
    target("memory when loaded", RatioAtMostWhenFull(THIRD)),
    target("SIGTERM, start to ready", AtMostWhenFull(2.0)),
    target("memory after SIGTERM and start", AtMostWhenFull(800.0)),
    target("kill -9, start to ready", AtMostWhenFull(2.0)),
];
const DEFRAG: &[Target] = &[target("until done", RatioAtMostWhenFull(1.0))];
const BESIDE: &[Target] = &[target("p99 during / before", AtMost(2.0))];

/// Bytes of a value in the directory that is taken over. Four such records fill two pages of etcd's.
const VALUE_BYTES: u64 = 1900;
/// That directory has so many times the keys of the large store.
const TAKEOVER_TIMES: u64 = 5;

type Measure = fn(&mut Run) -> Result<(), String>;

/// A scenario that takes minutes.
const fn once(
    name: &'static str,
    what: &'static str,
    targets: &'static [Target],
    run: Measure,
) -> Scenario {
    Scenario { rounds: 1, ..scenario(name, what, targets, run) }
}

/// A store that is filled at full speed is far ahead of its saved index. A start at that time reads most records.
fn wait_for_saved_index(run: &Run) {
    if run.scale.is_full() {
        std::thread::sleep(std::time::Duration::from_secs(20));
    }
}

/// Runs a step of the large store with ten times its keys.
fn tenfold(run: &mut Run, measure: Measure) -> Result<(), String> {
    let keys = run.scale.keys;
    run.scale.keys *= 10;
    let outcome = measure(run);
    run.scale.keys = keys;
    outcome
}

fn takeover(run: &mut Run) -> Result<(), String> {
    if run.is_etcd {
        return Ok(());
    }
    let keys = TAKEOVER_TIMES * run.scale.keys;
    let mut etcd = Store::new(&run.programs.servers[ETCD], run.store.folder().join("etcd"))?;
    etcd.raise_quota();
    etcd.start()?;
    let fill = format!("fill -batch=100 -clients=20 -keys={keys} -value-size={VALUE_BYTES}");
    run.load_at(&etcd.server()?.endpoint, &format!("{fill} -deadline=1h"))?;
    etcd.stop()?;
    let data = run.store.data_dir();
    std::fs::rename(etcd.data_dir(), &data).map_err(|error| error.to_string())?;
    run.add("etcd's database", "MiB", bytes_on_disk(&data.join("member/snap"))? / MEBIBYTE);
    run.store.raise_quota();
    run.store.start()?;
    let server = run.store.server()?;
    let (ready, peak) = (server.ready_after, server.memory(Memory::Peak)?);
    run.add("start to ready", "s", ready.as_secs_f64());
    run.add("peak memory", "MiB", peak / MEBIBYTE);
    run.holds_all(keys)
}

//! The size of the largest known clusters, 20 GB in five million objects, and a tenth of it. Only etched runs these.

use super::super::server::{Memory, bytes_on_disk, drop_page_cache};
use super::super::target::Target;
use super::super::target::Want::AtMostWhenFull;
use super::upkeep::{MEGABYTE, new_member};
use super::{Group, MEBIBYTE, Run, Scenario, scenario, target};

pub(super) const GROUP: Group = Group {
    name: "largest",
    many_clients: false,
    prepare: |run| {
        run.store.raise_quota();
        run.store.start()
    },
    scenarios: &[
        Scenario {
            rounds: 1,
            ..scenario("2-gb", WHAT, TARGETS, |run| measure(run, run.scale.keys / 2))
        },
        Scenario {
            rounds: 1,
            ..scenario("20-gb", WHAT, TARGETS, |run| measure(run, 5 * run.scale.keys))
        },
    ],
};

const WHAT: &str = "objects of 4 KB of text: a page, a compaction, a new member, starts";
const TARGETS: &[Target] = &[target("start after a kill", AtMostWhenFull(2.0))];

fn measure(run: &mut Run, keys: u64) -> Result<(), String> {
    if run.is_etcd {
        return Ok(());
    }
    run.store.start_anew(&[], 1)?;
    let objects = "-key-size=64 -value-size=4000 -deadline=1h";
    let fill = |keys| format!("fill -text -batch=20 -clients=20 -keys={keys} {objects}");
    run.load(&fill(keys))?;
    let page = run.load(&format!("page -clients=1 -conns=1 -keys={keys} {objects}"))?;
    run.add("page", "ms", page.last()?.p50_milliseconds);
    // The first compaction after a start reads the whole store for its hash.
    for name in ["first compaction", "next compaction"] {
        run.load(&fill(keys / 100))?;
        let report = run.load(&format!("compact -rate=10 -seconds=1 -keys=10 {objects}"))?;
        run.add(name, "s", report.value("seconds to compact")?);
    }
    let file = bytes_on_disk(&run.store.data_dir().join("member/snap"))?;
    run.add("file", "MB", file / MEGABYTE);
    new_member(run, &format!("-keys={keys} {objects}"))?;
    for (name, is_cold) in [("start after a kill", false), ("start with a cold cache", true)] {
        run.store.kill()?;
        if is_cold {
            drop_page_cache(&run.store.data_dir())?;
        }
        run.store.start()?;
        run.add(name, "s", run.store.server()?.ready_after.as_secs_f64());
    }
    run.add("memory", "MiB", run.store.server()?.memory(Memory::Now)? / MEBIBYTE);
    Ok(())
}

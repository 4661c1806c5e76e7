//! Scenarios on a database with a long history: resuming watchers, compaction and defragmentation, each with concurrent
//! puts.

use super::super::target::Bound::{AtMost, RatioAtMost};
use super::{Group, MEBIBYTE, Run, Scenario, target};

pub(super) const GROUP: Group = Group {
    name: "history",
    many_clients: false,
    prepare,
    scenarios: &[
        Scenario {
            name: "resume",
            description: "100 watchers resume from an old revision, during 1,000 Puts/s",
            rounds: u64::MAX,
            targets: &[
                target("p99 during / before", AtMost(2.0)),
                target("until done", RatioAtMost(1.0 / 3.0)),
            ],
            run: resume,
        },
        Scenario {
            name: "compact",
            description: "compaction of all old versions during 5,000 Puts/s",
            rounds: u64::MAX,
            targets: &[target("p99 during / before", AtMost(1.5))],
            run: compact,
        },
        Scenario {
            name: "defrag",
            description: "defragmentation of the compacted database during 5,000 Puts/s",
            rounds: u64::MAX,
            targets: &[
                target("until done", RatioAtMost(1.0)),
                target("file after / live data", AtMost(1.2)),
            ],
            run: defragment,
        },
    ],
};

fn prepare(run: &mut Run) -> Result<(), String> {
    run.store.start()?;
    run.load(&command(run, "fill"))?;
    let versions = run.scale.old_versions;
    run.load(&command(run, &format!("put -clients=1000 -conns=100 -total={versions}"))).map(drop)
}

/// Appends this store's key count to a load generator command.
fn command(run: &Run, args: &str) -> String {
    format!("{args} -keys={}", run.scale.small_store_keys)
}

fn resume(run: &mut Run) -> Result<(), String> {
    let behind = run.scale.behind;
    let seconds = run.scale.seconds;
    let args = format!("resume -watchers=100 -history={behind} -rate=1000 -seconds={seconds}");
    let report = run.load(&command(run, &args))?;
    run.add_before_and_during(&report)?;
    run.add("until done", "s", report.value("seconds until all caught up")?);
    Ok(())
}

fn compact(run: &mut Run) -> Result<(), String> {
    let args = format!("compact -rate=5000 -seconds={}", run.scale.seconds);
    let report = run.load(&command(run, &args))?;
    run.add_before_and_during(&report)?;
    run.add("until done", "s", report.value("seconds to compact")?);
    Ok(())
}

fn defragment(run: &mut Run) -> Result<(), String> {
    let args = format!("defrag -rate=5000 -seconds={}", run.scale.seconds);
    let report = run.load(&command(run, &args))?;
    run.add_before_and_during(&report)?;
    run.add("until done", "s", report.value("seconds to defragment")?);
    let after = report.value("file after, bytes")?;
    run.add("file before", "MiB", report.value("file before, bytes")? / MEBIBYTE);
    run.add("file after", "MiB", after / MEBIBYTE);
    run.add("file after / live data", "", after / report.value("live keys and values, bytes")?);
    Ok(())
}

//! Measures a low-traffic client while another process floods the same member: a single member, or the leader or a
//! follower of three. Each load starts a new cluster, so that earlier loads do not affect its peak memory.

use super::super::target::Target;
use super::super::target::Want::{AtMost, RatioAtLeast, RatioAtMost};
use super::{Group, MEBIBYTE, Run, Scenario, scenario, target};

pub(super) const GROUP: Group = Group {
    name: "floods",
    many_clients: false,
    prepare: |run| {
        run.store.raise_quota();
        run.store.start()
    },
    scenarios: &[
        once("flood-small", "2,000 small Puts under way", QUIET, |run| wait(run, ALONE, "small")),
        once("flood-large", "200 Puts of 256 KB", QUIET, |run| wait(run, ALONE, "large")),
        once("flood-lists", "20 lists of 40 MB", QUIET, |run| wait(run, ALONE, "lists")),
        once("flood-compares", "200 Txns whose compare reads 40 MB", COMPARES, |run| {
            wait(run, ALONE, "compares")
        }),
        once("leader-flood-small", SAME, QUIET, |run| wait(run, LEADER, "small")),
        once("leader-flood-large", SAME, QUIET, |run| wait(run, LEADER, "large")),
        once("leader-flood-lists", SAME, QUIET, |run| wait(run, LEADER, "lists")),
        once("leader-flood-compares", SAME, COMPARES, |run| wait(run, LEADER, "compares")),
        once("follower-flood-small", SAME, QUIET, |run| wait(run, FOLLOWER, "small")),
        once("follower-flood-large", SAME, QUIET, |run| wait(run, FOLLOWER, "large")),
        once("follower-flood-lists", SAME, QUIET, |run| wait(run, FOLLOWER, "lists")),
        once("follower-flood-compares", SAME, COMPARES, |run| wait(run, FOLLOWER, "compares")),
        once(
            "floods-in-256",
            "3 members with 256 MiB: each flood, and 10,000 watchers",
            &[target("peak memory", AtMost(256.0)), target("lost", AtMost(0.0))],
            |run| memory(run, "256MiB"),
        ),
        once(
            "floods-in-2048",
            "the same with 2 GiB",
            &[target("peak memory", AtMost(2048.0)), target("lost", AtMost(0.0))],
            |run| memory(run, "2GiB"),
        ),
        once("floods-together", "3 members: all floods for ten minutes", TOGETHER, together),
    ],
};

const SAME: &str = "3 members: as alone";
const KINDS: [&str; 4] = ["small", "large", "lists", "compares"];

/// The cluster size, and the load generator flag that selects the member to flood.
type Place = (usize, &'static str);
const ALONE: Place = (1, "");
const LEADER: Place = (3, "-members=leader");
const FOLLOWER: Place = (3, "-members=followers");

const QUIET: &[Target] = &[target("quiet p99", RatioAtMost(0.1)), target("lost", AtMost(0.0))];
const COMPARES: &[Target] = &[
    target("quiet p99 in requests of the flood", AtMost(2.0)),
    target("rate of the flood", RatioAtLeast(1.0)),
    target("lost", AtMost(0.0)),
];
const TOGETHER: &[Target] = &[
    target("lost leases", AtMost(0.0)),
    target("elections", AtMost(0.0)),
    target("lost", AtMost(0.0)),
];

const fn once(
    name: &'static str,
    what: &'static str,
    targets: &'static [Target],
    run: fn(&mut Run) -> Result<(), String>,
) -> Scenario {
    Scenario { rounds: 1, ..scenario(name, what, targets, run) }
}

/// Returns the duration of one flood, which is long enough to measure the quiet client's p99 latency.
fn seconds(run: &Run) -> u64 {
    (run.scale.flood_seconds / 50).max(2)
}

fn command(kind: &str, members: &str, seconds: u64, watchers: u64) -> String {
    format!(
        "quiet -losses -conns=1 -flood={kind} {members} -seconds={seconds} -watchers={watchers} \
         -deadline={}s",
        seconds + 600
    )
}

/// Measures the quiet client's latency during one flood.
fn wait(run: &mut Run, (members, at): Place, kind: &str) -> Result<(), String> {
    run.store.start_anew(&[], members)?;
    let report = run.load(&command(kind, at, seconds(run), 0))?;
    let quiet = report.part("quiet")?;
    let flood = report.part(kind)?;
    run.add("quiet p99 alone", "ms", report.part("alone")?.p99_milliseconds);
    run.add("quiet p99", "ms", quiet.p99_milliseconds);
    if kind == "compares" {
        let requests = quiet.p99_milliseconds / 1000.0 * flood.per_second;
        run.add("quiet p99 in requests of the flood", "", requests);
    }
    run.add("rate of the flood", "1/s", flood.per_second);
    run.add("lost", "", quiet.lost + flood.lost);
    Ok(())
}

/// Measures a member's peak memory during each flood. Both servers read `GOMEMLIMIT`.
fn memory(run: &mut Run, limit: &str) -> Result<(), String> {
    let wrapper = ["env".to_owned(), format!("GOMEMLIMIT={limit}")];
    for kind in KINDS {
        run.store.start_anew(&wrapper, LEADER.0)?;
        let report = run.load(&command(kind, LEADER.1, seconds(run), 10_000))?;
        let peak = report.value("peak bytes of a member")? / MEBIBYTE;
        run.add(format!("peak memory of {kind}"), "MiB", peak);
        run.add(
            format!("lost of {kind}"),
            "",
            report.part("quiet")?.lost + report.part(kind)?.lost,
        );
    }
    Ok(())
}

fn together(run: &mut Run) -> Result<(), String> {
    run.store.start_anew(&[], LEADER.0)?;
    let report = run.load(&command("all", LEADER.1, run.scale.flood_seconds, 10_000))?;
    run.add("quiet p99", "ms", report.part("quiet")?.p99_milliseconds);
    run.add("lost", "", report.part("quiet")?.lost);
    run.add("lost leases", "", report.value("lost leases")?);
    run.add("elections", "", report.value("elections")?);
    run.add("peak memory", "MiB", report.value("peak bytes of a member")? / MEBIBYTE);
    Ok(())
}

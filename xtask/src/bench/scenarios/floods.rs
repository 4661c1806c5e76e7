//! Measures a low-traffic client while another process floods the same member: a single member, or the leader or a
//! follower of three. Each load starts a new cluster, so that earlier loads do not affect its peak memory.

use super::super::target::Bound::{AtMost, RatioAtLeast, RatioAtMost};
use super::super::target::Target;
use super::{Group, MEBIBYTE, Run, Scenario, scenario, target};

pub(super) const GROUP: Group = Group {
    name: "floods",
    many_clients: false,
    prepare: |run| {
        run.store.raise_quota();
        run.store.start()
    },
    scenarios: &[
        single_round("flood-small", "2,000 small Puts in flight", QUIET, |run| {
            latency(run, SINGLE_MEMBER, "small")
        }),
        single_round("flood-large", "200 Puts of 256 KB", QUIET, |run| {
            latency(run, SINGLE_MEMBER, "large")
        }),
        single_round("flood-lists", "20 lists of 40 MB", QUIET, |run| {
            latency(run, SINGLE_MEMBER, "lists")
        }),
        single_round("flood-compares", "200 Txns whose compare reads 40 MB", COMPARES, |run| {
            latency(run, SINGLE_MEMBER, "compares")
        }),
        single_round("leader-flood-small", IN_CLUSTER, QUIET, |run| latency(run, LEADER, "small")),
        single_round("leader-flood-large", IN_CLUSTER, QUIET, |run| latency(run, LEADER, "large")),
        single_round("leader-flood-lists", IN_CLUSTER, QUIET, |run| latency(run, LEADER, "lists")),
        single_round("leader-flood-compares", IN_CLUSTER, COMPARES, |run| {
            latency(run, LEADER, "compares")
        }),
        single_round("follower-flood-small", IN_CLUSTER, QUIET, |run| {
            latency(run, FOLLOWER, "small")
        }),
        single_round("follower-flood-large", IN_CLUSTER, QUIET, |run| {
            latency(run, FOLLOWER, "large")
        }),
        single_round("follower-flood-lists", IN_CLUSTER, QUIET, |run| {
            latency(run, FOLLOWER, "lists")
        }),
        single_round("follower-flood-compares", IN_CLUSTER, COMPARES, |run| {
            latency(run, FOLLOWER, "compares")
        }),
        single_round(
            "floods-in-256",
            "3 members with 256 MiB: each flood, and 10,000 watchers",
            &[target("peak memory", AtMost(256.0)), target("lost", AtMost(0.0))],
            |run| memory(run, "256MiB"),
        ),
        single_round(
            "floods-in-2048",
            "3 members with 2 GiB: each flood, and 10,000 watchers",
            &[target("peak memory", AtMost(2048.0)), target("lost", AtMost(0.0))],
            |run| memory(run, "2GiB"),
        ),
        single_round(
            "floods-together",
            "3 members: all floods for ten minutes",
            TOGETHER,
            together,
        ),
    ],
};

const IN_CLUSTER: &str = "the same flood on one of 3 members";
const KINDS: [&str; 4] = ["small", "large", "lists", "compares"];

/// The cluster size, and the load generator flag that selects the member to flood.
type FloodTarget = (usize, &'static str);
const SINGLE_MEMBER: FloodTarget = (1, "");
const LEADER: FloodTarget = (3, "-members=leader");
const FOLLOWER: FloodTarget = (3, "-members=followers");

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

const fn single_round(
    name: &'static str,
    description: &'static str,
    targets: &'static [Target],
    run: fn(&mut Run) -> Result<(), String>,
) -> Scenario {
    Scenario { rounds: 1, ..scenario(name, description, targets, run) }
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
fn latency(run: &mut Run, (members, member_flag): FloodTarget, kind: &str) -> Result<(), String> {
    run.store.reset_and_start(&[], members)?;
    let report = run.load(&command(kind, member_flag, seconds(run), 0))?;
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
        run.store.reset_and_start(&wrapper, LEADER.0)?;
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
    run.store.reset_and_start(&[], LEADER.0)?;
    let report = run.load(&command("all", LEADER.1, run.scale.flood_seconds, 10_000))?;
    run.add("quiet p99", "ms", report.part("quiet")?.p99_milliseconds);
    run.add("lost", "", report.part("quiet")?.lost);
    run.add("lost leases", "", report.value("lost leases")?);
    run.add("elections", "", report.value("elections")?);
    run.add("peak memory", "MiB", report.value("peak bytes of a member")? / MEBIBYTE);
    Ok(())
}

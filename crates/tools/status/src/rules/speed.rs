//! Rules about members that serve slowly because of their disks, CPUs, links or clients.
//!
//! A distant member is uniformly slow, which is not a fault. These rules therefore count pauses relative to the fastest
//! call.

use std::time::Duration;

use super::commands::{DISK_LOAD, on_machine};
use super::facts::Facts;
use super::packet_loss;
use crate::cluster::Member;
use crate::probe::{ALL, Calls, LOCAL_PAUSE, Probe, READ_PAUSE};
use crate::report::Severity::{Note, Warning};
use crate::report::{Condition, Finding};
use crate::state::State;
use crate::text::{millis, printable, size};

pub(super) const TICK_DELAY: &str = "etched_recent_tick_delay_seconds";
/// The WAL fsync latency above which a disk is reported as slow. Matches the `EtcdSlowDisk` alert.
const SLOW_SYNC_SECONDS: f64 = 0.1;
/// The timer delay above which a member is reported as starved of CPU. Matches the `EtcdMemberStarved` alert.
const LATE_TICK_SECONDS: f64 = 0.075;
/// Minimum number of pauses to report. Fewer may be due to a single election or compaction.
const PAUSES_MIN: usize = 3;
/// A client counts as busy at this many requests or bytes per second.
const BUSY_REQUESTS: f64 = 1000.0;
const BUSY_BYTES: f64 = 50e6;
/// Number of pending proposals at which a member counts as having a backlog.
const QUEUED_PROPOSALS: f64 = 200.0;

pub(super) fn findings(facts: &Facts<'_>) -> Vec<Finding> {
    let members = facts.members(|state| {
        matches!(state, State::Serving | State::Running | State::CatchingUp | State::Stalled)
    });
    // A member that serves only HTTP has not joined yet, which is reported separately.
    let members: Vec<_> = members
        .into_iter()
        .filter(|member| member.responds() && member.probe.has_responded)
        .collect();
    let mut findings: Vec<_> =
        members.iter().filter_map(|member| slowness(member, &members)).collect();
    // A slow member or a flood of requests also delays reads on the other members.
    let is_explained = !findings.is_empty();
    findings.extend(members.iter().filter_map(|member| heavy_load(facts, member, is_explained)));
    findings.extend(packet_loss::findings(&members, facts.cluster.leader()));
    if findings.iter().all(|finding| finding.severity == Note) {
        findings.extend(slow_links(facts));
    }
    findings
}

pub(super) fn may_have_slow_disk(probe: &Probe) -> bool {
    let syncs = probe.growth("etcd_disk_wal_fsync_duration_seconds_count", ALL);
    probe.growth("etcd_disk_wal_fsync_duration_seconds_sum", ALL) > syncs * SLOW_SYNC_SECONDS
        || probe.write_pending_seconds().max(probe.sync_seconds().unwrap_or(0.0))
            > SLOW_SYNC_SECONDS
}

/// Reports a member that is itself slow. etcd's `Status` call can block on the disk, so for etcd, slow fsyncs are
/// checked first as the cause of any pauses.
fn slowness(member: &Member, all: &[&Member]) -> Option<Finding> {
    let pause_evidence = || starved(member).or_else(|| late_ticks(member, all));
    match member.probe.is_etched() {
        true => pause_evidence().or_else(|| slow_disk(member)),
        false => slow_disk(member).or_else(pause_evidence),
    }
}

fn slow_disk(member: &Member) -> Option<Finding> {
    let seconds = member.probe.sync_seconds().filter(|seconds| *seconds > SLOW_SYNC_SECONDS)?;
    Some(
        Finding::for_member(Condition::DiskSlow, member, "has a slow disk")
            .evidence(format!("A WAL fsync takes {}. A good disk needs less than 10 ms.", millis(seconds)))
            .advise("On the member's machine, stop other programs that use this disk, or move the WAL to a faster disk (--wal-dir).", on_machine(member, DISK_LOAD)),
    )
}

/// Describes the pauses in these calls, if they add up to at least half of the observation time.
fn pauses(probe: &Probe, calls: &Calls, margin: Duration) -> Option<String> {
    let pauses = calls.pauses(margin);
    // Require fewer pauses if no read completes. The pauses are then so long that only a few fit into one observation.
    let min_pauses = if probe.reads.succeed() { PAUSES_MIN } else { 2 };
    (pauses.len() >= min_pauses && covers_fraction(probe, pauses.iter().sum(), 2))
        .then(|| describe(probe, &pauses))
}

/// Whether `time`, minus the delay of this process, is at least `1 / parts` of the observation time.
fn covers_fraction(probe: &Probe, time: Duration, parts: u32) -> bool {
    time >= probe.own_delay + (probe.age + probe.own_delay) / parts
}

fn describe(probe: &Probe, pauses: &[Duration]) -> String {
    let sum = pauses.iter().sum::<Duration>();
    let all = probe.age + probe.own_delay;
    format!(
        "paused {} times, for {:.1} of {:.1} s",
        pauses.len(),
        sum.as_secs_f64(),
        all.as_secs_f64()
    )
}

fn starved(member: &Member) -> Option<Finding> {
    let pauses = pauses(&member.probe, &member.probe.local, LOCAL_PAUSE)?;
    let disk = if member.probe.is_etched() { "" } else { " On etcd, a slow disk can cause this." };
    Some(slow_member(member, format!("Requests that it serves locally {pauses}.{disk}")))
}

/// Reports a member whose timers fire late. etched measures this delay itself, which reveals CPU starvation even if all
/// calls are uniformly slow or no call completes.
fn late_ticks(member: &Member, all: &[&Member]) -> Option<Finding> {
    let delay = |member: &Member| member.probe.value(TICK_DELAY);
    let seconds = delay(member).filter(|seconds| *seconds > LATE_TICK_SECONDS)?;
    // Report the member only if another member is much less delayed. The metric covers about two seconds, and a burst
    // of load of that length delays all members.
    let is_outlier = all.iter().any(|other| delay(other).unwrap_or(0.0) < seconds / 4.0);
    is_outlier.then(|| slow_member(member, format!("Its timers fire {} late.", millis(seconds))))
}

pub(super) fn slow_member(member: &Member, evidence: String) -> Finding {
    Finding::for_member(Condition::MemberSlow, member, "responds slowly")
        .evidence(evidence)
        .advise(
            "On its machine, look for a CPU limit, other busy programs, swapping, and packet loss on the way to this machine.",
            on_machine(member, "vmstat 1 5"),
        )
}

/// Detects slow links from pauses in linearizable reads. This also reveals saturation, and packet loss at a proxy or an
/// etcd member.
fn slow_links(facts: &Facts<'_>) -> Vec<Finding> {
    let serving = facts.voters(|state| state == State::Serving).into_iter();
    let (leader, followers): (Vec<_>, Vec<_>) =
        serving.partition(|member| facts.cluster.leader() == Some(member.id()));
    // With only one follower, there is no way to tell which end of the link is slow.
    if followers.len() < 2 {
        return Vec::new();
    }
    // High load or an election delays all members equally.
    let shared = followers.iter().chain(&leader).map(|member| link_pauses(member).1).min();
    let excess = |member: &Member| link_pauses(member).1.saturating_sub(shared.unwrap_or_default());
    let count = |member: &Member| link_pauses(member).0;
    let is_slow = |member: &Member| {
        let probe = &member.probe;
        count(member) >= PAUSES_MIN
            && (covers_fraction(probe, excess(member), 8)
                || pauses(probe, &probe.reads, READ_PAUSE).is_some())
    };
    let Some(leader) =
        leader.first().filter(|_| followers.iter().all(|follower| count(follower) > 0))
    else {
        return followers
            .iter()
            .filter(|follower| is_slow(follower))
            .map(|follower| slow_link(follower, follower))
            .collect();
    };
    // The leader is one end of every link, so the pauses of all followers are added up when judging the leader.
    let is_leader_slow = followers.iter().any(|follower| is_slow(follower))
        || followers.iter().any(|follower| count(follower) > 1)
            && covers_fraction(
                &leader.probe,
                followers.iter().map(|follower| excess(follower)).sum(),
                8,
            );
    let slowest =
        followers.iter().max_by_key(|follower| count(follower)).filter(|_| is_leader_slow);
    slowest.map(|follower| slow_link(leader, follower)).into_iter().collect()
}

/// Returns the number and total duration of the pauses in the member's linearizable reads, after subtracting the pauses
/// in its `Status` calls.
fn link_pauses(member: &Member) -> (usize, Duration) {
    let [reads, local] =
        [&member.probe.reads, &member.probe.local].map(|series| series.pauses(READ_PAUSE));
    let extra_time = reads.iter().sum::<Duration>().saturating_sub(local.iter().sum());
    (reads.len().saturating_sub(local.len()), extra_time)
}

/// Builds a slow link finding for `member` from the read pauses at `follower`. `member` is that follower or its leader.
fn slow_link(member: &Member, follower: &Member) -> Finding {
    let pauses = describe(&follower.probe, &follower.probe.reads.pauses(READ_PAUSE));
    let others = if member.id() == follower.id() { "" } else { " Reads pause at every follower." };
    let name = follower.name();
    let evidence =
        format!("Linearizable reads at {name} {pauses}, but local calls did not.{others}");
    packet_loss::slow_link(member, evidence)
}

/// Returns the busiest client's address, requests per second and bytes per second. etcd reports only totals for all
/// clients.
fn busiest_client(probe: &Probe) -> Option<(String, f64, f64)> {
    /// Maximum number of clients considered. A member tracks up to 200 client addresses.
    const CLIENTS_MAX: usize = 256;
    let seconds = Some(probe.span().as_secs_f64()).filter(|seconds| *seconds > 0.0)?;
    if !probe.is_etched() {
        let rate = |name| probe.growth(name, ALL) / seconds;
        let bytes = rate("etcd_network_client_grpc_received_bytes_total")
            + rate("etcd_network_client_grpc_sent_bytes_total");
        return Some(("its clients".to_owned(), rate("grpc_server_started_total"), bytes));
    }
    let loads = probe.positive("etched_client_requests_total").take(CLIENTS_MAX).map(|sample| {
        let rate = |name| probe.growth(name, ("client", sample.label("client"))) / seconds;
        let bytes =
            rate("etched_client_received_bytes_total") + rate("etched_client_sent_bytes_total");
        (
            format!("the client {}", printable(sample.label("client"))),
            rate("etched_client_requests_total"),
            bytes,
        )
    });
    loads.max_by(|a, b| load(a).total_cmp(&load(b)))
}

/// Returns the client's relative load, which is at least 1 for a busy client.
fn load((_, requests, bytes): &(String, f64, f64)) -> f64 {
    (requests / BUSY_REQUESTS).max(bytes / BUSY_BYTES)
}

/// Reports a client that floods the member with requests. `is_explained` means that a slow member already accounts for
/// any delays.
fn heavy_load(facts: &Facts<'_>, member: &Member, is_explained: bool) -> Option<Finding> {
    let probe = &member.probe;
    let (client_label, requests, bytes) =
        busiest_client(probe).filter(|client| load(client) >= 1.0)?;
    let queued = probe.sustained_value("etcd_server_proposals_pending");
    let impact =
        pauses(probe, &probe.reads, LOCAL_PAUSE).map(|pauses| format!(" Other reads {pauses}."));
    let impact = impact.or_else(|| {
        (queued >= QUEUED_PROPOSALS).then(|| format!(" {queued} proposals are pending."))
    });
    let severity = if impact.is_some() && !is_explained { Warning } else { Note };
    let methods = probe
        .positive("grpc_server_started_total")
        .take(100)
        .map(|sample| sample.label("grpc_method"));
    let method = methods.max_by_key(|method| {
        probe.growth("grpc_server_started_total", ("grpc_method", method)) as u64
    });
    let method = method.map(|name| format!(" The most frequent call is {}.", printable(name)));
    let evidence =
        format!("The load is {requests:.0} requests and {} per second.", size(bytes as u64));
    Some(
        Finding::for_member(Condition::ClientFlood, member, &format!("has a heavy load from {client_label}")).severity(severity)
            .evidence([Some(evidence), method, impact].into_iter().flatten().collect::<String>())
            .advise(
                "If this load is not intended, stop or throttle the client. The console shows the most written keys, and the \
                 member's log has the address and the range of each slow request.",
                facts.at_cluster(Some(member), "etchedutl console"),
            ),
    )
}

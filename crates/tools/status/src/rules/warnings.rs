//! Rules about conditions that members also warn about in their logs: clocks, versions, limits and kept files.

use std::collections::BTreeSet;

use super::commands::on_machine;
use super::facts::{Facts, sentences};
use crate::cluster::Member;
use crate::probe::ALL;
use crate::report::{Condition, Finding};
use crate::scrape::{ClockOffset, REFUSED_FOR_A_LIMIT, Sample};
use crate::state::State;
use crate::text::{printable, size};

/// The clock difference above which a member is reported. Matches the threshold of the server's log warning.
const DRIFT_SECONDS_MAX: f64 = 1.0;
/// The fraction of the file descriptor limit at which a member is reported. Matches etcd's log warning.
const OPEN_FILES_SHARE_MAX: f64 = 0.8;
/// Number of file descriptors that etched reserves for its database.
const RESERVED_FILES: f64 = 150.0;
/// For each minor etcd release, the first patch release that rejects the same transactions as etched.
const ADVISED_RELEASES: [(&str, u32); 2] = [("3.5", 33), ("3.6", 14)];

pub(super) fn findings(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = clocks(facts);
    let rules = [
        too_old,
        old_release,
        open_files,
        dropped_audit_lines,
        refused_requests,
        slow_watchers,
        kept_files,
    ];
    for member in facts.cluster.responding() {
        findings.extend(rules.iter().filter_map(|rule| rule(facts, member)));
    }
    findings.extend(different_versions(facts));
    findings.extend(downgrade(facts));
    findings
}

/// Reports clock drift relative to the member whose clock agrees with the most other members. The local clock is used
/// only to break ties.
fn clocks(facts: &Facts<'_>) -> Vec<Finding> {
    let all: Vec<(&Member, ClockOffset)> = facts
        .cluster
        .responding()
        .filter_map(|member| Some((member, member.probe.clock?)))
        .collect();
    let differing = |from: ClockOffset| {
        all.iter().filter(move |(_, clock)| clock.distance(from) > DRIFT_SECONDS_MAX)
    };
    let rank = |clock: ClockOffset| (differing(clock).count(), clock.midpoint().abs() as u64);
    let Some(&(reference, reference_clock)) = all.iter().min_by_key(|(_, clock)| rank(*clock))
    else {
        return Vec::new();
    };
    let finding = |&(member, clock): &(&Member, ClockOffset)| {
        let seconds = clock.midpoint() - reference_clock.midpoint();
        let direction = if seconds > 0.0 { "ahead of" } else { "behind" };
        Finding::for_member(Condition::ClockDrift, member, "has a clock that differs from the others")
            .evidence(format!("Its clock is about {:.0} s {direction} the clock of {}.", seconds.abs(), reference.name()))
            .advise(
                "Check the time synchronization on both machines. Certificates and signed tokens depend on the clock.",
                on_machine(member, "timedatectl"),
            )
    };
    differing(reference_clock).map(finding).collect()
}

/// Returns the minor release and the patch number of a member's version.
fn release(member: &Member) -> Option<(&str, u32)> {
    let (minor, patch) = member.status()?.version.split(['-', '+']).next()?.rsplit_once('.')?;
    Some((minor, patch.parse().ok()?))
}

/// Returns the major and minor number of a version.
fn minor_version(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    numbers.next()?.zip(numbers.next()?)
}

/// Returns the cluster version that a member reports. The storage version stands in if there are no metrics, but not
/// during a downgrade, when it lags behind.
fn cluster_version(member: &Member) -> Option<(u32, u32)> {
    let samples = member.probe.positive("etcd_cluster_version");
    samples.filter_map(|sample| minor_version(sample.label("cluster_version"))).min().or_else(
        || {
            let status = member.status()?;
            let is_downgrading = status.downgrade_info.as_ref().is_some_and(|info| info.enabled);
            minor_version(&status.storage_version).filter(|_| !is_downgrading)
        },
    )
}

/// Reports a member that is older than the cluster version. Only members that have caught up know that version.
fn too_old(facts: &Facts<'_>, member: &Member) -> Option<Finding> {
    let version = member.probe.version()?;
    let current = facts.members(|state| state == State::Serving);
    let versions = current.into_iter().filter_map(|other| Some((cluster_version(other)?, other)));
    let ((major, minor), witness) = versions.max_by_key(|(version, _)| *version)?;
    (minor_version(version)? < (major, minor)).then(|| {
        Finding::for_member(Condition::VersionTooOld, member, "is older than the cluster version")
            .evidence(format!("It runs {}, but {} reports the cluster version {major}.{minor}.", printable(version), witness.name()))
            .advise(
                format!("The member exits when it receives a snapshot. Run etched or etcd {major}.{minor} on its machine \
                    again, and do not stop any other member until then."),
                facts.at_all_members(witness, "etcdctl endpoint status -w table"),
            )
    })
}

fn old_release(facts: &Facts<'_>, member: &Member) -> Option<Finding> {
    let (minor, patch) = release(member)?;
    let &(_, advised) = ADVISED_RELEASES.iter().find(|(series, _)| *series == minor)?;
    let is_beside_etched = member.scrape().is_some_and(|scrape| !scrape.is_etched())
        && facts.cluster.responding().any(|other| other.probe.is_etched());
    (is_beside_etched && patch < advised).then(|| {
        Finding::for_member(
            Condition::VersionUnsafe,
            member,
            &format!("runs etcd {minor}.{patch} in a cluster with etched"),
        )
        .evidence(
            "That release may apply a transaction that etched refuses, and then their data differ.",
        )
        .advise(
            format!(
                "Finish the move to etched, or upgrade this member to {minor}.{advised} or later."
            ),
            facts.at_all_members(member, "etcdctl endpoint status -w table"),
        )
    })
}

fn different_versions(facts: &Facts<'_>) -> Option<Finding> {
    let members = || facts.cluster.members.iter();
    let minors: BTreeSet<_> = members().filter_map(|member| Some(release(member)?.0)).collect();
    let describe = |member: &Member| {
        Some(format!("{}: {}.", member.name(), printable(&member.status()?.version)))
    };
    let first = members().find(|member| member.status().is_some()).filter(|_| minors.len() > 1)?;
    Some(
        Finding::new(Condition::VersionsDiffer, "The members run different minor versions.")
            .evidence(sentences(members().filter_map(describe)))
            .advise(
                "This is normal during an upgrade. Until it is finished, the cluster has the features of the oldest version.",
                facts.at_all_members(first, "etcdctl endpoint status -w table"),
            ),
    )
}

fn downgrade(facts: &Facts<'_>) -> Option<Finding> {
    let (member, info) = facts.cluster.members.iter().find_map(|member| {
        Some((member, member.status()?.downgrade_info.as_ref().filter(|info| info.enabled)?))
    })?;
    let summary = format!("A downgrade to {} is in progress.", printable(&info.target_version));
    Some(
        Finding::new(Condition::DowngradeEnabled, summary)
            .evidence(format!("{} reports this in its status.", member.name()))
            .advise(
                "It ends when all members run that version, or when you cancel it.",
                facts.at_all_members(member, "etcdctl endpoint status -w table"),
            ),
    )
}

fn open_files(facts: &Facts<'_>, member: &Member) -> Option<Finding> {
    let open = member.probe.value("process_open_fds")?;
    let limit = member.probe.value("process_max_fds").filter(|limit| *limit > 0.0)?;
    // etched reserves file descriptors for its database, peers and metrics: up to 9/16 of a small limit, and an eighth
    // of a large limit.
    let usable = match member.probe.is_etched() {
        true => (limit * 7.0 / 16.0).max(limit * 7.0 / 8.0 - RESERVED_FILES),
        false => limit,
    };
    (open >= usable * OPEN_FILES_SHARE_MAX).then(|| {
        Finding::for_member(Condition::OpenFilesLow, member, "is near its limit of open files")
            .evidence(format!("The member has {open} open files, and its limit is {limit}. At about {usable:.0}, it \
                stops accepting new clients."))
            .advise(
                "Raise the limit (LimitNOFILE in a systemd unit), or stop the client that holds too many connections.",
                facts.log_command(Some(member)),
            )
    })
}

fn dropped_audit_lines(facts: &Facts<'_>, member: &Member) -> Option<Finding> {
    let dropped = member.probe.growth("etched_audit_dropped_lines_total", ALL);
    (dropped > 0.0).then(|| {
        Finding::for_member(Condition::AuditLinesDropped, member, "is dropping audit log entries")
            .evidence(format!("It has dropped {dropped} during this check."))
            .advise(
                "Check the space and the speed of the audit log's volume.",
                facts.log_command(Some(member)),
            )
    })
}

/// Reports requests that were rejected by a limit. The severity is only `Note`, because limiting one client protects
/// the other clients.
fn refused_requests(facts: &Facts<'_>, member: &Member) -> Option<Finding> {
    let refused =
        member.probe.growth("grpc_server_handled_total", ("grpc_code", REFUSED_FOR_A_LIMIT));
    (refused > 0.0 && facts.cluster.alarms().is_empty()).then(|| {
        Finding::for_member(
            Condition::RequestsRefused,
            member,
            "is rejecting requests that exceed a limit",
        )
        .evidence(format!(
            "During this check, {refused} ended with the code {REFUSED_FOR_A_LIMIT}."
        ))
        .advise(
            "The error returned to the client names the limit, such as the size or the number of requests.",
            facts.log_command(Some(member)),
        )
    })
}

fn slow_watchers(facts: &Facts<'_>, member: &Member) -> Option<Finding> {
    let probe = &member.probe;
    let count = probe.sustained_value("etcd_debugging_mvcc_slow_watcher_total");
    let clients = probe.positive("etched_client_slow_watchers");
    let top_client = clients.max_by(|a, b| a.value.total_cmp(&b.value));
    let client = top_client.map(|sample| {
        format!(" The client {} has most of them.", printable(sample.label("client")))
    });
    (count > 0.0 && !probe.span().is_zero()).then(|| {
        Finding::for_member(Condition::WatchersBehind, member, "has watchers that are behind")
            .evidence(format!("Their number has stayed at {count} or more.{}", client.unwrap_or_default()))
            .advise(
                "If this persists, a client is reading its events too slowly, and a compaction will cancel its watches.",
                facts.at_cluster(Some(member), "etchedutl console"),
            )
    })
}

fn kept_files(facts: &Facts<'_>, member: &Member) -> Option<Finding> {
    let describe = |sample: &Sample| {
        format!("{} ({})", printable(sample.label("file")), size(sample.value as u64))
    };
    let samples = member.scrape()?.samples.iter();
    let files: Vec<_> =
        samples.filter(|sample| sample.name == "etched_kept_file_bytes").map(describe).collect();
    (!files.is_empty()).then(|| {
        Finding::for_member(Condition::FilesKept, member, "keeps files from a conversion or a repair")
            .evidence(format!("They may still hold deleted values: {}.", files.join(", ")))
            .advise(
                "After a later compaction, etcdctl defrag deletes the database of a conversion or of a repaired \
                 corruption. Delete the other files yourself, once you no longer need them.",
                facts.log_command(Some(member)),
            )
    })
}

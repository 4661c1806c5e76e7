//! Rules about alarms, the quota, the history and free space. The thresholds match the alerting rules.

use super::commands::on_machine;
use super::facts::Facts;
use super::prefixes;
use crate::cluster::Member;
use crate::probe::{Probe, QUOTA_SHARE_MAX};
use crate::report::Severity::{Note, Warning};
use crate::report::{Condition, Finding};
use crate::text::size;

const FREE_BYTES_MIN: u64 = 500_000_000;
/// An uncompacted history is reported once it reaches this share of the quota, or this many revisions.
const HISTORY_SHARE_MAX: f64 = 0.25;
const HISTORY_REVISIONS_MAX: f64 = 100_000.0;
/// Compaction is assumed to run regularly if the last compaction was within this many seconds.
const COMPACTED_RECENTLY: f64 = 86_400.0;

pub(super) fn alarms(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |(id, alarm): (u64, String)| {
        let member = facts.cluster.members.iter().find(|member| member.id() == id);
        let name = member.map(|member| format!(" ({})", member.name())).unwrap_or_default();
        let head = format!("Alarm {alarm} of member {id:x}{name}");
        let has_status = |member: &&Member| member.status().is_some();
        let witness =
            member.filter(has_status).or_else(|| facts.cluster.members.iter().find(has_status))?;
        let finding = match &*alarm {
            "NOSPACE" => {
                let finding = Finding::new(Condition::AlarmNospace, format!("{head}: the cluster accepts no new data."));
                no_space(facts, finding, member.unwrap_or(witness), witness)
            }
            _ => Finding::new(Condition::AlarmCorrupt, format!("{head}: the cluster refuses writes, and reads can return wrong data."))
                .evidence("The members report this alarm in their status.")
                .advise("Compare the members, remove the one that differs, and disarm the alarm. Then add that member again, without its data.", compare_command(facts, witness)),
        };
        Some(member.into_iter().fold(finding, Finding::at))
    };
    facts.cluster.alarms().into_iter().filter_map(finding).collect()
}

/// Builds the command that compares the members' hashes. Hashes are comparable only at the same revision, so it uses
/// the highest revision that all members have reached.
fn compare_command(facts: &Facts<'_>, witness: &Member) -> String {
    let headers =
        facts.cluster.members.iter().filter_map(|member| member.status()?.header.as_ref());
    let revision = headers.map(|header| header.revision).min();
    let revision = revision.map_or("REVISION".to_owned(), |revision| revision.to_string());
    facts.at_all_members(witness, &format!("etcdctl endpoint hashkv --rev {revision}"))
}

/// Completes the finding for a NOSPACE alarm. `witness` is the member that raised the alarm or, if that member returned
/// no status, another member.
fn no_space(facts: &Facts<'_>, finding: Finding, member: &Member, witness: &Member) -> Finding {
    const BELOW: &str = "The database is well below this quota. Check the free space and the quota on that member's machine.";
    const DISARM: &str = "The database is well below this quota, but etcd keeps the alarm until it is disarmed. Check the free \
                          space and the quota on that member's machine, and then disarm it.";
    let probe = &witness.probe;
    // Suggest disarming only for etcd, because etched clears the alarm automatically. Also require that all alarms are
    // NOSPACE, because etcdctl disarms all alarms at once, including CORRUPT.
    let should_disarm =
        !probe.is_etched() && facts.cluster.alarms().iter().all(|(_, name)| name == "NOSPACE");
    let is_below_quota = probe.quota_bytes().is_some() && probe.quota_share() < QUOTA_SHARE_MAX;
    let (advice, command) = match is_below_quota {
        true if should_disarm => (DISARM, facts.at_cluster(Some(witness), "etcdctl alarm disarm")),
        true => (BELOW, on_machine(member, "df -h")),
        false => shrink(facts, witness, if should_disarm { "; etcdctl alarm disarm" } else { "" }),
    };
    let rest = match command.contains("alarm disarm") {
        true => "",
        false => " If the alarm remains after space is freed, disarm it.",
    };
    let finding = finding
        .evidence(format!("{} This is reported by {}.", usage(probe), probe.url))
        .advise(format!("{advice}{rest}"), command);
    prefixes::with_largest(facts, finding)
}

pub(super) fn findings(facts: &Facts<'_>) -> Vec<Finding> {
    let cluster = facts.cluster;
    let mut findings = Vec::new();
    for member in cluster
        .responding()
        .filter(|member| member.probe.free_bytes().is_some_and(|free| free < FREE_BYTES_MIN))
    {
        findings.push(
            Finding::for_member(Condition::DiskLow, member, "has little free space")
                .evidence(usage(&member.probe))
                .advise("Free up space or enlarge the volume on its machine. A member with a full disk stops serving.", on_machine(member, "df -h")),
        );
    }
    findings.extend(cluster.responding().filter_map(|member| fragmented(facts, member)));
    // Report only the fullest member, since all members hold the same data. Report nothing without a quorum, because a
    // compaction requires one.
    let fullest =
        cluster.responding().max_by(|a, b| a.probe.quota_share().total_cmp(&b.probe.quota_share()));
    let Some(member) = fullest.filter(|_| facts.commits() != Some(false)) else { return findings };
    if member.probe.quota_share() > QUOTA_SHARE_MAX && cluster.alarms().is_empty() {
        let (advice, command) = shrink(facts, member, "");
        let predicate = format!(
            "has reached {:.0} % of its quota; at 100 % the cluster refuses writes",
            100.0 * member.probe.quota_share()
        );
        let finding = Finding::for_member(Condition::QuotaNear, member, &predicate)
            .evidence(usage(&member.probe))
            .advise(advice, command);
        findings.push(prefixes::with_largest(facts, finding));
    }
    findings.extend(no_compaction(facts, member));
    findings
}

fn fragmented(facts: &Facts<'_>, member: &Member) -> Option<Finding> {
    /// The threshold of the alert in etcd's mixin.
    const IN_USE_BYTES_MIN: u64 = 100 << 20;
    let status = member.status()?;
    let file = u64::try_from(status.db_size).ok()?;
    let in_use = u64::try_from(status.db_size_in_use).ok()?;
    (in_use > IN_USE_BYTES_MIN && in_use < file / 2).then(|| {
        Finding::for_member(Condition::DatabaseFragmented, member, "uses less than half of its database file")
            .evidence(format!("The file size is {}, of which {} are in use.", size(file), size(in_use)))
            .advise(
                "Defragmentation frees the rest. etched does this automatically, unless AutoDefrag is off or the \
                 disk has no room for a copy.",
                facts.at_all_members(member, "etcdctl endpoint status -w table"),
            )
    })
}

fn no_compaction(facts: &Facts<'_>, member: &Member) -> Option<Finding> {
    let probe = &member.probe;
    let (revision, compacted) = revisions(probe)?;
    let kept_revisions = revision - compacted;
    let keys = probe.value("etcd_debugging_mvcc_keys_total")?;
    let is_recent = |name| {
        probe.value(name).is_some_and(|time| facts.cluster.now as f64 - time < COMPACTED_RECENTLY)
    };
    // The metric for the time of the last compaction is reset by a restart.
    let started_recently = is_recent("process_start_time_seconds");
    let is_enabled = probe.value("etched_auto_compaction_enabled").map(|value| value == 1.0);
    let is_compacted = is_enabled == Some(true)
        || compacted > 0.0
            && (started_recently || is_recent("etcd_debugging_mvcc_db_compaction_last"));
    // etcd does not report its retention period, and first compacts only after that period has elapsed.
    let may_be_retained =
        is_enabled.is_none() && started_recently && probe.quota_share() <= QUOTA_SHARE_MAX;
    let is_large =
        kept_revisions >= HISTORY_REVISIONS_MAX || probe.quota_share() >= HISTORY_SHARE_MAX;
    let severity = if is_enabled.is_some() || probe.quota_share() >= HISTORY_SHARE_MAX {
        Warning
    } else {
        Note
    };
    let advice = match is_enabled {
        Some(_) => {
            "Automatic compaction is off. Set --auto-compaction-retention on all members, for example to 8h."
        }
        None => {
            "Check --auto-compaction-retention on all members. Set it, for example to 8h, or shorten it."
        }
    };
    (!is_compacted && !may_be_retained && is_large && kept_revisions > 2.0 * (keys + 1.0)).then(
        || {
            Finding::new(
                Condition::NoCompaction,
                "The history has not been compacted in the last day, and grows with each write.",
            )
            .severity(severity)
            .evidence(format!("Revisions kept: {kept_revisions}. Keys: {keys}. {}", usage(probe)))
            .advise(
                format!("{advice} The members then discard older revisions."),
                facts.at_all_members(member, "etcdctl endpoint status -w table"),
            )
        },
    )
}

/// Returns the current revision and the compact revision.
fn revisions(probe: &Probe) -> Option<(f64, f64)> {
    let reported = probe.status.as_ref().and(probe.header()).map(|header| header.revision as f64);
    let compacted = probe.value("etcd_debugging_mvcc_compact_revision").unwrap_or(0.0).max(0.0);
    Some((reported.or_else(|| probe.value("etcd_debugging_mvcc_current_revision"))?, compacted))
}

/// Returns the advice and the command for reducing quota usage. `suffix` is appended to the command if the member runs
/// etcd.
fn shrink(facts: &Facts<'_>, member: &Member, suffix: &str) -> (&'static str, String) {
    const COMPACT: &str = "This command permanently discards all old revisions; if that is not enough, delete keys \
                           first. To keep the history, raise --quota-backend-bytes instead.";
    const DELETE: &str =
        "The history is compacted. Delete keys and compact again, or raise --quota-backend-bytes.";
    const CURRENT: &str = "There is little history to discard. Delete keys and compact, or raise --quota-backend-bytes.";
    const DEFRAGMENT: &str = "Defragment all members; each one pauses while it is defragmented. If that is not \
                              enough, delete keys and compact first, or raise --quota-backend-bytes.";
    const RAISE: &str = "Another member has a larger quota, which leaves enough room. Give all members the same \
                         --quota-backend-bytes, and restart this one.";
    let probe = &member.probe;
    let has_room = |other: &Member| {
        other
            .probe
            .quota_bytes()
            .zip(probe.quota_bytes())
            .is_some_and(|(quota, own_quota)| quota > own_quota)
            && other.probe.quota_share() < QUOTA_SHARE_MAX
    };
    if facts.cluster.responding().any(has_room) {
        return (RAISE, facts.at_all_members(member, "etcdctl endpoint status -w table"));
    }
    // Discarding the history is not worth it if that frees less than a twentieth.
    if probe.is_etched()
        && let Some(total) = prefixes::usage(facts).and_then(|usage| usage.total.as_ref())
        && total.history_bytes < total.current_bytes / 20
    {
        return (CURRENT, facts.at_cluster(Some(member), "etchedutl du"));
    }
    let in_use = member.status().map(|status| status.db_size_in_use as f64);
    // etcd counts the free pages of its database file towards the quota. If less than half of the quota is actually in
    // use, defragmenting is enough and the history can be kept.
    let has_free_pages = !probe.is_etched()
        && in_use.zip(probe.quota_bytes()).is_some_and(|(used, quota)| used < quota as f64 / 2.0);
    let history =
        revisions(probe).filter(|(revision, compacted)| revision > compacted && !has_free_pages);
    let compact = history.map(|(revision, _)| format!("etcdctl compact --physical {revision}"));
    match (compact, probe.is_etched()) {
        (Some(compact), true) => (COMPACT, facts.at_cluster(Some(member), &compact)),
        (Some(compact), false) => {
            (COMPACT, facts.at_all_members(member, &format!("{compact} && etcdctl defrag{suffix}")))
        }
        (None, true) => (DELETE, facts.at_cluster(Some(member), "etchedutl console")),
        (None, false) => {
            (DEFRAGMENT, facts.at_all_members(member, &format!("etcdctl defrag{suffix}")))
        }
    }
}

fn usage(probe: &Probe) -> String {
    let quota = probe.quota_bytes().map(|quota| format!(" of {}", size(quota))).unwrap_or_default();
    let free = probe
        .free_bytes()
        .map(|free| format!(", and its disk has {} free", size(free)))
        .unwrap_or_default();
    format!(
        "The database uses {}{quota}{free}.",
        probe.used_bytes().map_or("an unknown size".to_owned(), size)
    )
}

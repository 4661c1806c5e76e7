//! Rules about alarms, the quota, the history and free space. The thresholds are those of the alerts.

use super::facts::Facts;
use crate::cluster::Member;
use crate::probe::Probe;
use crate::report::Finding;
use crate::report::Severity::{Critical, Warning};
use crate::text::size;

const QUOTA_SHARE_MAX: f64 = 0.8;
const FREE_BYTES_MIN: u64 = 500_000_000;
/// A history that nobody compacts is reported from this share of the quota, or from this many revisions.
const HISTORY_SHARE_MAX: f64 = 0.25;
const HISTORY_REVISIONS_MAX: f64 = 100_000.0;
/// For this many seconds after a compaction, somebody is taken to compact regularly.
const COMPACTED_RECENTLY: f64 = 86_400.0;

pub(super) fn alarms(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |(id, alarm): (u64, String)| {
        let member = facts.cluster.members.iter().find(|member| member.id() == id);
        let name = member.map(|member| format!(" ({})", member.name())).unwrap_or_default();
        let head = format!("Alarm {alarm} of member {id:x}{name}");
        let finding = match &*alarm {
            "NOSPACE" => {
                let probe = &member.filter(|it| it.responds()).or_else(|| facts.cluster.responding().next())?.probe;
                no_space(Finding::new("alarm-nospace", Critical, format!("{head}: the cluster takes no new data.")), probe)
            }
            _ => Finding::new("alarm-corrupt", Critical, format!("{head}: the cluster refuses writes, and reads can return wrong data."))
                .evidence("The status of the members lists this alarm.")
                .advise("Compare the members, remove the one that differs, and run etcdctl alarm disarm. Then add that member again, without its data.", "etcdctl endpoint hashkv --cluster"),
        };
        Some(member.into_iter().fold(finding, Finding::at))
    };
    facts.cluster.alarms().into_iter().filter_map(finding).collect()
}

fn no_space(finding: Finding, probe: &Probe) -> Finding {
    let is_below_quota = probe.quota_bytes().is_some() && share(probe) < QUOTA_SHARE_MAX;
    let (advice, command) = match is_below_quota {
        true => (
            "The store is well below this quota. Check the free space and the quota on that member's machine.",
            "df -h".to_owned(),
        ),
        false => shrink(probe),
    };
    let finding = finding.evidence(format!("{} This is reported by {}.", usage(probe), probe.url));
    match probe.is_etched() {
        true => finding.advise(
            format!(
                "{advice} If the alarm stays although there is space, run etcdctl alarm disarm."
            ),
            command,
        ),
        false => finding.advise(advice, format!("{command}; etcdctl alarm disarm")),
    }
}

pub(super) fn findings(facts: &Facts<'_>) -> Vec<Finding> {
    let (cluster, mut findings) = (facts.cluster, Vec::new());
    for member in cluster
        .responding()
        .filter(|it| it.probe.free_bytes().is_some_and(|free| free < FREE_BYTES_MIN))
    {
        findings.push(
            Finding::for_member("disk-low", Warning, member, "has little free space")
                .evidence(usage(&member.probe))
                .advise("Free or enlarge the volume on its machine. A member with a full disk stops serving.", "df -h"),
        );
    }
    // All members have the same data, and a compaction needs a quorum.
    let fullest = cluster.responding().max_by(|a, b| share(&a.probe).total_cmp(&share(&b.probe)));
    let Some(member) = fullest.filter(|_| facts.commits() != Some(false)) else { return findings };
    if share(&member.probe) > QUOTA_SHARE_MAX && cluster.alarms().is_empty() {
        let (advice, command) = shrink(&member.probe);
        let predicate = format!(
            "has reached {:.0} % of its quota; at 100 % the cluster refuses writes",
            100.0 * share(&member.probe)
        );
        findings.push(
            Finding::for_member("quota-near", Warning, member, &predicate)
                .evidence(usage(&member.probe))
                .advise(advice, command),
        );
    }
    findings.extend(no_compaction(facts, member));
    findings
}

fn no_compaction(facts: &Facts<'_>, member: &Member) -> Option<Finding> {
    let probe = &member.probe;
    let (revision, compacted) = revisions(probe)?;
    let (kept, keys) = (revision - compacted, probe.value("etcd_debugging_mvcc_keys_total")?);
    let is_recent = |name| {
        probe.value(name).is_some_and(|time| facts.cluster.now as f64 - time < COMPACTED_RECENTLY)
    };
    // A restart forgets the time of the last compaction.
    let is_compacted = probe.value("etched_auto_compaction_enabled") == Some(1.0)
        || compacted > 0.0
            && (is_recent("etcd_debugging_mvcc_db_compaction_last")
                || is_recent("process_start_time_seconds"));
    let is_large = kept >= HISTORY_REVISIONS_MAX || share(probe) >= HISTORY_SHARE_MAX;
    (!is_compacted && is_large && kept > 2.0 * (keys + 1.0)).then(|| {
        Finding::new("no-compaction", Warning, "Nobody compacts the history, so the store grows with each write.")
            .evidence(format!("Revisions kept: {kept}. Keys: {keys}. {}", usage(probe)))
            .advise(
                "Set --auto-compaction-retention on all members, for example to 8h. This command discards all old revisions now.",
                format!("etcdctl compact {revision}"),
            )
    })
}

/// The current revision, and that of the last compaction.
fn revisions(probe: &Probe) -> Option<(f64, f64)> {
    let told = probe.status.as_ref().and(probe.header()).map(|header| header.revision as f64);
    let compacted = probe.value("etcd_debugging_mvcc_compact_revision").unwrap_or(0.0).max(0.0);
    Some((told.or_else(|| probe.value("etcd_debugging_mvcc_current_revision"))?, compacted))
}

/// The advice and the command that lower what the quota counts.
fn shrink(probe: &Probe) -> (&'static str, String) {
    const COMPACT: &str = "This command discards all old revisions. If that is not enough, delete keys first, or raise --quota-backend-bytes.";
    const DELETE: &str =
        "The history is compacted. Delete keys and compact again, or raise --quota-backend-bytes.";
    match (revisions(probe).filter(|(revision, compacted)| revision > compacted), probe.is_etched())
    {
        (Some((revision, _)), true) => (COMPACT, format!("etcdctl compact --physical {revision}")),
        (Some((revision, _)), false) => {
            (COMPACT, format!("etcdctl compact --physical {revision} && etcdctl defrag --cluster"))
        }
        (None, true) => (DELETE, "etchedutl console".to_owned()),
        (None, false) => (
            "Defragment. If that is not enough, delete keys and compact first, or raise --quota-backend-bytes.",
            "etcdctl defrag --cluster".to_owned(),
        ),
    }
}

fn share(probe: &Probe) -> f64 {
    probe
        .used_bytes()
        .zip(probe.quota_bytes())
        .map_or(0.0, |(used, quota)| used as f64 / quota as f64)
}

fn usage(probe: &Probe) -> String {
    let quota = probe.quota_bytes().map(|quota| format!(" of {}", size(quota))).unwrap_or_default();
    let free = probe
        .free_bytes()
        .map(|free| format!(", and its disk has {} free", size(free)))
        .unwrap_or_default();
    format!(
        "The store has {}{quota}{free}.",
        probe.used_bytes().map_or("an unknown size".to_owned(), size)
    )
}

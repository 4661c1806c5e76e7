//! Describes the conditions that a member detects itself and exports in its metrics.

use std::collections::BTreeSet;

use etched_conditions::METRIC;

use super::facts::Facts;
use crate::cluster::Member;
use crate::report::Severity::{Critical, Note, Warning};
use crate::report::{Condition, Finding};
use crate::scrape::Sample;
use crate::text::printable;

/// Maximum number of conditions reported for one member. The rest are omitted.
const CONDITIONS_MAX: usize = 64;

pub(super) fn findings(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for member in facts.cluster.responding() {
        let conditions = member.probe.positive(METRIC).take(CONDITIONS_MAX);
        findings.extend(conditions.map(|sample| condition(facts, member, sample)));
        let settings = member.probe.positive("etched_setting_warning");
        let names: BTreeSet<_> = settings.map(|sample| sample.label("setting")).collect();
        findings.extend(names.into_iter().filter_map(|name| setting(facts, member, name)));
    }
    findings
}

fn condition(facts: &Facts<'_>, member: &Member, sample: &Sample) -> Finding {
    let id = sample.label("condition");
    let command = facts.log_command(Some(member));
    if let Some(condition) = Condition::parse(id)
        && let Some([predicate, evidence, advice]) = describe(condition)
    {
        return Finding::for_member(condition, member, predicate)
            .evidence(evidence)
            .advise(advice, command);
    }
    let severity =
        [Critical, Note].into_iter().find(|level| level.name() == sample.label("severity"));
    let predicate = format!("reports the condition {}", printable(id));
    Finding::for_member(Condition::UnknownCondition, member, &predicate)
        .severity(severity.unwrap_or(Warning))
        .evidence("This version of etchedutl does not recognise that condition.")
        .advise("Read the member's log, or use the etchedutl of the member's release.", command)
}

/// Returns the predicate of the summary, the evidence and the advice.
const fn describe(condition: Condition) -> Option<[&'static str; 3]> {
    Some(match condition {
        Condition::DirectoryGone => [
            "has lost a directory, and is about to exit",
            "Its data or WAL directory was deleted, moved, replaced or hidden by a mount. It accepts no writes.",
            "Put the directory back within 30 seconds, and do not stop any other member. If it was deleted, run etcdctl \
             snapshot save at this member before it exits. The member's log has the path.",
        ],
        Condition::FileGone => [
            "has lost a data file, and cannot start again with its data",
            "Its database, or a WAL segment that it needs, was deleted or moved while the member had it open.",
            "Do not stop any member yet. First run etcdctl snapshot save at this member. If the file was moved within its \
             file system, move it back, but never put back a copy. Otherwise replace the member, or restore the snapshot \
             if it is the only one. Its log has the path.",
        ],
        Condition::MembersForcedOut => [
            "has removed running members from its cluster",
            "It was started with --force-new-cluster. Enough of the removed voters have contacted it since to form a quorum with it.",
            "Keep all data directories, because each side may have writes that the other lacks. Remove the flag \
             (ETCD_FORCE_NEW_CLUSTER) from its settings, restart it directly, and then add the others as new members.",
        ],
        Condition::ForceNewCluster => [
            "will remove all other members when it restarts",
            "It was started with --force-new-cluster, and the cluster has other members.",
            "Remove the flag (ETCD_FORCE_NEW_CLUSTER) from its settings, and then restart that member directly. \
             status --wait and manage.sh restart fail until it has restarted.",
        ],
        Condition::TokenKeysUnusable => [
            "cannot load its changed token keys",
            "It still uses the previous contents of the key files in --auth-token.",
            "Correct the files, because the member cannot start with them. Its log has the error.",
        ],
        Condition::WalCannotGrow => [
            "cannot create its next WAL segment",
            "Its last attempt failed, for a reason other than a full disk.",
            "Correct the error in the member's log before the current segment is full.",
        ],
        Condition::MemoryLow => [
            "has too many keys for its memory limit",
            "Its key index alone needs half of the limit or more.",
            "Raise the limit, or delete keys and compact. The member's log has the sizes.",
        ],
        Condition::AuthDisabled => [
            "has a root password, but authentication is off",
            "The password does not enable it after \"etcdctl auth disable\", or on existing data.",
            "Every client has full access. Enable authentication, or remove the password.",
        ],
        _ => return None,
    })
}

/// Reports a setting that the member warns about. The severity is only `Note`, because each of these settings may be
/// intentional. For example, a member that was recovered as a single-member cluster often keeps its former flags.
/// `listen-peer-urls` is left to the link rules, because a proxy may forward the peer URL to a loopback port.
fn setting(facts: &Facts<'_>, member: &Member, name: &str) -> Option<Finding> {
    let finding = match name {
        "initial-cluster" => Finding::for_member(Condition::SettingIgnored, member, "is running as a single-member cluster")
            .evidence("Its --initial-cluster names several members, but its data directory was created for one."),
        "initial-advertise-peer-urls" => Finding::for_member(Condition::SettingIgnored, member, "advertises peer URLs that differ from the stored ones")
            .evidence("The other members use the stored peer URLs, not its --initial-advertise-peer-urls."),
        "unsafe-no-fsync" => Finding::for_member(Condition::FsyncDisabled, member, "can lose acknowledged writes in a power failure")
            .evidence("It runs with --unsafe-no-fsync."),
        _ => return None,
    };
    let advice = if name == "initial-advertise-peer-urls" {
        "Either the flag or the member list is wrong. Correct the flag, or correct the list with etcdctl member update. \
         The start of its log has the full command."
    } else {
        "If this is not intended, correct the setting. The start of its log has the details."
    };
    Some(finding.advise(advice, facts.log_command(Some(member))))
}

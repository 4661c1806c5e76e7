//! Rules about the quotas of prefixes, and the description of what fills the database.

use etched_proto::etchedpb as pb;
use etched_proto::keys::{describe, display};

use super::facts::{Facts, listed, names};
use crate::cluster::Member;
use crate::details::Answer;
use crate::report::{Condition, Finding};
use crate::text::size;

/// The share of a prefix's quota from which it is reported. Matches the `EtcdPrefixQuotaLow` alert.
const SHARE_MAX: f64 = 0.8;
const LIST: &str = "etchedutl quota list";

pub(super) fn findings(facts: &Facts<'_>) -> Vec<Finding> {
    // A member that lags may still have a quota that was raised or removed.
    let answers = facts.cluster.responding();
    let newest = answers
        .filter_map(|member| Some((member, member.probe.details.quotas.received()?)))
        .max_by_key(|(_, answer)| answer.header.as_ref().map(|header| header.revision));
    let Some((member, answer)) = newest else { return Vec::new() };
    let unreadable = answer.is_unreadable.then(|| {
        Finding::new(
            Condition::PrefixQuotasUnreadable,
            "The stored quotas of prefixes cannot be read, so none is enforced.",
        )
        .evidence(format!(
            "{} reports this. Another program may have overwritten their key.",
            member.name()
        ))
        .advise(
            "Set the quotas again with etchedutl quota set.",
            facts.at_cluster(Some(member), LIST),
        )
    });
    let lax = Vec::from_iter(facts.cluster.responding().filter(|other| {
        matches!(other.probe.details.quotas, Answer::Unsupported) && !other.probe.is_proxy()
    }));
    let unenforced = (!answer.quotas.is_empty() && !lax.is_empty()).then(|| {
        Finding::new(
            Condition::PrefixQuotasUnenforced,
            format!("The quotas of prefixes are not enforced by {}.", names(&lax)),
        )
        .evidence("etcd, and etched up to 0.1.4, accept every write that is sent to them.")
        .advise(
            "Upgrade those members. Until then, keep them out of the endpoints of limited clients.",
            facts.at_cluster(Some(member), LIST),
        )
    });
    [unreadable, unenforced, near(facts, member, &answer.quotas)].into_iter().flatten().collect()
}

fn near(facts: &Facts<'_>, member: &Member, quotas: &[pb::QuotaUsage]) -> Option<Finding> {
    let shares = quotas.iter().filter_map(|quota| {
        let used = quota.used.as_ref()?;
        let bytes = used.current_bytes as f64 + used.history_bytes as f64;
        Some((bytes / quota.limit_bytes.max(1) as f64, used, quota.limit_bytes))
    });
    let mut full = Vec::from_iter(shares.filter(|(share, ..)| *share >= SHARE_MAX));
    full.sort_by(|a, b| b.0.total_cmp(&a.0));
    let (share, fullest, _) = full.first()?;
    let summary = format!(
        "The prefix {} has reached {:.0} % of its quota; from 100 % on, its writes are refused.",
        display(&fullest.name),
        (100.0 * share).floor()
    );
    let evidence = full.iter().map(|(_, used, limit)| {
        format!("A quota of {} limits {}.", size(*limit), describe(used, size))
    });
    Some(Finding::new(Condition::PrefixQuotaNear, summary).evidence(listed(evidence)).advise(
        "Find the largest keys with etchedutl du PREFIX. Delete keys and compact, or raise the limit with etchedutl \
         quota set PREFIX SIZE.",
        facts.at_cluster(Some(member), LIST),
    ))
}

/// Returns the sizes of all keys, from any member that has reported them.
pub(super) fn usage<'c>(facts: &Facts<'c>) -> Option<&'c pb::UsageResponse> {
    facts.cluster.responding().find_map(|member| member.probe.details.usage.received())
}

/// Adds what fills the database to a finding about its quota.
pub(super) fn with_largest(facts: &Facts<'_>, mut finding: Finding) -> Finding {
    let is_denied = |member: &Member| matches!(member.probe.details.usage, Answer::Denied);
    if let Some(largest @ [first, ..]) = usage(facts).map(|usage| &*usage.largest) {
        finding.evidence += &format!(" The largest part is {}.", describe(first, size));
        if let [_, .., last] = largest {
            finding.evidence += &format!(" It contains {}.", describe(last, size));
        }
        finding.advice += " etchedutl du lists what uses the space.";
    } else if facts.cluster.responding().any(is_denied) {
        finding.advice +=
            " To find the largest prefix, run etchedutl du as a user who may read all keys.";
    }
    finding
}

//! The rule about settings that should agree. The members say which those are, so a newer release can add some.

use std::collections::BTreeMap;

use super::facts::{Facts, names, sentences};
use crate::cluster::Member;
use crate::report::{Condition, Finding};
use crate::text::printable;

/// Maximum number of settings read per member. A member reports fewer.
const SETTINGS_MAX: usize = 64;

pub(super) fn findings(facts: &Facts<'_>) -> Vec<Finding> {
    let mut settings: BTreeMap<String, BTreeMap<String, Vec<&Member>>> = BTreeMap::new();
    for member in facts.cluster.responding() {
        for (name, value) in settings_of(member) {
            settings.entry(name).or_default().entry(value).or_default().push(member);
        }
    }
    settings.retain(|_, values| values.len() > 1);
    if settings.is_empty() {
        return Vec::new();
    }
    let list = Vec::from_iter(settings.keys().cloned()).join(", ");
    let evidence = settings.iter().map(|(name, values)| {
        let values = values.iter().map(|(value, members)| format!("{value} at {}", names(members)));
        format!("{name} is {}.", Vec::from_iter(values).join("; "))
    });
    let summary = format!("The members have different settings: {list}.");
    vec![Finding::new(Condition::SettingsDiffer, summary).evidence(sentences(evidence)).advise(
        "This is normal during a rolling change. Otherwise, give all members the same values and restart them. With \
         etchedutl cluster, put the values in settings.env, and remove other values from /etc/etched.env.",
        "sh CLUSTER_DIR/manage.sh restart",
    )]
}

/// Returns the names and values that a member reports. etcd and older releases report only their quota.
fn settings_of(member: &Member) -> Vec<(String, String)> {
    let Some(description) = member.probe.details.description.received() else {
        let quota = member.probe.quota_bytes();
        return Vec::from_iter(
            quota.map(|bytes| ("quota-backend-bytes".into(), bytes.to_string())),
        );
    };
    let settings = description.settings.iter().take(SETTINGS_MAX);
    settings.map(|setting| (printable(&setting.name), printable(&setting.value))).collect()
}

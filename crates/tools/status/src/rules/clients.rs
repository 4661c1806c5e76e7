//! The rule about connected clients that will be locked out. An open connection outlives its certificate and its CA, so
//! such a client works until it or the member restarts.

use std::collections::{BTreeMap, BTreeSet};

use super::facts::{Facts, listed};
use crate::report::{Condition, Finding};
use crate::text::{date, printable};

pub(super) fn findings(facts: &Facts<'_>) -> Vec<Finding> {
    // The addresses and members of each certificate. Refused ones sort first.
    let mut clients: BTreeMap<_, [BTreeSet<String>; 2]> = BTreeMap::new();
    for member in facts.cluster.responding() {
        let Some(sample) = member.probe.details.clients.received() else { continue };
        for found in &sample.certificates {
            let key = (found.refusal.is_empty(), found.expires_at, &found.name, &found.refusal);
            let [addresses, members] = clients.entry(key).or_default();
            addresses.extend(found.addresses.iter().map(|address| printable(address)));
            members.insert(member.name());
        }
    }
    let Some((_, _, first, _)) = clients.keys().next() else { return Vec::new() };
    let others = if clients.len() > 1 { " and others" } else { "" };
    let summary = format!(
        "The connected client \"{}\"{others} will be unable to reconnect.",
        printable(first)
    );
    let evidence = clients.iter().map(|((_, expiry, name, refusal), places)| {
        let [addresses, members] = places.clone().map(|names| Vec::from_iter(names).join(", "));
        let fault = match refusal.is_empty() {
            true => format!("is valid only until {}", date(*expiry)),
            false => format!("would be refused now: {}", printable(refusal)),
        };
        format!("The certificate of \"{}\" ({addresses}, at {members}) {fault}.", printable(name))
    });
    vec![Finding::new(Condition::ClientLockout, summary).evidence(listed(evidence)).advise(
        "Give each client a current certificate and make it reconnect, before you restart a member.",
        facts.at_cluster(None, "etchedutl top"),
    )]
}

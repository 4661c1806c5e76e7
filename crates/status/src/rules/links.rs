//! Rules about the connections between members.

use super::facts::{Facts, sentences};
use crate::cluster::{LinkFault, Member};
use crate::report::Finding;
use crate::report::Severity::{Critical, Warning};
use crate::state::State;
use crate::text::printable;

pub(super) fn cut_off(facts: &Facts<'_>, member: &Member) -> Finding {
    let finding =
        Finding::for_member("member-cut-off", Critical, member, "is cut off from the leader");
    let others = facts.cluster.members.iter().filter(|other| other.id() != member.id());
    let broken: Vec<_> = others.filter(|other| !facts.link(member, other).is_empty()).collect();
    let peer = if let [only] = broken[..] { Some(only.name()) } else { None };
    explain(facts, member, Finding { peer, ..finding }, facts.links(member))
}

/// The broken links between members that have no finding of their own. The end with more of them is named first.
pub(super) fn faults(facts: &Facts<'_>) -> Vec<Finding> {
    let mut members =
        facts.members(|it| matches!(it, State::Serving | State::Running | State::NoLeader));
    members
        .sort_by_cached_key(|it| (facts.links(it).len(), facts.cluster.leader() != Some(it.id())));
    let mut findings = Vec::new();
    while let Some(member) = members.pop() {
        for peer in &members {
            let faults = facts.link(member, peer);
            if !faults.is_empty() {
                let predicate = format!("has a broken link with {}", peer.title());
                let finding = Finding::for_member("link-broken", Warning, member, &predicate);
                findings.push(explain(
                    facts,
                    member,
                    Finding { peer: Some(peer.name()), ..finding },
                    faults,
                ));
            }
        }
    }
    findings
}

fn explain(
    facts: &Facts<'_>,
    member: &Member,
    mut finding: Finding,
    faults: Vec<(LinkFault, String)>,
) -> Finding {
    let advice = if faults.iter().any(|(fault, _)| *fault == LinkFault::Tls) {
        finding.id = "peer-certificate";
        "Install the current peer certificate and CAs on its machine. Its log there says which one is refused.".to_owned()
    } else {
        let urls = printable(&member.listed.peer_ur_ls.join(", "));
        let others = finding.peer.as_deref().unwrap_or("the other members");
        let place = if urls.is_empty() { "its peer URL" } else { &urls };
        format!(
            "Check the firewalls, routes and peer certificates between {place} and {others}, in both directions. \
             The log on its machine has the errors."
        )
    };
    let evidence = match faults.is_empty() {
        true => "It knows no leader, but another member does.".to_owned(),
        false => sentences(faults.into_iter().map(|(_, text)| text)),
    };
    finding.evidence(evidence).advise(advice, facts.log_command(Some(member)))
}

//! Rules about the connections between members.

use super::facts::{Facts, sentences};
use crate::cluster::{LinkFault, Member};
use crate::probe::ALL;
use crate::report::{Condition, Finding};
use crate::state::State;
use crate::text::printable;

pub(super) fn cut_off(facts: &Facts<'_>, member: &Member) -> Finding {
    let predicate =
        match facts.cluster.faults_towards(member.id()).contains(&LinkFault::OtherCluster) {
            true => "has a server with a different cluster ID at its peer URL",
            false => "is cut off from the leader",
        };
    let finding = Finding::for_member(Condition::MemberCutOff, member, predicate);
    let others = facts.cluster.members.iter().filter(|other| other.id() != member.id());
    let broken: Vec<_> = others.filter(|other| !facts.link(member, other).is_empty()).collect();
    let peer = if let [single] = broken[..] { Some(single.name()) } else { None };
    explain(facts, member, Finding { peer, ..finding }, facts.links(member))
}

/// Reports broken links between members that have no finding of their own. Of the two ends of a link, the member with
/// more broken links is listed first.
pub(super) fn faults(facts: &Facts<'_>) -> Vec<Finding> {
    let mut members =
        facts.members(|state| matches!(state, State::Serving | State::Running | State::NoLeader));
    members.sort_by_cached_key(|member| {
        let is_refused = facts.cluster.faults_towards(member.id()).contains(&LinkFault::Refused);
        (facts.links(member).len(), is_refused, facts.cluster.leader() != Some(member.id()))
    });
    let mut findings = Vec::new();
    while let Some(member) = members.pop() {
        for peer in &members {
            let faults = facts.link(member, peer);
            if !faults.is_empty() {
                let predicate = format!("has a broken link with {}", peer.title());
                let finding = Finding::for_member(Condition::LinkBroken, member, &predicate);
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

/// Reports the first member that another cluster contacts during the observation. A member redials its peers ten times
/// per second, so the finding lasts as long as the sender runs. `cluster-id-mismatch` takes precedence, because it names
/// the address of the other cluster.
pub(super) fn other_cluster(facts: &Facts<'_>) -> Vec<Finding> {
    let cluster = facts.cluster;
    let leads_to_other_cluster =
        |member: &Member| cluster.faults_towards(member.id()).contains(&LinkFault::OtherCluster);
    if cluster.members.iter().any(leads_to_other_cluster) {
        return Vec::new();
    }
    let finding = |member: &Member| {
        let condition = Condition::ContactedByOtherCluster;
        let rejected = member.probe.growth("etched_other_cluster_requests_total", ALL);
        (rejected > 0.0).then(|| {
            let advice = format!(
                "The sender may be a single stale machine. After a recovery or a restore, check whether the old \
                 members are running, because a majority of them accepts writes as a second cluster. See {}.",
                condition.manual()
            );
            Finding::for_member(condition, member, "is being contacted by a member of another cluster")
                .evidence(format!("Raft requests with another cluster ID during this check: {rejected}. The log has \
                    the sender's IDs, under \"request cluster ID mismatch\"."))
                .advise(advice, facts.log_command(Some(member)))
        })
    };
    cluster.responding().find_map(finding).into_iter().collect()
}

/// Whether all links between these members work.
pub(super) fn are_intact(facts: &Facts<'_>, members: &[&Member]) -> bool {
    members.iter().enumerate().all(|(index, member)| {
        members[..index].iter().all(|other| facts.link(member, other).is_empty())
    })
}

/// Whether the server at this member's peer URL responded to the other members, but the link failed for a known reason.
pub(super) fn is_rejected(facts: &Facts<'_>, member: &Member) -> bool {
    facts.cluster.faults_towards(member.id()).into_iter().any(|fault| rejection(fault).is_some())
}

/// Returns the finding's ID and advice, if the fault identifies its cause.
fn rejection(fault: LinkFault) -> Option<(Condition, &'static str)> {
    Some(match fault {
        LinkFault::Tls => (
            Condition::PeerCertificate,
            "Install the current peer certificate and CAs on the member's machine, and check that the member listens \
             with the scheme of its peer URL. Its log shows what was rejected.",
        ),
        LinkFault::OtherCluster => (
            Condition::ClusterIdMismatch,
            "A new cluster gets its ID from --initial-cluster and --initial-cluster-token, so compare these on all members. \
             If they are equal, check whether that server has the data directory of another cluster, or has taken over the address.",
        ),
        LinkFault::Version => (
            Condition::VersionIncompatible,
            "Install a release that supports the cluster version on the member's machine. The member's log shows both \
             versions.",
        ),
        LinkFault::Refused | LinkFault::Disconnected | LinkFault::Silent => return None,
    })
}

fn explain(
    facts: &Facts<'_>,
    member: &Member,
    mut finding: Finding,
    faults: Vec<(LinkFault, String)>,
) -> Finding {
    let advice = match faults.iter().find_map(|(fault, _)| rejection(*fault)) {
        Some((condition, advice)) => {
            finding.id = condition.id();
            finding.manual = condition.manual();
            advice.to_owned()
        }
        None => network_advice(facts, member, finding.peer.as_deref()),
    };
    let evidence = match faults.is_empty() {
        true if member.probe.has_leader() == Some(true) => {
            "It reports that its leader does not respond.".to_owned()
        }
        true => "This member sees no leader, but another member does.".to_owned(),
        false => sentences(faults.into_iter().map(|(_, text)| text)),
    };
    finding.evidence(evidence).advise(advice, facts.log_command(Some(member)))
}

fn network_advice(facts: &Facts<'_>, member: &Member, peer: Option<&str>) -> String {
    let urls = printable(&member.listed.peer_urls.join(", "));
    let peer_urls = if urls.is_empty() { "its peer URL" } else { &urls };
    let faults = facts.cluster.faults_towards(member.id());
    let is_explained_by = |setting| {
        let mut warnings = member.probe.positive("etched_setting_warning");
        !faults.is_empty() && warnings.any(|warning| warning.label("setting") == setting)
    };
    if is_explained_by("listen-peer-urls") {
        return format!(
            "It listens for peers only on loopback. Unless a proxy should forward {peer_urls} there, add that address to its \
             --listen-peer-urls (ETCD_LISTEN_PEER_URLS), and restart it."
        );
    }
    if is_explained_by("initial-advertise-peer-urls") {
        return format!(
            "The other members dial {peer_urls}, but its --initial-advertise-peer-urls differ. If its address or scheme has \
             changed, update the stored URL with the command at the start of its log. Otherwise check the firewalls."
        );
    }
    let others = peer.unwrap_or("the other members");
    format!(
        "Check that it listens at {peer_urls} (--listen-peer-urls). Then check the DNS names, firewalls, routes and peer \
         certificates between it and {others}, in both directions. The log on its machine has the errors."
    )
}

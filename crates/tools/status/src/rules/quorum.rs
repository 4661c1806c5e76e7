//! Rules about the cluster as a whole: its endpoints, its quorum and its list of members.

use std::collections::BTreeSet;

use super::commands::{DISK_LOAD, on_machine};
use super::facts::{Facts, names, sentences};
use crate::cluster::{MEMBERS_MAX, Member};
use crate::probe::{Failure, Probe};
use crate::report::Severity::{Note, Warning};
use crate::report::{Condition, Finding};
use crate::state::State;
use crate::text::printable;

const LIST_MEMBERS: &str = "etcdctl member list -w table";

pub(super) fn outages(facts: &Facts<'_>) -> Vec<Finding> {
    let outage = if !facts.cluster.probes.iter().any(Probe::responds)
        && facts.cluster.responding().next().is_none()
    {
        Some(no_response(facts))
    } else if facts.commits() == Some(false) && facts.lacks_quorum() {
        Some(no_quorum(facts))
    } else {
        no_progress(facts)
    };
    separate_clusters(facts).or_else(|| different_lists(facts)).into_iter().chain(outage).collect()
}

/// Describes why an endpoint is unusable. The metrics port reports the state of a member in standby.
fn describe(probe: &Probe) -> String {
    let Some(state) = probe.positive("etched_member_state").next() else {
        return probe.no_response_reason();
    };
    let state = printable(&format!("{} {}", state.label("state"), state.label("reason")));
    format!("{} returned only metrics, which report the state \"{}\".", probe.url, state.trim())
}

fn no_response(facts: &Facts<'_>) -> Finding {
    let probes = &facts.cluster.probes;
    let finding = Finding::new(Condition::NoAnswer, "No member answers.")
        .evidence(sentences(probes.iter().map(describe)));
    if probes.iter().any(|probe| matches!(probe.failure, Some(Failure::Tls(_)))) {
        return finding.advise(
            "Correct the flags or variables for TLS, or the certificates of the members. If \
             \"etchedutl cluster\" issued a certificate that has expired, run \"etchedutl cluster renew\", \
             and then \"manage.sh install\".",
            "etchedutl status --help",
        );
    }
    finding.advise(
        "Check --endpoints, and list all members in it. If a member has stopped, is waiting or has run out of file descriptors, its log gives the reason.",
        facts.log_command(None),
    )
}

fn no_quorum(facts: &Facts<'_>) -> Finding {
    let voters = facts.cluster.voters();
    let quorum = facts.cluster.quorum();
    let out = facts.voters(State::is_unavailable);
    let available = voters - out.len();
    let summary = format!(
        "The quorum is lost: {available} of {voters} voting members are operational, but a quorum requires {quorum}."
    );
    // From the minority side of a partition, the members of the majority appear unresponsive.
    let is_silent =
        |member: &&&Member| !member.responds() && member.probe.failure != Some(Failure::Refused);
    let partition = match out.iter().filter(is_silent).count() >= quorum {
        true => {
            " If this is a network partition, they may still have a quorum among themselves, so check from their side first."
        }
        false => "",
    };
    let advice = format!(
        "Bring back {} of {}, as described in their findings.{partition} No member can be removed or added until \
         then. If that is not possible, stop all members, beginning with those that have no data, and run etchedutl \
         recover on their data directories.",
        quorum - available,
        names(&out)
    );
    let states =
        facts.states.iter().map(|(member, state)| format!("{}: {}.", member.name(), state.name()));
    Finding::new(Condition::NoQuorum, summary)
        .evidence(sentences(states))
        .advise(advice, facts.wait_command())
}

fn no_progress(facts: &Facts<'_>) -> Option<Finding> {
    let leaderless = facts.members(|state| state == State::NoLeader);
    if !leaderless.is_empty() {
        let links: BTreeSet<_> = leaderless
            .iter()
            .flat_map(|member| facts.links(member))
            .map(|(_, text)| text)
            .collect();
        let evidence = format!("No leader is known to {}.", names(&leaderless));
        let finding =
            Finding::new(Condition::NoLeader, "None of the responding members has a leader.");
        return Some(finding.evidence(sentences([evidence].into_iter().chain(links))).advise(
            "An election takes a few seconds. If this persists, check that the members are running, and check their \
             disks and the network between their peer URLs. If a member is missing from the table, list all members \
             in --endpoints.",
            facts.wait_command(),
        ));
    }
    let subject = facts.leader().or(facts.cluster.members.first())?;
    (facts.commits() == Some(false)).then(|| {
        Finding::new(
            Condition::WritesStalled,
            "The cluster has a leader, but completes no requests.",
        )
        .evidence(format!(
            "Writes or linearizable reads are stalled on {}.",
            names(&facts.voters(|state| !state.is_unavailable()))
        ))
        .advise(
            "Check the disks on the machines of all members, and then the network between them.",
            on_machine(subject, DISK_LOAD),
        )
    })
}

/// Whether this server's member list contains a peer URL of the cluster. This check is needed because, through a
/// tunnel, a member's client URL can lead to any server.
fn shares_peer_url(facts: &Facts<'_>, probe: &Probe) -> bool {
    let mut urls =
        probe.list.iter().flat_map(|list| &list.members).flat_map(|member| &member.peer_urls);
    urls.any(|url| facts.cluster.members.iter().any(|member| member.listed.peer_urls.contains(url)))
}

/// Reports endpoints that belong to different clusters. URLs are compared as well as IDs, because standalone members
/// started with the default peer URL have the same IDs. `--force-new-cluster` also keeps the cluster ID.
fn separate_clusters(facts: &Facts<'_>) -> Option<Finding> {
    let is_related =
        |probe: &&Probe| !probe.is_proxy() && (probe.is_given || shares_peer_url(facts, probe));
    let probes: Vec<&Probe> = facts.cluster.probes.iter().filter(is_related).collect();
    let is_split = probes.iter().any(|probe| {
        probes.iter().any(|other| probe.leader() != other.leader() && probe.contradicts(other))
    });
    let lists: Vec<_> = probes
        .iter()
        .filter_map(|probe| {
            Some((&probe.url, probe.header()?.cluster_id, &probe.list.as_ref()?.members))
        })
        .collect();
    let (_, first_id, first) = lists.first()?;
    let lists_differ = lists.iter().any(|(_, id, list)| {
        id != first_id || list.len() == 1 && first.len() == 1 && list != first
    });
    let evidence = lists.iter().map(|(url, id, list)| {
        let urls: Vec<_> = list.iter().flat_map(|member| member.client_urls.clone()).collect();
        format!("{url} is in cluster {id:x}, which consists of {}.", printable(&urls.join(", ")))
    });
    (lists_differ || is_split).then(|| {
        Finding::new(Condition::SeparateClusters, "The endpoints belong to separate clusters, with separate data. This report is about one of them.")
            .evidence(sentences(evidence))
            .advise(
                "Correct the endpoints. If these should be one cluster, as when old members return after a recovery, each may \
                 have writes that the other lacks. Before you follow any other finding, stop the clients and save a snapshot \
                 of each. Keep one, and copy the keys that it lacks to it. Then stop and disable the other members, move their \
                 data directories aside, and add them as new members.",
                facts.at_given_endpoints("etcdctl endpoint status -w table"),
            )
    })
}

/// Reports members that disagree about the membership. Skips etcd 3.4, whose member list is never linearizable.
fn different_lists(facts: &Facts<'_>) -> Option<Finding> {
    let is_current = |member: &&Member| {
        member.probe.reads.succeed()
            && member.status().is_some_and(|status| !status.version.starts_with("3.4."))
    };
    let current = || facts.cluster.members.iter().filter(is_current);
    let lists_differ =
        current().any(|candidate| current().any(|other| candidate.probe.contradicts(&other.probe)));
    let evidence = current().map(|member| {
        let listed = member.probe.list.iter().flat_map(|list| &list.members).take(MEMBERS_MAX);
        let ids: Vec<_> = listed.map(|entry| format!("{:x}", entry.id)).collect();
        format!("{} lists {}.", member.title(), ids.join(", "))
    });
    lists_differ.then(|| {
        Finding::new(Condition::MemberListsDiffer, "The members have different member lists, so they may disagree about the quorum. This report uses one of the lists.")
            .evidence(sentences(evidence))
            .advise(
                "Before you follow any other finding, save a snapshot and decide which list is right. Replace each \
                 member with a wrong list, one at a time: remove it and add it again through a member with the right \
                 list, and start it with an empty directory. Replaying the WAL with a different --max-learners can \
                 cause this, so set that flag to the value that was used when the members were added.",
                facts.at_cluster(None, LIST_MEMBERS),
            )
    })
}

/// Reports an endpoint that is not a member and returned no member list. [`separate_clusters`] cannot detect this case.
/// The server may have been removed, or may never have had a quorum.
fn foreign_endpoint(facts: &Facts<'_>, probe: &Probe) -> Option<Finding> {
    let id =
        probe.member_id().filter(|_| probe.is_given && probe.responds() && probe.list.is_none())?;
    facts.cluster.members.iter().all(|member| member.id() != id).then(|| {
        let summary = format!("The server at {} is not a member of this cluster.", probe.url);
        Finding::new(Condition::EndpointNotMember, summary)
            .evidence(format!("Its ID {id:x} is not in the member list."))
            .advise(
                "Correct the endpoints. If it should be a member, check whether it was removed, and compare its \
                 --initial-cluster and --initial-cluster-token with those of the others.",
                facts.at_cluster(None, LIST_MEMBERS),
            )
    })
}

pub(super) fn risks(facts: &Facts<'_>) -> Vec<Finding> {
    let cluster = facts.cluster;
    let mut findings = Vec::new();
    for probe in cluster.stray_endpoints().filter(|_| cluster.responding().next().is_some()) {
        let finding = Finding::new(
            Condition::EndpointUnreachable,
            format!("The endpoint {} does not answer.", probe.url),
        );
        findings.push(finding.evidence(describe(probe)).advise(
            "Check the server behind it, or remove it from the endpoints of all clients.",
            facts.at_cluster(None, LIST_MEMBERS),
        ));
    }
    if !cluster.is_listed || facts.commits() != Some(true) {
        return findings;
    }
    findings.extend(cluster.probes.iter().filter_map(|probe| foreign_endpoint(facts, probe)));
    let voters = cluster.voters();
    // A cluster with 3, 5 or 7 voters gains no fault tolerance from a promotion, so its learner may be a standby.
    let severity = if voters >= 3 && !voters.is_multiple_of(2) { Note } else { Warning };
    for learner in facts
        .members(|state| state == State::Serving)
        .into_iter()
        .filter(|member| member.listed.is_learner)
    {
        findings.push(
            Finding::for_member(
                Condition::Learner,
                learner,
                "has caught up, but is still a learner",
            ).severity(severity)
            .evidence("It cannot vote, and rejects most requests.")
            .advise(
                "Promote the learner if it is meant to vote. If authentication is enabled, send this command to the leader.",
                facts.at_cluster(
                    facts.leader(),
                    &format!("etcdctl member promote {:x}", learner.id()),
                ),
            ),
        );
    }
    if voters.is_multiple_of(2) {
        findings.push(
            Finding::new(
                Condition::EvenVoters,
                format!("The cluster has an even number of voters, {voters}."),
            )
            .evidence(format!(
                "It needs {} of them, so it survives no more failures than a cluster of {}.",
                cluster.quorum(),
                voters - 1
            ))
            .advise(
                "Add or promote one more member, or remove one.",
                facts.at_cluster(None, LIST_MEMBERS),
            ),
        );
    }
    findings
}

//! Reports one finding for each member that is not serving. A membership change is advised only if the cluster has the
//! quorum to commit it.

use etched_conditions::{Impairment, WaitReason};

use super::commands::{DISK_LOAD, on_machine};
use super::facts::{Facts, names, sentences};
use super::{links, speed};
use crate::cluster::{LinkFault, Member};
use crate::probe::{Failure, HANG};
use crate::report::{Condition, Finding};
use crate::state::{State, is_receiving_snapshot};
use crate::text::{date, printable};

/// How long a completed repair continues to be reported, in seconds.
const REPAIR_NOTICE: f64 = 86_400.0;

pub(super) fn faults(facts: &Facts<'_>) -> Vec<Finding> {
    if facts.cluster.responding().next().is_none() {
        return Vec::new();
    }
    facts.states.iter().filter_map(|(member, state)| fault(facts, member, *state)).collect()
}

/// Reports an advertised client URL that fails, if the user specified it and so expects it to work from here.
fn unreachable_port(facts: &Facts<'_>, member: &Member) -> Option<Finding> {
    let probe = &member.probe;
    let has_failed = probe.failure.is_some() || probe.age >= HANG;
    (probe.is_given && member.has_url(&probe.url) && has_failed).then(|| {
        Finding::for_member(Condition::ClientPortUnreachable, member, "cannot be reached at its client URL")
            .evidence(probe.no_response_reason())
            .advise(
                "If the member has just started, wait. Otherwise compare its --listen-client-urls with its \
                 --advertise-client-urls, and check the network from here to that URL.",
                facts.log_command(Some(member)),
            )
    })
}

fn refused_token(facts: &Facts<'_>, member: &Member) -> Option<Finding> {
    let refusal = member.probe.token_refusal.as_ref()?;
    Some(
        Finding::for_member(Condition::TokenRefused, member, "rejects a token issued by another member")
            .evidence(refusal)
            .advise(
                "Clients that log in at one member fail at the other. Compare --auth-token, its key files and the \
                 clocks of both members.",
                facts.log_command(Some(member)),
            ),
    )
}

fn fault(facts: &Facts<'_>, member: &Member, state: State<'_>) -> Option<Finding> {
    let finding = |id, predicate| Finding::for_member(id, member, predicate);
    Some(match state {
        State::NoLeader => return None,
        State::Serving | State::Running => refused_token(facts, member)?,
        State::Unseen => unreachable_port(facts, member)?,
        // Report nothing, because this member is only waiting for the other members.
        State::Stalled | State::CutOff if facts.commits() == Some(false) && facts.lacks_quorum() => return None,
        State::CutOff => links::cut_off(facts, member),
        State::Down | State::Hangs | State::NotStarted if links::is_rejected(facts, member) => links::cut_off(facts, member),
        State::Down | State::Hangs | State::NotStarted => absent(facts, member, state),
        State::Slow => speed::slow_member(member, format!("The other members receive its messages. {}", member.probe.no_response_reason())),
        State::Silent => Finding::for_member(Condition::ClientPortSilent, member, "takes part in the cluster, but does not answer at its client URL")
            .evidence(format!("The other members receive its messages. {}", member.probe.no_response_reason()))
            .advise(
                "After it starts, a member does not answer clients until it has caught up, so wait, and do not stop \
                 any other member. If this persists, read the member's log, and check its open file limit and any \
                 proxy in front of that URL.",
                facts.wait_command(),
            ),
        State::Stalled => stalled(facts, member),
        State::CatchingUp => catching_up(facts, member),
        State::Waiting(label) => waiting(facts, member, label),
        State::Repairing => finding(Condition::MemberRepairing, "is under repair")
            .evidence("The member has asked another member for a copy of the database or for a new member ID.")
            .advise("Leave the member running, and do not stop any other member. If this persists, its log shows what \
                it is waiting for.", facts.wait_command()),
        State::DiskHangs => finding(Condition::DiskHangs, "has a stalled disk")
            .evidence(format!("A WAL write has been pending for {:.0} s.", member.probe.write_pending_seconds()))
            .advise("Check the volume on the member's machine. The member resumes when the disk recovers; a restart does not help.", on_machine(member, DISK_LOAD)),
        State::TlsFails => finding(Condition::ClientCertificate, "fails the TLS handshake with this client")
            .evidence(member.probe.no_response_reason())
            .advise(
                "Another member accepts the same TLS settings. If this URL reaches the member from here, install the \
                 current certificate and CAs on its machine; with etchedutl cluster, run its install.sh again. The \
                 member's log shows what it rejects.",
                facts.log_command(Some(member)),
            ),
    })
}

fn absent(facts: &Facts<'_>, member: &Member, state: State<'_>) -> Finding {
    let is_refused = member.probe.failure == Some(Failure::Refused)
        || facts.cluster.faults_towards(member.id()).contains(&LinkFault::Refused);
    let (id, predicate, advice, verb) = match state {
        State::NotStarted => (
            Condition::MemberNotStarted,
            "is listed, but has never joined the cluster",
            "Start it on its machine; a member that was added needs --initial-cluster-state existing. If it is \
             already running, read its log, and compare its --initial-cluster and --initial-cluster-token with those \
             of the others.",
            // Suggest no systemctl command, because the peer URL may be mistyped and lead to a machine of another
            // cluster.
            None,
        ),
        State::Hangs => (
            Condition::MemberHangs,
            "does not answer",
            "Check its machine, its CPU limit, its disk, the network and its peer certificate. Unless its log shows that it is \
             starting, restart it there.",
            Some("restart"),
        ),
        _ if !is_refused => (
            Condition::MemberDown,
            "cannot be reached from here, or by the other members",
            "Check its machine, its addresses and the network, and start it if it is not running.",
            Some("start"),
        ),
        _ => (
            Condition::MemberDown,
            "is down",
            "Start it on its machine. If it is already running, or exits again, read its log.",
            Some("start"),
        ),
    };
    let address = match state {
        State::NotStarted => {
            format!("Its peer URL is {}.", printable(&member.listed.peer_urls.join(", ")))
        }
        _ => member.probe.no_response_reason(),
    };
    let removal = match facts.commits() {
        Some(true) => {
            format!(
                " If it is permanently lost, remove it from the cluster (member remove {:x}).",
                member.id()
            )
        }
        _ => String::new(),
    };
    let links = facts.links(member).into_iter().map(|(_, text)| text);
    let finding = Finding::for_member(id, member, predicate)
        .evidence(sentences([address].into_iter().chain(links)));
    let command = verb.and_then(|verb| facts.systemctl(member, verb));
    finding.advise(
        format!("{advice}{removal}"),
        command.unwrap_or_else(|| facts.log_command(Some(member))),
    )
}

fn stalled(facts: &Facts<'_>, member: &Member) -> Finding {
    let links = facts.links(member);
    let reads = match &member.probe.reads.error {
        Some(error) => format!("A linearizable read fails: {error}."),
        None if member.probe.reads.fail() => {
            "A linearizable read has been pending for several seconds.".to_owned()
        }
        None if member.probe.phase().0 == "impaired" => {
            "Its metrics report that it is not serving.".to_owned()
        }
        None => "Entries are pending, but the member is not applying them.".to_owned(),
    };
    let (phase, reason) = member.probe.phase();
    if member.probe.impairment() == Some(Impairment::Defragmenting)
        || member.probe.value("etcd_disk_defrag_inflight") == Some(1.0)
    {
        return Finding::for_member(
            Condition::MemberDefragmenting,
            member,
            "is defragmenting its database",
        )
        .evidence("Its metrics report a defragmentation, during which it completes no requests.")
        .advise("Wait, and do not stop any other member.", facts.wait_command());
    }
    // etched reports a stalled WAL, and keeps responding to heartbeats during the stall. etcd does neither.
    if member.probe.is_etched()
        && facts.commits() == Some(true)
        && !facts.cluster.faults_towards(member.id()).is_empty()
    {
        return links::cut_off(facts, member);
    }
    let reason = (phase == "impaired").then(|| {
        format!("It reports the state impaired, with the reason \"{}\".", printable(reason))
    });
    Finding::for_member(
        Condition::MemberStalled,
        member,
        "has a leader, but completes no requests",
    )
    .evidence(sentences(
        [reads].into_iter().chain(reason).chain(links.into_iter().map(|(_, text)| text)),
    ))
    .advise(
        "The cause cannot be seen from here. Read the member's log, check its disk, and check that large packets can \
         pass between the member and the leader (MTU).",
        facts.log_command(Some(member)),
    )
}

fn catching_up(facts: &Facts<'_>, member: &Member) -> Finding {
    let evidence = match facts.cluster.lag(member) {
        _ if is_receiving_snapshot(facts.cluster, member) => {
            "The leader is sending it a snapshot.".to_owned()
        }
        Some(lag) if lag > 0 => format!("It is {lag} entries behind."),
        _ if member.responds() => "Its metrics show that it is catching up.".to_owned(),
        _ => {
            format!("The other members are connected to it. {}", member.probe.no_response_reason())
        }
    };
    Finding::for_member(Condition::MemberCatchingUp, member, "takes part in the cluster, but is not serving yet")
        .evidence(evidence)
        .advise("Wait, and do not stop any other member. If this persists, check the member's disk, and whether its \
            client URL is reachable from here.", facts.wait_command())
}

fn waiting(facts: &Facts<'_>, member: &Member, label: &str) -> Finding {
    let reason = WaitReason::from_name(label);
    let evidence = format!(
        "The member has closed its client port, and reports the reason {} to the other members.",
        printable(label)
    );
    let finding = |id, predicate| Finding::for_member(id, member, predicate).evidence(&evidence);
    let (predicate, first) = match reason {
        Some(WaitReason::FullDisk) => {
            return finding(Condition::DiskFull, "is waiting for free disk space").advise(
                "Free up space or enlarge the volume on the member's machine. The member then rejoins automatically.",
                on_machine(member, "df -h"),
            );
        }
        Some(WaitReason::OlderCopy) => (
            "needs manual action: its data is an older copy",
            "Put the right data directory back, or finish the rollback on all members.",
        ),
        Some(WaitReason::OtherHistory) => (
            "needs manual action: its history differs from the cluster's",
            "Finish the restore on all members, or decide which side has the right data.",
        ),
        Some(WaitReason::Outvoted) => (
            "needs manual action: a quorum has different data",
            "Decide which side has the right data.",
        ),
        Some(WaitReason::NeedsPeers) if facts.commits() != Some(true) => (
            "has no usable data, and is waiting for the other members",
            "Start the members that are stopped.",
        ),
        Some(WaitReason::NeedsPeers) => (
            "has no usable data, and is waiting to join or to be repaired",
            "Check that its data directory is mounted.",
        ),
        None => (
            "is waiting, and is not serving clients",
            "This version of etchedutl does not recognise that reason.",
        ),
    };
    let finding = finding(Condition::MemberWaiting, predicate);
    if facts.commits() != Some(true) || reason != Some(WaitReason::OlderCopy) {
        return finding.advise(
            format!("{first} The member's log lists the steps."),
            facts.log_command(Some(member)),
        );
    }
    finding.advise(
        format!("{first} Otherwise replace the member, which discards its data. This command removes the member \
            permanently. Then add it again, and start it with an empty data directory and --initial-cluster-state \
            existing. If it uses --wal-dir, empty that directory too."),
        facts.at_cluster(None, &format!("etcdctl member remove {:x}", member.id())),
    )
}

/// Reports the first client URL that several members advertise. This is only a note, because it may be a load balancer.
pub(super) fn shared_url(facts: &Facts<'_>) -> Vec<Finding> {
    let members = &facts.cluster.members;
    let shared = |url: &String| {
        let users: Vec<_> =
            members.iter().filter(|member| member.listed.client_urls.contains(url)).collect();
        (users.len() > 1).then(|| {
            Finding::new(Condition::ClientUrlShared, "Several members advertise the same client URL.")
                .evidence(format!("{} advertise {}.", names(&users), printable(url)))
                .advise(
                    "Unless this is intended, correct --advertise-client-urls. Commands such as etcdctl defrag --cluster \
                     use these URLs, and may miss a member.",
                    facts.at_cluster(None, "etcdctl member list -w table"),
                )
        })
    };
    members
        .iter()
        .flat_map(|member| &member.listed.client_urls)
        .find_map(shared)
        .into_iter()
        .collect()
}

pub(super) fn repairs(facts: &Facts<'_>) -> Vec<Finding> {
    let note = |member: &Member| {
        let time = member.probe.value("etched_last_repair_timestamp_seconds")?;
        (facts.cluster.now as f64 - time < REPAIR_NOTICE).then(|| {
            Finding::for_member(Condition::MemberRepaired, member, "has repaired itself")
                .evidence(format!("The repair ended at {}.", date(time as i64)))
                .advise(
                    "The log on its machine says what was damaged. Check its disk and memory.",
                    facts.log_command(Some(member)),
                )
        })
    };
    facts.cluster.responding().filter_map(note).collect()
}

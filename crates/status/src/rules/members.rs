//! One finding for each member that does not serve. No advice changes the members unless there is a quorum for that.

use super::facts::{DISK_LOAD, Facts, WAIT, sentences};
use super::{links, speed};
use crate::cluster::{LinkFault, Member};
use crate::report::Finding;
use crate::report::Severity::{Critical, Note, Warning};
use crate::state::{State, gets_snapshot};
use crate::text::{date, printable};

/// A repair is mentioned for this many seconds.
const REPAIR_NOTICE: f64 = 86_400.0;

pub(super) fn faults(facts: &Facts<'_>) -> Vec<Finding> {
    if facts.cluster.responding().next().is_none() {
        return Vec::new();
    }
    facts.states.iter().filter_map(|(member, state)| fault(facts, member, *state)).collect()
}

fn fault(facts: &Facts<'_>, member: &Member, state: State<'_>) -> Option<Finding> {
    let critical = |id, predicate| Finding::for_member(id, Critical, member, predicate);
    let is_distrusted = facts.cluster.faults_towards(member.id()).contains(&LinkFault::Tls);
    Some(match state {
        State::Serving | State::Running | State::Unseen | State::NoLeader => return None,
        // It only waits for the others.
        State::Stalled | State::CutOff if facts.commits() == Some(false) && facts.lacks_quorum() => return None,
        State::CutOff => links::cut_off(facts, member),
        State::Down | State::Hangs | State::NotStarted if is_distrusted => links::cut_off(facts, member),
        State::Down | State::Hangs | State::NotStarted => absent(facts, member, state),
        State::Slow => speed::slow_member(member, format!("The other members hear it. {}", member.probe.silence())),
        State::Stalled => stalled(facts, member),
        State::CatchingUp => catching_up(facts, member),
        State::Waiting(reason) => waiting(facts, member, reason),
        State::Repairing => critical("member-repairing", "is under repair")
            .evidence("It has asked another member for its store or for a new id.")
            .advise("Leave it running, and stop no other member. If this stays, its log says what it waits for.", WAIT),
        State::DiskHangs => critical("disk-hangs", "has a disk that hangs")
            .evidence(format!("A write of its log has waited for {:.0} s.", member.probe.write_pending_seconds()))
            .advise("Check the volume on its machine. The member goes on when the disk does; a restart does not help.", DISK_LOAD),
        State::TlsFails => critical("client-certificate", "fails in the TLS handshake with this client")
            .evidence(member.probe.silence())
            .advise(
                "Another member accepts the same settings. Install the current certificate and CAs on this member's machine; \
                 with etchedutl cluster, run its install.sh again. Its log names what it refuses.",
                facts.log_command(Some(member)),
            ),
    })
}

fn absent(facts: &Facts<'_>, member: &Member, state: State<'_>) -> Finding {
    let (id, predicate, advice, verb) = match state {
        State::NotStarted => (
            "member-not-started",
            "was added, but has not started",
            "Start it on its machine, with --initial-cluster-state existing.",
            "start",
        ),
        State::Hangs => (
            "member-hangs",
            "does not answer",
            "Check its machine, its CPU limit, its disk and the network. Unless its log shows that it is starting, restart it there.",
            "restart",
        ),
        _ => (
            "member-down",
            "is down",
            "Start it on its machine. If it runs already or exits again, read its log.",
            "start",
        ),
    };
    let removal = match facts.commits() {
        Some(true) => {
            format!(" If it is lost for good, run etcdctl member remove {:x}.", member.id())
        }
        _ => String::new(),
    };
    // A silent member does not tell which server it runs. etcd would start empty where the data were moved away.
    let has_etcd =
        facts.cluster.members.iter().filter_map(Member::scrape).any(|it| !it.is_etched());
    let moved = if has_etcd {
        " During a move to etched, use the unit that it ran last: etcd or etched."
    } else {
        ""
    };
    let links = facts.links(member).into_iter().map(|(_, text)| text);
    Finding::for_member(id, Critical, member, predicate)
        .evidence(sentences([member.probe.silence()].into_iter().chain(links)))
        .advise(
            format!("{advice}{moved}{removal}"),
            format!("ssh {} systemctl {verb} {}", host(member), facts.unit(Some(member))),
        )
}

/// The member's machine. A restart on the operator's own machine could stop a second member.
fn host(member: &Member) -> &str {
    let is_plain = |host: &&str| {
        host.starts_with(|letter: char| letter != '-')
            && host.chars().all(|letter| letter.is_ascii_alphanumeric() || ".:_-".contains(letter))
    };
    let urls = member.listed.peer_ur_ls.iter();
    let mut hosts = urls.filter_map(|url| {
        Some(url.split_once("://")?.1.rsplit_once(':')?.0.trim_matches(['[', ']']))
    });
    hosts.find(is_plain).unwrap_or("HOST")
}

fn stalled(facts: &Facts<'_>, member: &Member) -> Finding {
    let links = facts.links(member);
    let reads = match &member.probe.reads.error {
        Some(error) => format!("A linearizable read fails: {error}."),
        None if member.probe.reads.fail() => {
            "A linearizable read has waited for seconds.".to_owned()
        }
        None => "Entries wait, and it applies none.".to_owned(),
    };
    // etched tells whether its log hangs, and responds to heartbeats even then. etcd does neither.
    if member.probe.is_etched()
        && facts.commits() == Some(true)
        && !facts.cluster.faults_towards(member.id()).is_empty()
    {
        return links::cut_off(facts, member);
    }
    Finding::for_member(
        "member-stalled",
        Critical,
        member,
        "has a leader, but completes no requests",
    )
    .evidence(sentences([reads].into_iter().chain(links.into_iter().map(|(_, text)| text))))
    .advise("Check the disk on its machine, and whether its messages reach the leader.", DISK_LOAD)
}

fn catching_up(facts: &Facts<'_>, member: &Member) -> Finding {
    let evidence = match facts.cluster.lag(member) {
        _ if gets_snapshot(facts.cluster, member) => "The leader sends it a snapshot.".to_owned(),
        Some(lag) => format!("It is {lag} entries behind."),
        None => format!("The other members are connected to it. {}", member.probe.silence()),
    };
    Finding::for_member("member-catching-up", Warning, member, "takes part in the cluster, but does not serve yet")
        .evidence(evidence)
        .advise("Wait, and stop no other member. If this stays, check its disk, and whether its client URL can be reached from here.", WAIT)
}

fn waiting(facts: &Facts<'_>, member: &Member, reason: &str) -> Finding {
    let evidence = format!(
        "It has closed its client port, and gives the other members the reason {}.",
        printable(reason)
    );
    let finding =
        |id, predicate| Finding::for_member(id, Critical, member, predicate).evidence(&evidence);
    let (predicate, first) = match reason {
        "full_disk" => {
            return finding("disk-full", "waits for space on its disk").advise(
                "Free or enlarge the volume on its machine. The member then returns by itself.",
                "df -h",
            );
        }
        "older_copy" => (
            "waits for an operator: its data are an older copy",
            "Put the right data directory back, or finish the rollback on all members.",
        ),
        "other_history" => (
            "waits for an operator: it has another history",
            "Finish the restore on all members, or decide which side has the right data.",
        ),
        "outvoted" => (
            "waits for an operator: a quorum has other data",
            "Decide which side has the right data.",
        ),
        _ => ("waits for the other members", "Start the members that are stopped."),
    };
    let finding = finding("member-waiting", predicate);
    if facts.commits() != Some(true) || reason != "older_copy" {
        return finding.advise(
            format!("{first} The log on its machine has the steps."),
            facts.log_command(Some(member)),
        );
    }
    finding.advise(
        format!("{first} Otherwise replace it: remove it, add it again, and start it with an empty directory and --initial-cluster-state existing."),
        format!("etcdctl member remove {:x}", member.id()),
    )
}

pub(super) fn repairs(facts: &Facts<'_>) -> Vec<Finding> {
    let note = |member: &Member| {
        let time = member.probe.value("etched_last_repair_timestamp_seconds")?;
        (facts.cluster.now as f64 - time < REPAIR_NOTICE).then(|| {
            Finding::for_member("member-repaired", Note, member, "has repaired itself")
                .evidence(format!("The repair ended at {}.", date(time as i64)))
                .advise(
                    "The log on its machine says what was damaged. Check its disk and memory.",
                    facts.log_command(Some(member)),
                )
        })
    };
    facts.cluster.responding().filter_map(note).collect()
}

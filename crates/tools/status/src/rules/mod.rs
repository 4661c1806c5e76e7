//! Builds the report from an observation. Each submodule contains the rules for one subject.

mod certificates;
mod clients;
mod commands;
mod exported;
mod facts;
mod links;
mod members;
mod packet_loss;
mod prefixes;
mod quorum;
mod settings;
mod space;
mod speed;
mod stability;
mod unseen;
mod warnings;

use crate::cluster::{Cluster, Member};
use crate::probe::{LOCAL_PAUSE, Probe, READ_PAUSE};
use crate::report::{Condition, Finding, Health, Report, Row, Severity};
use crate::state::State;
use crate::text::printable;
use facts::Facts;

pub fn diagnose(cluster: &Cluster) -> Report {
    let facts = Facts::new(cluster);
    let rules = [
        quorum::outages,
        space::alarms,
        members::faults,
        links::faults,
        links::other_cluster,
        exported::findings,
        stability::findings,
        speed::findings,
        space::findings,
        prefixes::findings,
        certificates::findings,
        clients::findings,
        settings::findings,
        quorum::risks,
        members::repairs,
        members::shared_url,
        warnings::findings,
    ];
    let mut all: Vec<Finding> = rules.iter().flat_map(|rule| rule(&facts)).collect();
    let serving_voters = facts.voters(|state| state == State::Serving);
    let spare_voters = serving_voters.len().saturating_sub(cluster.quorum());
    // A member without its files serves reads, but may be refusing writes.
    let losses = [Condition::DirectoryGone.id(), Condition::FileGone.id()];
    let without_files = all.iter().filter(|finding| losses.contains(&finding.id)).count();
    let commits = facts.commits().filter(|commits| !commits || without_files <= spare_voters);
    let takes_writes = if cluster.alarms().is_empty() { commits } else { Some(false) };
    let is_settled = !all.iter().any(Finding::blocks_restarts)
        && takes_writes == Some(true)
        && facts.members(|state| state != State::Serving).is_empty()
        && !cluster.members.iter().any(awaits_metrics);
    all.sort_by_key(|finding| finding.severity);
    let (notes, findings): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|finding| finding.severity == Severity::Note);
    let unseen = unseen::list(&facts);
    let health = match takes_writes {
        Some(false) => Health::Unavailable,
        _ if !findings.is_empty() && cluster.responding().next().is_some() => Health::Degraded,
        Some(true) if !unseen.iter().any(|item| item.is_essential) => Health::Healthy,
        _ => Health::Unknown,
    };
    // Voters with a broken link may have a quorum only through the member that would be lost.
    let is_known = facts.voters(State::is_unknown).is_empty()
        && without_files == 0
        && (spare_voters == 0 || links::are_intact(&facts, &serving_voters));
    let can_lose = facts.commits().filter(|_| is_known).map(|_| spare_voters);
    Report {
        health,
        summary: summary(takes_writes, can_lose),
        cluster_id: cluster.id.map(|id| format!("{id:x}")),
        takes_writes,
        can_lose,
        is_settled,
        members: facts.states.iter().map(|(member, state)| row(cluster, member, *state)).collect(),
        findings,
        notes,
        unseen,
    }
}

/// Whether a later observation may still get the member's metrics. It will not if another server answers at their URL.
fn awaits_metrics(member: &Member) -> bool {
    unseen::lacks_metrics(member) && !member.probe.is_balanced
}

/// Whether the cluster shows no sign of a fault, so that the observation can end early.
pub(crate) fn is_calm(cluster: &Cluster) -> bool {
    !cluster.members.iter().any(|member| has_pauses(&member.probe)) && is_working(cluster)
}

/// Whether a call was slow at a member whose metrics do not report its timer delays.
pub(crate) fn has_unexplained_delays(cluster: &Cluster) -> bool {
    cluster.members.iter().any(|Member { probe, .. }| {
        probe.value(speed::TICK_DELAY).is_none()
            && (has_pauses(probe) || probe.reads.times.iter().any(|time| *time >= READ_PAUSE))
    })
}

/// Whether any call was slow.
fn has_pauses(probe: &Probe) -> bool {
    probe.local.times.iter().any(|time| *time >= LOCAL_PAUSE)
        || !probe.local.pauses(LOCAL_PAUSE).is_empty()
        // Use the lower pause threshold for reads too, because the next heartbeat often lets TCP detect a lost packet
        // before the retransmission timeout.
        || !probe.reads.pauses(LOCAL_PAUSE).is_empty()
}

/// Whether the cluster shows no sign of a fault, apart from slow calls.
pub(crate) fn is_working(cluster: &Cluster) -> bool {
    let is_quiet = |member: &Member| {
        let probe = &member.probe;
        !probe.span().is_zero()
            && !packet_loss::has_lost_segments(probe)
            && !speed::may_have_slow_disk(probe)
            && !probe.has_stuck_proposals()
            && !probe.awaits_details()
            && cluster.leader().is_some_and(|id| id == member.id() || probe.hears(id))
    };
    cluster.members.iter().all(is_quiet)
        && cluster.stray_endpoints().next().is_none()
        && diagnose(cluster).is_settled
}

fn summary(takes_writes: Option<bool>, can_lose: Option<usize>) -> String {
    let rest = match (takes_writes, can_lose) {
        (None, _) => return "It is not known whether the cluster takes writes.".to_owned(),
        (Some(false), _) => return "The cluster takes no writes.".to_owned(),
        (_, None) => "but it is not known how many members it can lose".to_owned(),
        (_, Some(0)) => "but cannot lose a member".to_owned(),
        (_, Some(1)) => "and can lose 1 more member".to_owned(),
        (_, Some(count)) => format!("and can lose {count} more members"),
    };
    format!("The cluster takes writes, {rest}.")
}

fn row(cluster: &Cluster, member: &Member, state: State<'_>) -> Row {
    let empty_probe = Probe::default();
    let probe = if member.responds() { &member.probe } else { &empty_probe };
    let role = match cluster.leader() {
        _ if member.listed.is_learner => Some("learner"),
        Some(id) if id == member.id() => Some("leader"),
        _ if probe.has_leader() == Some(true) => Some("follower"),
        _ => cluster.is_listed.then_some("voter"),
    };
    Row {
        id: format!("{:x}", member.id()),
        name: member.name(),
        endpoint: Some(member.probe.url.clone()).filter(|url| !url.is_empty()),
        role,
        state: state.name(),
        lag: cluster.lag(member),
        server: probe.scrape().map(|scrape| if scrape.is_etched() { "etched" } else { "etcd" }),
        version: probe.version().map(printable),
        release: probe.details.description.received().map(|found| printable(&found.release)),
        used_bytes: probe.used_bytes(),
        quota_bytes: probe.quota_bytes(),
        free_bytes: probe.free_bytes(),
        sync_seconds: probe.sync_seconds(),
        certificate_expiry: certificates::next_expiry(probe),
        uptime_seconds: cluster.uptime(member),
    }
}

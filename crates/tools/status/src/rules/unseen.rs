//! Lists what an observation could not determine.

use super::facts::{Facts, names};
use super::stability;
use crate::cluster::{MEMBERS_MAX, Member};
use crate::details::Answer;
use crate::probe::Probe;
use crate::report::Unseen;
use crate::state::State;

pub(super) fn list(facts: &Facts<'_>) -> Vec<Unseen> {
    let cluster = facts.cluster;
    let mut essential: Vec<_> =
        facts.states.iter().filter_map(|(member, state)| missing(facts, member, *state)).collect();
    if !cluster.is_listed {
        let login = cluster.probes.iter().find_map(|probe| probe.login_error.as_deref());
        let reason = match cluster.probes.iter().any(Probe::is_proxy) {
            true => "a gRPC proxy hides them. Specify the URL of a member in --endpoints",
            false => login.unwrap_or(
                "no voting member has listed them. Specify the URL of a voter in --endpoints",
            ),
        };
        let hint = match login.is_some() && facts.commits() == Some(false) {
            true => " A login needs a quorum; a client certificate does not.",
            false => "",
        };
        essential.insert(0, format!("The names and URLs of the members: {reason}.{hint}"));
    }
    if cluster.members.len() == MEMBERS_MAX {
        essential.push(format!("Members beyond the first {MEMBERS_MAX}."));
    }
    let optional = |matches: fn(&Probe) -> bool, subject: &str, cause: &str| {
        let members: Vec<_> = cluster
            .responding()
            .filter(|member| member.scrape().is_some() && matches(&member.probe))
            .collect();
        let text = format!("{subject} of {}: {cause}.", names(&members));
        (!members.is_empty()).then_some(Unseen { text, is_essential: false })
    };
    let optional = [
        stability::unseen_crashes(facts),
        optional(
            |probe| !probe.is_etched(),
            "The free space, peer certificates and per-client statistics",
            "etcd does not report them",
        ),
        optional(
            |probe| !probe.is_etched(),
            "Damage to the data",
            "etcd's database has no checksums, and this check compares no hashes",
        ),
        optional(
            |probe| matches!(probe.details.description, Answer::Unsupported),
            "The release, settings other than the quota, and connected clients",
            "etcd, and etched up to 0.1.4, do not report them",
        ),
        optional(
            |probe| match &probe.details.clients {
                Answer::Received(sample) => !sample.only_user.is_empty(),
                answer => matches!(answer, Answer::Denied),
            },
            "Other users' client certificates and prefix quotas",
            "they need a user with the root role",
        ),
        optional(
            |probe| probe.is_etched() && probe.free_bytes().is_none(),
            "The free space",
            "the volume reports no size",
        ),
        optional(
            |probe| probe.sync_seconds().is_none(),
            "The current disk latency",
            "there were too few recent syncs to measure it",
        ),
    ];
    let essential = essential.into_iter().map(|text| Unseen { text, is_essential: true });
    essential.chain(optional.into_iter().flatten()).collect()
}

/// Whether the member should provide metrics, but has not. The conditions that it exports are then unknown.
pub(super) fn lacks_metrics(member: &Member) -> bool {
    member.probe.scrape().is_none() && !member.probe.is_proxy()
}

fn missing(facts: &Facts<'_>, member: &Member, state: State<'_>) -> Option<String> {
    let name = member.name();
    let probe = &member.probe;
    if state == State::Unseen {
        let is_heard =
            facts.cluster.witnesses(member.id()).any(|witness| witness.probe.hears(member.id()));
        let heard_note = if is_heard { " The other members receive its messages." } else { "" };
        Some(format!(
            "Whether {name} is serving. {}{heard_note} If the member is reachable from here at a different address, add \
             that address to --endpoints. Otherwise check its --listen-client-urls and --advertise-client-urls.",
            probe.no_response_reason()
        ))
    } else if !member.responds() {
        Some(format!("The database, disk and certificates of {name}: it does not answer."))
    } else if !probe.has_responded {
        Some(format!("The status and alarms of {name}: it answers HTTP, but not gRPC."))
    } else if probe.status.is_none() {
        Some(format!(
            "The status and alarms of {name}: {}.",
            probe.refusal().unwrap_or("no response in time")
        ))
    } else if lacks_metrics(member) {
        let reason = probe.scrape_error.as_deref().unwrap_or("no response in time");
        Some(format!(
            "The disk, links and certificates of {name}: {} returned no metrics ({reason}). If the member uses \
             --listen-client-http-urls, add that URL, or one of its --listen-metrics-urls, to --endpoints.",
            probe.url
        ))
    } else if state == State::Running {
        let reason = probe.list_error.as_deref().unwrap_or("no linearizable read has completed");
        Some(format!("Whether {name} is serving: {reason}."))
    } else {
        let reason = probe.details.outstanding()?;
        Some(format!("The settings, prefix quotas or client certificates of {name}: {reason}."))
    }
}

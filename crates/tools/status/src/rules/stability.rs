//! Rules about the last few minutes: crashes, restarts and leader changes. A cluster can look healthy between two such events.

use std::collections::BTreeSet;

use super::facts::{Facts, names, sentences};
use crate::cluster::Member;
use crate::report::Severity::{Note, Warning};
use crate::report::{Condition, Finding, Unseen};
use crate::text::duration;

/// How long a leader change counts as recent, in seconds. `etched_recent_leader_changes` covers the same time.
const RECENT_SECONDS: u64 = 300;
/// How long a member must run before its crashes no longer fail `--wait`. This is less than the 5 minutes for which
/// `--wait` and `manage.sh` wait by default, so that they outlast a crash loop that has ended.
const STABLE_SECONDS: u64 = 240;
const CRASHES: &str = "etched_recent_crashes";
const CRASHES_MIN: f64 = 3.0;
/// An operator who tries out settings may well restart a member three times.
const RESTARTS_MIN: usize = 4;
/// The most by which an uptime can be too high, because the start time and the current time are whole seconds.
const UPTIME_ERROR_SECONDS: u64 = 2;
/// Matches the alert in etcd's mixin.
const LEADER_CHANGES_MIN: usize = 4;
const TRANSFERS: &str = "etched_recent_leader_transfers";
/// Counts the first leader after a start too.
const LEADERS_SEEN: &str = "etcd_server_leader_changes_seen_total";

pub(super) fn findings(facts: &Facts<'_>) -> Vec<Finding> {
    let restarts = facts.cluster.responding().filter_map(|member| restarts(facts, member));
    crashes(facts).into_iter().chain(restarts).chain(leader_changes(facts)).collect()
}

/// Adds up the crashes of all members, because a request that kills the leader kills a different member each time.
fn crashes(facts: &Facts<'_>) -> Option<Finding> {
    let count = |member: &Member| member.probe.value(CRASHES).unwrap_or(0.0);
    let age =
        |member: &Member| member.probe.value("etched_last_crash_age_seconds").unwrap_or(0.0) as u64;
    let crashed: Vec<_> = facts.cluster.responding().filter(|member| count(member) > 0.0).collect();
    let total: f64 = crashed.iter().map(|member| count(member)).sum();
    // A power failure crashes each member once, and all of them then see the same leaders. If the leaders crash in
    // turn, each has seen one leader fewer than its predecessor.
    let leaders_seen =
        crashed.iter().filter_map(|member| Some(member.probe.value(LEADERS_SEEN)? as u64));
    let is_repeated = crashed.iter().any(|member| count(member) > 1.0)
        || leaders_seen.collect::<BTreeSet<_>>().len() >= CRASHES_MIN as usize;
    let latest = *crashed.iter().min_by_key(|member| age(member))?;
    let evidence = crashed.iter().map(|member| {
        format!(
            "Crashes of {}: {}, with the last restart {} ago.",
            member.name(),
            count(member),
            duration(age(member))
        )
    });
    (total >= CRASHES_MIN && is_repeated).then(|| {
        Finding::new(Condition::CrashesRepeated, format!("Members have crashed {total} times within an hour."))
            .severity(if age(latest) < STABLE_SECONDS { Warning } else { Note })
            .at(latest)
            .evidence(sentences(evidence))
            .advise(
                "The processes ended without a graceful stop. Read the end of each run's log. If it has no error, look \
                 for the OOM killer or a failed liveness probe. The warning ends 4 minutes after the last restart.",
                facts.log_command(Some(latest)),
            )
    })
}

/// Reports a member that its peers have seen start again and again, unless its own crash count explains that. This is
/// only a note, because the peers cannot tell a planned restart from a failure.
fn restarts(facts: &Facts<'_>, member: &Member) -> Option<Finding> {
    let uptime = facts.cluster.uptime(member)?;
    let count = |witness: &Member| {
        let samples = witness.scrape().into_iter().flat_map(|scrape| &scrape.samples);
        let ages: Vec<_> = samples
            .filter(|sample| {
                sample.name == "etched_peer_restart_age_seconds"
                    && sample.id("peer") == Some(member.id())
            })
            .map(|sample| sample.value as u64)
            .collect();
        // etched also publishes itself after a restart within its process, so the current process counts only once.
        let earlier = ages.iter().filter(|age| age.saturating_add(UPTIME_ERROR_SECONDS) >= uptime);
        ages.len().min(earlier.count() + 1)
    };
    let witness = facts.cluster.witnesses(member.id()).max_by_key(|witness| count(witness))?;
    let count = count(witness);
    let is_explained = member.probe.value(CRASHES) >= Some(CRASHES_MIN);
    (count >= RESTARTS_MIN && !is_explained).then(|| {
        Finding::for_member(Condition::RestartsRepeated, member, &format!("has restarted {count} times within an hour"))
            .evidence(format!("{} has seen it rejoin that many times. Its uptime is {}.", witness.name(), duration(uptime)))
            .advise(
                "Unless you restarted it yourself, read the end of each run's log, and look for a failed liveness probe \
                 or the OOM killer.",
                facts.log_command(Some(member)),
            )
    })
}

/// Lists the members that may be in a crash loop, but do not count crashes. A peer reports only the fourth restart.
/// Counts of lost connections are no substitute, because one graceful restart can add several.
pub(super) fn unseen_crashes(facts: &Facts<'_>) -> Option<Unseen> {
    let cluster = facts.cluster;
    let started_recently =
        |member: &&Member| cluster.uptime(member).is_some_and(|uptime| uptime < STABLE_SECONDS);
    let members = cluster.responding().filter(|member| member.probe.value(CRASHES).is_none());
    let members: Vec<_> = members.filter(started_recently).collect();
    let text = format!(
        "Recent crashes of {}: the uptime is under 4 minutes, and this server does not report crashes.",
        names(&members)
    );
    (!members.is_empty()).then_some(Unseen { text, is_essential: false })
}

fn leader_changes(facts: &Facts<'_>) -> Option<Finding> {
    let cluster = facts.cluster;
    let transfers = cluster.responding().filter_map(|member| member.probe.value(TRANSFERS));
    let requested = transfers.sum::<f64>() as usize;
    let unexplained = |member: &Member| {
        let uptime = cluster.uptime(member)?;
        // etcd counts since its start, so only a young member's changes are known to be recent.
        let since_start = member.probe.value(LEADERS_SEEN).filter(|_| uptime < RECENT_SECONDS);
        let recent = member.probe.value("etched_recent_leader_changes");
        let changes = recent.or(since_start.map(|observed| observed - 1.0))? as usize;
        // Each step of a rolling restart may move the leadership away and back. A member that does not count
        // crashes gets less allowance, because its restarts may have been crashes.
        let per_restart = if recent.is_some() { 2 } else { 1 };
        let has_restarted =
            |other: &&Member| cluster.uptime(other) < Some(uptime.min(RECENT_SECONDS));
        let restarts = cluster.members.iter().filter(has_restarted).count();
        let others = changes.saturating_sub(requested);
        (others >= LEADER_CHANGES_MIN && others > per_restart * restarts + 1).then_some(changes)
    };
    let (witness, changes) =
        cluster.responding().find_map(|member| Some((member, unexplained(member)?)))?;
    // Only the former leader counts a requested transfer, and it forgets the count when it restarts.
    let are_unplanned = cluster.members.iter().all(|member| {
        member.probe.value(TRANSFERS).is_some() && cluster.uptime(member) >= Some(RECENT_SECONDS)
    });
    Some(
        Finding::new(Condition::LeaderUnstable, "The leader changes often.")
            .severity(if are_unplanned { Warning } else { Note })
            .evidence(format!("{} has seen {changes} leader changes within 5 minutes.", witness.name()))
            .advise(
                "Unless you moved the leadership or restarted members yourself, check the members' uptimes, disks, CPU limits and network.",
                facts.log_command(Some(witness)),
            ),
    )
}

//! Decides whether this member may join a cluster in which a peer runs an older release of etcd.
//!
//! The check runs only for a conversion and for a join, so a restart is never refused.

use etched_cluster::version::{OLDEST_MEMBER, Version};

/// The facts about the local member and its cluster that determine which etcd releases are safe as peers.
#[derive(Debug, Clone, Copy)]
pub struct ClusterConditions {
    /// Whether authentication is known to be enabled.
    pub has_users: bool,
    /// Whether an alarm is known to be active.
    pub has_alarm: bool,
    pub max_learners: usize,
}

/// A peer runs a release whose data could diverge from the local member's.
#[derive(Debug, thiserror::Error)]
#[error("member {name} runs etcd {release}, which {reason}, and then start etched on each")]
pub struct UnsafeRelease {
    name: String,
    release: String,
    reason: Reason,
}

#[derive(Debug, thiserror::Error)]
enum Reason {
    #[error("would crash on the log entries of etched. Stop all members")]
    TooOld,
    #[error(
        "applies transactions without permission that etched refuses. Upgrade it to 3.5.33 or later. Or stop all members"
    )]
    MissingPermissions,
    #[error("checks no permissions during an alarm. Disarm the alarm. Or stop all members")]
    Alarm,
    #[error("always allows exactly one learner. Remove --max-learners. Or stop all members")]
    Learners,
}

/// Checks that the `release` of the peer `name` is safe. Warns if a later patch release behaves more like etched.
///
/// # Errors
/// Describes how the data of the two members could diverge, and the remedy.
pub fn check(
    name: &str,
    release: &str,
    conditions: ClusterConditions,
) -> Result<(), UnsafeRelease> {
    // An etched member with the `HoldClusterVersion` gate adds this suffix.
    let version = Version::parse(release).filter(|_| !release.ends_with("+held"));
    let Some(version) = version else { return Ok(()) };
    if let Some(reason) = reason(version, conditions) {
        return Err(UnsafeRelease { name: name.to_owned(), release: release.to_owned(), reason });
    }
    let advised = if is_below(version, "3.6.0") { "3.5.33" } else { "3.6.14" };
    if is_below(version, advised) {
        tracing::warn!(
            "member {name} runs etcd {release}. Upgrade it to {advised} or later: it may apply a transaction of its own \
             clients that etched refuses for a missing permission or for the alarm NOSPACE"
        );
    }
    Ok(())
}

/// Describes what [`check`] might reject at this cluster version, for use when the members' releases are unknown.
pub fn possible_refusal(cluster_version: &str, conditions: ClusterConditions) -> Option<String> {
    // For its first few seconds, a new cluster has either no version or version 3.0.
    let oldest = Version::parse(cluster_version).filter(|version| !is_below(*version, "3.4.0"));
    let reason = reason(oldest.unwrap_or(OLDEST_MEMBER), conditions)?;
    let releases = match reason {
        Reason::TooOld => "3.4",
        Reason::MissingPermissions => "before 3.5.30",
        Reason::Alarm | Reason::Learners => "3.5",
    };
    Some(format!(
        "etched does not start beside etcd {releases}, which {reason}, and then start etched on each"
    ))
}

fn reason(version: Version, conditions: ClusterConditions) -> Option<Reason> {
    let is_3_5 = is_below(version, "3.6.0");
    if version < OLDEST_MEMBER {
        Some(Reason::TooOld)
    } else if is_3_5 && conditions.has_alarm && conditions.has_users {
        Some(Reason::Alarm)
    } else if is_3_5 && conditions.max_learners != 1 {
        Some(Reason::Learners)
    } else {
        (is_below(version, "3.5.30") && conditions.has_users).then_some(Reason::MissingPermissions)
    }
}

fn is_below(version: Version, other: &str) -> bool {
    Some(version) < Version::parse(other)
}

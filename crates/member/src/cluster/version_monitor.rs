//! Sets the cluster version, and carries out downgrades.
//!
//! ```text
//! Downgrade ENABLE ──> entry DowngradeInfoSet ──> apply: row `downgrade`
//!                                                   │ the leader checks every few seconds: `decide`
//!                                                   v
//! row `clusterVersion` <── apply <── entry ClusterVersionSet (the target)
//! ```
//! The cluster version is the lowest version of its members. During a downgrade it is the target version, so that
//! members of that version may join. The downgrade ends when all members have the target version, or when it is
//! cancelled. The storage version follows the cluster version, which this module changes only through log entries.
//!
//! A member with the `HoldClusterVersion` gate reports the cluster version as its own version. No leader will then
//! raise the cluster version, whether that leader runs etcd or etched, with or without the gate.

use std::time::Duration;

use etched_cluster::member::Member;
use etched_cluster::version::{Decision, Version, decide};
use etched_settings::Config;

use crate::cluster::own_version::ClusterVersions;
use crate::cluster::peer_versions::fetch_versions;
use crate::cluster::proposer::Proposer;

/// How often the leader checks the cluster version, as in etcd.
const VERSION_INTERVAL: Duration = Duration::from_secs(4);

/// On the leader, updates the cluster version when the versions of the members change.
pub(crate) async fn watch_version(config: &Config, proposer: Proposer<'_>) {
    loop {
        // Also wake on election, so that a new cluster gets its version as soon as it has a leader.
        let _ = tokio::time::timeout(VERSION_INTERVAL, proposer.became_leader()).await;
        if proposer.is_leader() {
            update(proposer, member_versions(config, proposer).await).await;
        }
    }
}

/// The server versions of all members. None for a member that does not answer.
async fn member_versions(config: &Config, proposer: Proposer<'_>) -> Vec<(u64, Option<Version>)> {
    let members: Vec<Member> = proposer.cluster().members.values().cloned().collect();
    let timeout = config.request_timeout();
    let mut member_versions = Vec::with_capacity(members.len());
    for member in members {
        // New members start one at a time. The prober reports any that remain unreachable.
        let has_served = !member.client_urls.is_empty();
        let version = if member.has_id(proposer.member_id()) {
            proposer.own_version()
        } else {
            let client = proposer.client_for(member.id).with_warnings(has_served);
            let versions = fetch_versions(&client, &member, timeout).await;
            versions.and_then(|versions| Version::parse(&versions.server))
        };
        if version.is_none() && has_served {
            let id = format!("{:x}", member.id);
            tracing::warn!("remote-member-id" = id, "failed to get version");
        }
        member_versions.push((member.id, version));
    }
    member_versions
}

async fn update(proposer: Proposer<'_>, versions: Vec<(u64, Option<Version>)>) {
    let oldest = versions.into_iter().map(|(_, version)| version).collect::<Option<Vec<_>>>();
    let oldest = oldest.and_then(|versions| versions.into_iter().min());
    let ClusterVersions { cluster, target } = proposer.cluster_and_target_version();
    let version = match decide(cluster, oldest, target) {
        Decision::Keep => return,
        Decision::Set(version) => version,
        Decision::Impossible => {
            let text = |version: Option<Version>| version.map(|version| version.to_string());
            let cluster = text(cluster);
            let target = text(target);
            tracing::error!(
                "cluster-version" = cluster,
                "downgrade-target" = target,
                error = "invalid downgrade target",
                "Failed to monitor cluster version"
            );
            return;
        }
    };
    let short_version = version.short();
    match proposer.set_cluster_version(version).await {
        Ok(()) => tracing::info!("cluster-version" = short_version, "cluster version is updated"),
        Err(error) => {
            tracing::warn!(error = error.status().1, "failed to update cluster version");
        }
    }
}

/// Ends a downgrade when all members have its target version.
pub(crate) async fn watch_downgrade(config: &Config, proposer: Proposer<'_>) {
    let interval = config.downgrade_check_time;
    if interval.is_zero() {
        return;
    }
    loop {
        tokio::time::sleep(interval).await;
        let Some(target) =
            proposer.cluster_and_target_version().target.filter(|_| proposer.is_leader())
        else {
            continue;
        };
        if !all_members_have(member_versions(config, proposer).await, target) {
            continue;
        }
        tracing::info!("cluster-version" = %target, "the cluster has been downgraded");
        if let Err(error) = proposer.end_downgrade().await {
            tracing::warn!(error = error.status().1, "failed to cancel downgrade");
        }
    }
}

/// Returns whether every member runs the target version of the downgrade.
fn all_members_have(versions: Vec<(u64, Option<Version>)>, target: Version) -> bool {
    let mut all_match = true;
    for (id, version) in versions {
        let Some(version) = version else { return false };
        if version.without_patch() != target.without_patch() {
            tracing::warn!(
                "remote-member-id" = %format!("{id:x}"),
                "current-server-version" = %version,
                "target-version" = %target,
                "remotes server has mismatching etcd version"
            );
            all_match = false;
        }
    }
    all_match
}

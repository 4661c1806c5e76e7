//! Sets the cluster version, and carries out downgrades.
//!
//! ```text
//! Downgrade ENABLE ──> entry DowngradeInfoSet ──> apply: row `downgrade`
//!                                                   │ the leader looks every few seconds: `decide`
//!                                                   v
//! row `clusterVersion` <── apply <── entry ClusterVersionSet (the target)
//! ```
//! The cluster version is the lowest version of its members. During a downgrade it is the target version, so that
//! members of that version may join. The downgrade ends when all members have the target version, or when it is
//! cancelled. The version of the stored data follows the cluster version. This module changes it by log entries only.
//!
//! A member with the gate `HoldClusterVersion` tells the other members that it runs the cluster's version. So no leader
//! raises that version, whether it is etcd or etched, and whether it has the gate or not.

use std::sync::Arc;
use std::time::Duration;

use etched_apply::error::Error;
use etched_apply::raft_request::Field;
use etched_authentication::{HasCredentials, NoCredentials};
use etched_cluster::member::Member;
use etched_cluster::version::{Decision, Version, decide};
use etched_proto::membershippb::{ClusterVersionSetRequest, DowngradeInfoSetRequest};
use prost::Message;
use tokio::sync::watch;

use crate::jobs::peer_versions::versions_of;
use crate::state::background::wait_unless_stopped;
use crate::state::member::MemberState;
use crate::state::own_version::{cluster_and_target, for_peers};

/// How often the leader checks the cluster version, as in etcd.
const VERSION_INTERVAL: Duration = Duration::from_secs(4);

/// Checks that the cluster can be downgraded to `target`. Returns the present cluster version.
///
/// # Errors
/// The same errors as etcd's.
pub async fn validate(shared: &MemberState, target: &str) -> Result<Version, Error> {
    checked_target(shared, target).await.map(|(cluster, _)| cluster)
}

async fn checked_target(shared: &MemberState, target: &str) -> Result<(Version, Version), Error> {
    let target = Version::parse_target(target).ok_or(Error::WrongDowngradeVersionFormat)?;
    let cluster = cluster_and_target(shared).0.ok_or(Error::ClusterVersionUnavailable)?;
    shared.wait_for_linearizable_read().await?;
    let (now, downgrade) = cluster_and_target(shared);
    // etcd 3.4 cannot be a member, and etcd 3.5 can exit at its next start during a downgrade.
    if now.map(Version::previous_minor) != Some(target) || shared.allows_etcd_3_5() {
        return Err(Error::InvalidDowngradeTarget);
    }
    match downgrade {
        Some(_) => Err(Error::DowngradeInProcess),
        None => Ok((cluster, target)),
    }
}

/// Starts a downgrade to `target`.
///
/// # Errors
/// Those of [`validate`], and of a proposal.
pub async fn enable(
    shared: &MemberState,
    credentials: impl HasCredentials,
    target: &str,
) -> Result<(), Error> {
    let (_, target) = checked_target(shared, target).await?;
    set_downgrade(shared, credentials, Some(target)).await
}

/// Ends a downgrade.
///
/// # Errors
/// [`Error::NoInflightDowngrade`], and those of a proposal.
pub async fn cancel(shared: &MemberState, credentials: impl HasCredentials) -> Result<(), Error> {
    shared.wait_for_linearizable_read().await?;
    if shared.cluster.read().downgrade.is_none() {
        return Err(Error::NoInflightDowngrade);
    }
    set_downgrade(shared, credentials, None).await
}

async fn set_downgrade(
    shared: &MemberState,
    credentials: impl HasCredentials,
    target: Option<Version>,
) -> Result<(), Error> {
    let request = DowngradeInfoSetRequest {
        enabled: target.is_some(),
        ver: target.map(|target| target.to_string()).unwrap_or_default(),
    };
    let outcome =
        shared.propose(credentials, Field::DowngradeInfoSet, &request.encode_to_vec()).await?;
    outcome.result.map(|_| ())
}

/// The cluster's version, major and minor; empty before there is one.
pub fn short_cluster_version(shared: &MemberState) -> String {
    cluster_and_target(shared).0.map(Version::short).unwrap_or_default()
}

/// On the leader, updates the cluster version when the versions of the members change. Runs until the server stops.
pub async fn watch_version(shared: Arc<MemberState>, mut stop: watch::Receiver<bool>) {
    loop {
        tokio::select! {
            goes_on = wait_unless_stopped(VERSION_INTERVAL, &mut stop) => if !goes_on { return },
            // A new cluster has its version as soon as it has a leader.
            () = shared.raft.became_leader.notified() => {}
        }
        if shared.is_leader() {
            update(&shared).await;
        }
    }
}

/// The server versions of all members. None for a member that does not answer.
async fn member_versions(shared: &MemberState) -> Vec<(u64, Option<Version>)> {
    let members: Vec<Member> = shared.cluster.read().members.values().cloned().collect();
    let wait = shared.config.request_timeout();
    let mut found = Vec::with_capacity(members.len());
    for member in members {
        let version = if member.id == shared.member_id {
            Version::parse(&for_peers(shared))
        } else {
            let versions = versions_of(&shared.peers.client, &member, wait).await;
            versions.and_then(|versions| Version::parse(&versions.server))
        };
        if version.is_none() {
            let id = format!("{:x}", member.id);
            tracing::warn!("remote-member-id" = id, "failed to get version");
        }
        found.push((member.id, version));
    }
    found
}

async fn update(shared: &MemberState) {
    let versions: Vec<Option<Version>> =
        member_versions(shared).await.into_iter().map(|(_, version)| version).collect();
    let oldest = versions.into_iter().collect::<Option<Vec<_>>>();
    let oldest = oldest.and_then(|versions| versions.into_iter().min());
    let (cluster, target) = cluster_and_target(shared);
    let version = match decide(cluster, oldest, target) {
        Decision::Keep => return,
        Decision::Set(version) => version,
        Decision::Impossible => {
            let text = |version: Option<Version>| version.map(|version| version.to_string());
            let (cluster, target) = (text(cluster), text(target));
            tracing::error!(
                "cluster-version" = cluster,
                "downgrade-target" = target,
                error = "invalid downgrade target",
                "Failed to monitor cluster version"
            );
            return;
        }
    };
    let request = ClusterVersionSetRequest { ver: version.to_string() }.encode_to_vec();
    let result = match shared.propose(NoCredentials, Field::ClusterVersionSet, &request).await {
        Ok(outcome) => outcome.result.map(|_| ()),
        Err(error) => Err(error),
    };
    let shown = version.short();
    match result {
        Ok(()) => tracing::info!("cluster-version" = shown, "cluster version is updated"),
        Err(error) => {
            tracing::warn!(error = error.status().1, "failed to update cluster version");
        }
    }
}

/// Ends a downgrade when all members have its target version. Runs until the server stops.
pub async fn watch_downgrade(shared: Arc<MemberState>, mut stop: watch::Receiver<bool>) {
    let interval = shared.config.downgrade_check_time;
    if interval.is_zero() {
        return;
    }
    while wait_unless_stopped(interval, &mut stop).await {
        let Some(target) = cluster_and_target(&shared).1.filter(|_| shared.is_leader()) else {
            continue;
        };
        if !all_members_have(&shared, target).await {
            continue;
        }
        tracing::info!("cluster-version" = %target, "the cluster has been downgraded");
        if let Err(error) = set_downgrade(&shared, NoCredentials, None).await {
            tracing::warn!(error = error.status().1, "failed to cancel downgrade");
        }
    }
}

/// Whether the servers of all members have the target version of the downgrade.
async fn all_members_have(shared: &MemberState, target: Version) -> bool {
    let mut all = true;
    for (id, version) in member_versions(shared).await {
        let Some(version) = version else { return false };
        if version.without_patch() != target.without_patch() {
            tracing::warn!(
                "remote-member-id" = %format!("{id:x}"),
                "current-server-version" = %version,
                "target-version" = %target,
                "remotes server has mismatching etcd version"
            );
            all = false;
        }
    }
    all
}

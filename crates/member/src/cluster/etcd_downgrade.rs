//! Validates, enables and cancels downgrades. `cluster::version_monitor` performs the downgrade itself.

use etched_apply::error::Error;
use etched_apply::raft_request::RequestKind;
use etched_authentication::HasCredentials;
use etched_cluster::version::Version;
use etched_proto::membershippb::DowngradeInfoSetRequest;
use prost::Message as _;

use crate::cluster::own_version::cluster_and_target;
use crate::state::cluster::SharedCluster;
use crate::state::proposals::Proposals;
use crate::state::reads::Reads;

/// A downgrade that is allowed.
struct Downgrade {
    cluster: Version,
    target: Version,
}

/// Checks that the cluster can be downgraded to `target`. Returns the current cluster version.
///
/// # Errors
/// The same errors as etcd's.
pub async fn validate(
    reads: &Reads,
    cluster: &SharedCluster,
    target: &str,
) -> Result<Version, Error> {
    checked_target(reads, cluster, target).await.map(|downgrade| downgrade.cluster)
}

async fn checked_target(
    reads: &Reads,
    cluster: &SharedCluster,
    target: &str,
) -> Result<Downgrade, Error> {
    let target = Version::parse_target(target).ok_or(Error::WrongDowngradeVersionFormat)?;
    let current = cluster_and_target(cluster).cluster.ok_or(Error::ClusterVersionUnavailable)?;
    reads.wait_for_linearizable_read().await?;
    let latest = cluster_and_target(cluster);
    // Reject the downgrade of a 3.5 cluster: etcd 3.4 cannot be a member, and etcd 3.5 can exit if it restarts during a
    // downgrade.
    if latest.cluster.map(Version::previous_minor) != Some(target) || cluster.allows_etcd_3_5() {
        return Err(Error::InvalidDowngradeTarget);
    }
    match latest.target {
        Some(_) => Err(Error::DowngradeInProcess),
        None => Ok(Downgrade { cluster: current, target }),
    }
}

/// Starts a downgrade to `target`.
///
/// # Errors
/// Any error from [`validate`] or from the proposal.
pub async fn enable(
    proposals: &Proposals,
    reads: &Reads,
    cluster: &SharedCluster,
    credentials: impl HasCredentials,
    target: &str,
) -> Result<(), Error> {
    let target = checked_target(reads, cluster, target).await?.target;
    set_downgrade(proposals, credentials, Some(target)).await
}

/// Ends a downgrade.
///
/// # Errors
/// [`Error::NoInflightDowngrade`], or any error from the proposal.
pub async fn cancel(
    proposals: &Proposals,
    reads: &Reads,
    cluster: &SharedCluster,
    credentials: impl HasCredentials,
) -> Result<(), Error> {
    reads.wait_for_linearizable_read().await?;
    if cluster.read().downgrade.is_none() {
        return Err(Error::NoInflightDowngrade);
    }
    set_downgrade(proposals, credentials, None).await
}

pub(super) async fn set_downgrade(
    proposals: &Proposals,
    credentials: impl HasCredentials,
    target: Option<Version>,
) -> Result<(), Error> {
    let request = DowngradeInfoSetRequest {
        enabled: target.is_some(),
        ver: target.map(|target| target.to_string()).unwrap_or_default(),
    };
    let outcome = proposals
        .submit(credentials, RequestKind::DowngradeInfoSet, &request.encode_to_vec())
        .await?;
    outcome.result.map(|_| ())
}

/// Returns the major and minor cluster version, or an empty string if the version is not set yet.
pub fn short_cluster_version(cluster: &SharedCluster) -> String {
    cluster_and_target(cluster).cluster.map(Version::short).unwrap_or_default()
}

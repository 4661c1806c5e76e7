//! Validates, enables and cancels downgrades. `cluster::version_monitor` performs the downgrade itself.

use etched_apply::error::Error;
use etched_apply::raft_request::RequestKind;
use etched_authentication::HasCredentials;
use etched_cluster::version::Version;
use etched_proto::membershippb::DowngradeInfoSetRequest;
use prost::Message as _;

use crate::cluster::own_version::cluster_and_target;
use crate::state::member::MemberState;

/// A downgrade that is allowed.
struct Downgrade {
    cluster: Version,
    target: Version,
}

/// Checks that the cluster can be downgraded to `target`. Returns the current cluster version.
///
/// # Errors
/// The same errors as etcd's.
pub async fn validate(member: &MemberState, target: &str) -> Result<Version, Error> {
    checked_target(member, target).await.map(|downgrade| downgrade.cluster)
}

async fn checked_target(member: &MemberState, target: &str) -> Result<Downgrade, Error> {
    let target = Version::parse_target(target).ok_or(Error::WrongDowngradeVersionFormat)?;
    let cluster = cluster_and_target(member).cluster.ok_or(Error::ClusterVersionUnavailable)?;
    member.wait_for_linearizable_read().await?;
    let now = cluster_and_target(member);
    // Reject the downgrade of a 3.5 cluster: etcd 3.4 cannot be a member, and etcd 3.5 can exit if it restarts during a
    // downgrade.
    if now.cluster.map(Version::previous_minor) != Some(target) || member.allows_etcd_3_5() {
        return Err(Error::InvalidDowngradeTarget);
    }
    match now.target {
        Some(_) => Err(Error::DowngradeInProcess),
        None => Ok(Downgrade { cluster, target }),
    }
}

/// Starts a downgrade to `target`.
///
/// # Errors
/// Any error from [`validate`] or from the proposal.
pub async fn enable(
    member: &MemberState,
    credentials: impl HasCredentials,
    target: &str,
) -> Result<(), Error> {
    let target = checked_target(member, target).await?.target;
    set_downgrade(member, credentials, Some(target)).await
}

/// Ends a downgrade.
///
/// # Errors
/// [`Error::NoInflightDowngrade`], or any error from the proposal.
pub async fn cancel(member: &MemberState, credentials: impl HasCredentials) -> Result<(), Error> {
    member.wait_for_linearizable_read().await?;
    if member.cluster.read().downgrade.is_none() {
        return Err(Error::NoInflightDowngrade);
    }
    set_downgrade(member, credentials, None).await
}

pub(super) async fn set_downgrade(
    member: &MemberState,
    credentials: impl HasCredentials,
    target: Option<Version>,
) -> Result<(), Error> {
    let request = DowngradeInfoSetRequest {
        enabled: target.is_some(),
        ver: target.map(|target| target.to_string()).unwrap_or_default(),
    };
    let outcome = member
        .propose(credentials, RequestKind::DowngradeInfoSet, &request.encode_to_vec())
        .await?;
    outcome.result.map(|_| ())
}

/// Returns the major and minor cluster version, or an empty string if the version is not set yet.
pub fn short_cluster_version(member: &MemberState) -> String {
    cluster_and_target(member).cluster.map(Version::short).unwrap_or_default()
}

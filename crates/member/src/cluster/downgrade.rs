//! Validates, begins and cancels a downgrade. `cluster::version_monitor` carries it out.

use etched_apply::error::Error;
use etched_apply::raft_request::RequestKind;
use etched_authentication::HasCredentials;
use etched_cluster::version::Version;
use etched_proto::membershippb::DowngradeInfoSetRequest;
use prost::Message as _;

use crate::cluster::own_version::cluster_and_target;
use crate::state::member::MemberState;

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

pub(super) async fn set_downgrade(
    shared: &MemberState,
    credentials: impl HasCredentials,
    target: Option<Version>,
) -> Result<(), Error> {
    let request = DowngradeInfoSetRequest {
        enabled: target.is_some(),
        ver: target.map(|target| target.to_string()).unwrap_or_default(),
    };
    let outcome = shared
        .propose(credentials, RequestKind::DowngradeInfoSet, &request.encode_to_vec())
        .await?;
    outcome.result.map(|_| ())
}

/// The cluster's version, major and minor; empty before there is one.
pub fn short_cluster_version(shared: &MemberState) -> String {
    cluster_and_target(shared).0.map(Version::short).unwrap_or_default()
}

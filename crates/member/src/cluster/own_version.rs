//! The server version reported to peers, and the initial version of a single-member cluster.

use etched_cluster::version::{Decision, ETCD_VERSION, Version, decide, held_version};
use etched_proto::membershippb::ClusterVersionSetRequest;
use etched_settings::{Config, Gate};

use crate::state::cluster::SharedCluster;

/// The versions in the replicated state.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClusterVersions {
    /// The cluster version, once it has been set.
    pub(crate) cluster: Option<Version>,
    /// The target of the downgrade in progress.
    pub(crate) target: Option<Version>,
}

/// The cluster version that a single member sets as soon as it is the leader.
pub fn initial_version(
    config: &Config,
    cluster: &SharedCluster,
) -> Option<ClusterVersionSetRequest> {
    let ClusterVersions { cluster: current, target } = cluster_and_target(cluster);
    match decide(current, Version::parse(&for_peers(config, cluster)), target) {
        Decision::Set(version) => Some(ClusterVersionSetRequest { ver: version.to_string() }),
        Decision::Keep | Decision::Impossible => None,
    }
}

/// Returns the server version that is reported to peers.
pub fn for_peers(config: &Config, cluster: &SharedCluster) -> String {
    let ClusterVersions { cluster: current, target } = cluster_and_target(cluster);
    // Report the real version during a downgrade. The downgrade already pins the cluster version, and the leader needs
    // to see which members have not been replaced yet.
    let holds_version = config.has(Gate::HoldClusterVersion) && target.is_none();
    match current.and_then(held_version).filter(|_| holds_version) {
        Some(version) => format!("{version}+held"),
        None => ETCD_VERSION.to_owned(),
    }
}

/// The cluster's version and the target of a downgrade.
pub(crate) fn cluster_and_target(cluster: &SharedCluster) -> ClusterVersions {
    let cluster = cluster.read();
    let target = cluster.downgrade.as_deref().and_then(Version::parse);
    ClusterVersions { cluster: Version::parse(&cluster.version), target }
}

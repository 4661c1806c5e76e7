//! The server version reported to peers, and the initial version of a single-member cluster.

use etched_cluster::version::{Decision, ETCD_VERSION, Version, decide, held_version};
use etched_proto::membershippb::ClusterVersionSetRequest;

use crate::state::gate::Gate;
use crate::state::member::MemberState;

/// The cluster version that a single member sets as soon as it is the leader.
pub fn initial_version(member: &MemberState) -> Option<ClusterVersionSetRequest> {
    let (cluster, target) = cluster_and_target(member);
    match decide(cluster, Version::parse(&for_peers(member)), target) {
        Decision::Set(version) => Some(ClusterVersionSetRequest { ver: version.to_string() }),
        Decision::Keep | Decision::Impossible => None,
    }
}

/// Returns the server version that is reported to peers.
pub fn for_peers(member: &MemberState) -> String {
    let (cluster, downgrade) = cluster_and_target(member);
    // A downgrade already pins the cluster version, and it needs to see which members have not been replaced yet.
    let holds = member.config.has(Gate::HoldClusterVersion) && downgrade.is_none();
    match cluster.and_then(held_version).filter(|_| holds) {
        Some(version) => format!("{version}+held"),
        None => ETCD_VERSION.to_owned(),
    }
}

/// The cluster's version and the target of a downgrade.
pub(crate) fn cluster_and_target(member: &MemberState) -> (Option<Version>, Option<Version>) {
    let cluster = member.cluster.read();
    let target = cluster.downgrade.as_deref().and_then(Version::parse);
    (Version::parse(&cluster.version), target)
}

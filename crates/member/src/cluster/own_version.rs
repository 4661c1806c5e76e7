//! The version that this member shows to others, and the one that it gives a cluster of its own.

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

/// The version of this server, as the other members are to know it.
pub fn for_peers(member: &MemberState) -> String {
    let (cluster, downgrade) = cluster_and_target(member);
    // A downgrade holds the version by itself, and must see which members still have to be replaced.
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

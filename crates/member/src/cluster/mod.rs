//! Cluster membership, the cluster version, and requests to the leader.

pub mod etcd_downgrade;
pub mod leader;
pub mod member_changes;
pub(crate) mod older_etcd_members;
pub mod older_etcd_releases;
pub mod own_version;
pub mod peer_versions;
pub(crate) mod proposer;
pub mod publish;
pub(crate) mod report;
pub mod setting_warnings;
pub(crate) mod version_monitor;

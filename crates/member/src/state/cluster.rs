//! Read access to the members, versions and alarms, which only apply changes.

use std::ops::Deref;
use std::sync::Arc;

use etched_cluster::member::Member;
use etched_cluster::state::Cluster;
use etched_proto::MemberId;
use etched_proto::etcdserverpb::AlarmType;
use parking_lot::RwLock;

/// A handle to the replicated [`Cluster`].
#[derive(Clone)]
pub struct SharedCluster(Arc<RwLock<Cluster>>);

impl SharedCluster {
    pub(crate) const fn new(cluster: Arc<RwLock<Cluster>>) -> Self {
        Self(cluster)
    }

    /// The members, versions and alarms. The returned guard blocks apply until it is dropped.
    pub fn read(&self) -> impl Deref<Target = Cluster> {
        self.0.read()
    }

    #[cfg(test)]
    pub(crate) fn write(&self) -> impl std::ops::DerefMut<Target = Cluster> {
        self.0.write()
    }

    /// Returns all members, sorted by id.
    pub fn members(&self) -> Vec<Member> {
        self.read().members.values().cloned().collect()
    }

    /// Returns the peer URLs of the member `id`, if it is a member.
    pub(crate) fn peer_urls(&self, id: u64) -> Option<Vec<String>> {
        self.read().members.get(&id).map(|member| member.peer_urls.clone())
    }

    /// Returns the peer URLs of each member other than `own`.
    pub(crate) fn other_peer_urls(&self, own: MemberId) -> Vec<Vec<String>> {
        let others = self.members().into_iter().filter(|member| !member.has_id(own));
        others.map(|member| member.peer_urls).collect()
    }

    /// Returns the version of the data format, which etcd calls the storage version.
    pub fn storage_version(&self) -> String {
        self.read().storage_version().to_string()
    }

    /// Whether the NOSPACE alarm is active.
    pub(crate) fn has_nospace_alarm(&self) -> bool {
        self.read().has_alarm(AlarmType::Nospace)
    }

    /// Whether the cluster version lets etcd 3.5 be a member.
    pub(crate) fn allows_etcd_3_5(&self) -> bool {
        self.read().version.starts_with("3.5.")
    }

    /// Whether the cluster version lets etcd 3.5 or 3.6 be a member.
    pub fn allows_older_etcd(&self) -> bool {
        matches!(self.read().version.as_bytes(), [b'3', b'.', b'5' | b'6', b'.', ..])
    }
}

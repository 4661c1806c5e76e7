//! The proposals that background jobs may make on behalf of the server, and the cluster state that they may read.

use std::ops::Deref;

use etched_apply::error::Error;
use etched_apply::raft_request::RequestKind;
use etched_authentication::NoCredentials;
use etched_cluster::state::Cluster;
use etched_cluster::version::Version;
use etched_proto::MemberId;
use etched_proto::etcdserverpb::alarm_request::AlarmAction;
use etched_proto::etcdserverpb::{AlarmType, CompactionRequest};
use etched_proto::membershippb::ClusterVersionSetRequest;
use prost::Message as _;
use tokio::sync::futures::Notified;

use super::etcd_downgrade;
use crate::cluster::own_version::{self, ClusterVersions};
use crate::peers::links::client::PeerClient;
use crate::state::member::MemberState;
use crate::store::compaction;

/// The only interface through which a job can change the replicated state.
#[derive(Clone, Copy)]
pub(crate) struct Proposer<'m>(&'m MemberState);

impl<'m> Proposer<'m> {
    pub(crate) const fn new(member: &'m MemberState) -> Self {
        Self(member)
    }

    pub(crate) const fn member_id(self) -> MemberId {
        self.0.member_id
    }

    pub(crate) fn client_for(self, member_id: u64) -> PeerClient {
        self.0.identity.client_for(member_id)
    }

    pub(crate) fn has_leader(self) -> bool {
        self.0.raft.leader().is_some()
    }

    pub(crate) fn is_leader(self) -> bool {
        self.0.raft.is_leader()
    }

    pub(crate) fn became_leader(self) -> Notified<'m> {
        self.0.raft.became_leader.notified()
    }

    pub(crate) fn alarm_raised(self) -> Notified<'m> {
        self.0.raft.alarm_raised.notified()
    }

    /// Returns a read guard, which blocks apply until it is dropped.
    pub(crate) fn cluster(self) -> impl Deref<Target = Cluster> {
        self.0.cluster.read()
    }

    /// Returns the server version that this member reports to its peers.
    pub(crate) fn own_version(self) -> Option<Version> {
        Version::parse(&own_version::for_peers(&self.0.config, &self.0.cluster))
    }

    /// The cluster's version and the target of a downgrade.
    pub(crate) fn cluster_and_target_version(self) -> ClusterVersions {
        own_version::cluster_and_target(&self.0.cluster)
    }

    pub(crate) async fn compact(self, request: CompactionRequest) -> Result<(), Error> {
        compaction::propose(self.0, NoCredentials, request).await?.result.map(drop)
    }

    /// Proposes to disarm a member's NOSPACE alarm, without waiting for the outcome.
    pub(crate) fn disarm_nospace(self, member_id: u64) {
        self.0.alarms.propose_alarm(AlarmAction::Deactivate, member_id, AlarmType::Nospace as i32);
    }

    pub(crate) async fn set_cluster_version(self, version: Version) -> Result<(), Error> {
        let request = ClusterVersionSetRequest { ver: version.to_string() }.encode_to_vec();
        self.0
            .proposals
            .submit(NoCredentials, RequestKind::ClusterVersionSet, &request)
            .await?
            .result
            .map(drop)
    }

    pub(crate) async fn end_downgrade(self) -> Result<(), Error> {
        etcd_downgrade::set_downgrade(&self.0.proposals, NoCredentials, None).await
    }
}

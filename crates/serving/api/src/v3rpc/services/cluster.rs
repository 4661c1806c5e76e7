//! `etcdserverpb.Cluster`. Its response headers contain no revision.

use std::sync::Arc;

use etched_apply::error::Error;
use etched_authentication::Credentials;
use etched_cluster::member::Member;
use etched_member::cluster::member_changes;
use etched_member::repair::help::promote;
use etched_member::state::member::MemberState;
use etched_permissions::Action;
use etched_proto::etcdserverpb as pb;
use etched_transport::peer_urls;
use tonic::Request;

use crate::tonic_services::cluster_server::Cluster;
use crate::v3rpc::responses::reply::Reply;

/// The service for one call.
pub(crate) struct ClusterService {
    pub(crate) member: Arc<MemberState>,
    pub(crate) credentials: Credentials,
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Reply<pb::MemberListResponse> {
        self.member.authorizer.authorize(&self.credentials, Action::Authenticated)?;
        if request.get_ref().linearizable {
            self.member.reads.wait_for_linearizable_read().await?;
            self.member.authorizer.authorize(&self.credentials, Action::Authenticated)?;
        }
        let members = self.member.cluster.read().members.values().map(Member::to_proto).collect();
        Ok(pb::MemberListResponse { header: Some(self.member.raft.header(0)), members }.into())
    }

    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Reply<pb::MemberAddResponse> {
        let request = request.into_inner();
        let urls = peer_urls(&request.peer_urls).ok_or(Error::MemberBadUrls)?;
        self.member.authorizer.authorize(&self.credentials, Action::Admin)?;
        // Check first, so that a missing quorum is reported immediately with its reason.
        member_changes::check_add(&self.member, request.is_learner)?;
        self.member.authorizer.authorize_linearizable(&self.credentials, Action::Admin).await?;
        let (member, members) = member_changes::add(&self.member, urls, request.is_learner).await?;
        let member = Some(member.to_proto());
        let members = protos(&members);
        Ok(pb::MemberAddResponse { header: Some(self.member.raft.header(0)), member, members }
            .into())
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Reply<pb::MemberRemoveResponse> {
        let request = request.into_inner();
        self.member.authorizer.authorize(&self.credentials, Action::Admin)?;
        // Check first, so that a missing quorum is reported immediately with its reason.
        member_changes::check_remove(&self.member, request.id)?;
        self.member.authorizer.authorize_linearizable(&self.credentials, Action::Admin).await?;
        let members = protos(&member_changes::remove(&self.member, request.id).await?);
        Ok(pb::MemberRemoveResponse { header: Some(self.member.raft.header(0)), members }.into())
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Reply<pb::MemberUpdateResponse> {
        let request = request.into_inner();
        self.member.authorizer.authorize_linearizable(&self.credentials, Action::Admin).await?;
        // etcd does not check the URLs here, and its other members crash on invalid ones.
        peer_urls(&request.peer_urls).ok_or(Error::MemberBadUrls)?;
        let members = member_changes::update(&self.member, request.id, request.peer_urls).await?;
        let members = protos(&members);
        Ok(pb::MemberUpdateResponse { header: Some(self.member.raft.header(0)), members }.into())
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Reply<pb::MemberPromoteResponse> {
        let id = request.get_ref().id;
        let token = self.credentials.token();
        // Only the leader needs to catch up. A follower forwards the token, and the leader checks it again.
        if self.member.raft.is_leader() {
            self.member.authorizer.catch_up_for_proposal().await?;
        }
        self.member.authorizer.authorize(&self.credentials, Action::Admin)?;
        let members = protos(&promote::for_client(&self.member, id, token).await?);
        Ok(pb::MemberPromoteResponse { header: Some(self.member.raft.header(0)), members }.into())
    }
}

fn protos(members: &[Member]) -> Vec<pb::Member> {
    members.iter().map(Member::to_proto).collect()
}

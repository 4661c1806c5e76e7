//! `etcdserverpb.Maintenance`, except for Snapshot.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_apply::raft_request::RequestKind;
use etched_apply::response::ApplyResponse;
use etched_authentication::Credentials;
use etched_member::cluster::etcd_downgrade;
use etched_member::cluster::leader::rights;
use etched_member::corruption::hash_with_permit;
use etched_member::peers;
use etched_member::state::member::MemberState;
use etched_member::store::flush::defragment;
use etched_net::origin::CallContext;
use etched_permissions::Action;
use etched_proto::MemberId;
use etched_proto::etcdserverpb as pb;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use crate::state::limits;
use crate::tonic_services::maintenance_server::Maintenance;
use crate::v3rpc::read_pool::on_read_pool;
use crate::v3rpc::responses::reply::{Reply, mismatch, read_error};

use pb::alarm_request::AlarmAction;
use pb::downgrade_request::DowngradeAction;

/// The service for one call.
pub(crate) struct MaintenanceService {
    pub(crate) member: Arc<MemberState>,
    pub(crate) hashes: Arc<Semaphore>,
    pub(crate) context: CallContext,
    pub(crate) credentials: Credentials,
    /// The request as the client encoded it, for the raft log.
    pub(crate) body: Bytes,
}

/// Requires the root role, for methods that must also work without a quorum or on a lagging member.
pub(crate) async fn require_root(
    member: &MemberState,
    credentials: &Credentials,
) -> Result<(), Error> {
    let check = || member.authorizer.authorize(credentials, Action::Admin).map(drop);
    rights::check_current(member, credentials, member.authorizer.catch_up_if_quorum(), check).await
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    async fn alarm(&self, request: Request<pb::AlarmRequest>) -> Reply<pb::AlarmResponse> {
        let request = request.into_inner();
        let action = match request.action() {
            AlarmAction::Get if request.action == AlarmAction::Get as i32 => Action::Authenticated,
            _ => Action::Admin,
        };
        self.member.authorizer.authorize_linearizable(&self.credentials, action).await?;
        // Reject an unknown action here. etcd proposes it, and then crashes when applying it.
        AlarmAction::try_from(request.action).map_err(|_| Error::UnknownMethod)?;
        if request.action() == AlarmAction::Activate {
            limits::check_alarms(&self.member)?;
        }
        let outcome =
            self.member.proposals.submit(&self.credentials, RequestKind::Alarm, &self.body).await?;
        let ApplyResponse::Alarms(alarms) = outcome.result? else { return Err(mismatch()) };
        Ok(pb::AlarmResponse { header: Some(self.member.raft.header(outcome.revision)), alarms }
            .into())
    }

    async fn status(&self, _: Request<pb::StatusRequest>) -> Reply<pb::StatusResponse> {
        self.member.authorizer.authorize(&self.credentials, Action::Authenticated)?;
        let sizes = self.member.store.recent_sizes();
        let status = self.member.raft.log_position();
        let cluster = self.member.cluster.read().clone();
        let mut errors = Vec::new();
        if self.member.raft.leader().is_none() {
            errors.push(Error::NoLeader.status().1.to_owned());
        }
        for (member_id, kind) in &cluster.alarms {
            let kind = pb::AlarmType::try_from(*kind).map_or("UNKNOWN", |kind| kind.as_str_name());
            errors.push(format!("memberID:{member_id} alarm:{kind}"));
        }
        Ok(Response::new(pb::StatusResponse {
            header: Some(self.member.raft.header(self.member.reader.current_revision())),
            version: etched_cluster::version::ETCD_VERSION.to_owned(),
            db_size: sizes.total_bytes as i64,
            leader: self.member.raft.leader().map_or(0, MemberId::get),
            raft_index: status.commit,
            raft_term: status.term,
            raft_applied_index: status.applied,
            errors,
            db_size_in_use: sizes.in_use_bytes as i64,
            is_learner: self.member.raft.is_learner(),
            storage_version: self.member.cluster.storage_version(),
            db_size_quota: self.member.config.quota_bytes.map_or(-1, |quota| quota as i64),
            downgrade_info: Some(pb::DowngradeInfo {
                enabled: cluster.downgrade.is_some(),
                target_version: cluster.downgrade.unwrap_or_default(),
            }),
        }))
    }

    async fn defragment(&self, _: Request<pb::DefragmentRequest>) -> Reply<pb::DefragmentResponse> {
        require_root(&self.member, &self.credentials).await?;
        defragment::run(Arc::clone(&self.member)).await.map_err(|error| match error {
            defragment::Error::Stopped => Error::Stopped.into(),
            error => Status::unknown(error.to_string()),
        })?;
        Ok(pb::DefragmentResponse::default().into())
    }

    async fn hash(&self, _: Request<pb::HashRequest>) -> Reply<pb::HashResponse> {
        require_root(&self.member, &self.credentials).await?;
        // Wait here rather than on a read pool thread, because the commit may take a long time.
        super::commit::commit(&self.member.config, &self.member.backlog, &self.member.space)
            .await?;
        let member = Arc::clone(&self.member);
        let work = move || {
            let started = Instant::now();
            let revision = member.reader.current_revision();
            let hash = etched_datadir::hash::whole_store(&member.store.view());
            let hash = hash.map_err(|error| Status::unknown(error.to_string()))?;
            member.metrics.hash.observe(started.elapsed().as_secs_f64());
            Ok(pb::HashResponse { header: Some(member.raft.header(revision)), hash }.into())
        };
        on_read_pool(self.context.caller, work).await
    }

    async fn hash_kv(&self, request: Request<pb::HashKvRequest>) -> Reply<pb::HashKvResponse> {
        require_root(&self.member, &self.credentials).await?;
        let hashed = hash_with_permit(&self.member, &self.hashes, request.get_ref().revision).await;
        let (hash, revision) = hashed.ok_or(Error::Stopped)?.map_err(read_error)?;
        Ok(Response::new(pb::HashKvResponse {
            header: Some(self.member.raft.header(revision)),
            hash: hash.hash,
            compact_revision: hash.compact_revision,
            hash_revision: hash.revision,
        }))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Reply<pb::MoveLeaderResponse> {
        let request = request.into_inner();
        require_root(&self.member, &self.credentials).await?;
        if !self.member.raft.is_leader() {
            return Err(Error::NotLeader.into());
        }
        let target = self.member.cluster.read().members.get(&request.target_id).cloned();
        if target.is_none_or(|target| target.is_learner) {
            return Err(Error::BadLeaderTransferee.into());
        }
        // Raft ignores a member with ID 0, so in etcd a transfer to it times out.
        let target = MemberId::new(request.target_id).ok_or(Error::TimeoutLeaderTransfer)?;
        let timeout = self.member.config.request_timeout();
        if target != self.member.member_id
            && !peers::transfer_leadership(&self.member, target, timeout).await
        {
            return Err(Error::TimeoutLeaderTransfer.into());
        }
        Ok(pb::MoveLeaderResponse::default().into())
    }

    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> Reply<pb::DowngradeResponse> {
        let request = request.into_inner();
        let MemberState { proposals, reads, authorizer, cluster, raft, reader, .. } = &*self.member;
        let credentials = &self.credentials;
        reads.wait_for_linearizable_read().await?;
        authorizer.authorize(credentials, Action::Admin)?;
        let action = DowngradeAction::try_from(request.action).map_err(|_| Error::UnknownMethod)?;
        let version = match action {
            DowngradeAction::Validate => {
                etcd_downgrade::validate(reads, cluster, &request.version).await?.short()
            }
            DowngradeAction::Enable => {
                if let Err(error) =
                    etcd_downgrade::enable(proposals, reads, cluster, credentials, &request.version)
                        .await
                {
                    tracing::warn!(error = error.status().1, "reject downgrade request");
                    return Err(error.into());
                }
                etcd_downgrade::short_cluster_version(cluster)
            }
            DowngradeAction::Cancel => {
                // As in etcd, it is no error to cancel a downgrade that does not exist.
                if let Err(error) =
                    etcd_downgrade::cancel(proposals, reads, cluster, credentials).await
                {
                    tracing::warn!(error = error.status().1, "failed to cancel downgrade");
                    if error != Error::NoInflightDowngrade {
                        return Err(error.into());
                    }
                }
                etcd_downgrade::short_cluster_version(cluster)
            }
        };
        let header = Some(raft.header(reader.current_revision()));
        Ok(pb::DowngradeResponse { header, version }.into())
    }
}

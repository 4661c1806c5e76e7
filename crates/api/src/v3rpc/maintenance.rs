//! `etcdserverpb.Maintenance`.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use etched_apply::answer::Answer;
use etched_apply::error::Error;
use etched_apply::raft_request::Field;
use etched_auth_store::Action;
use etched_authentication::Credentials;
use etched_member::cluster::downgrade;
use etched_member::peers;
use etched_member::repair::corruption::hash_in_turn;
use etched_member::store::flush::defragment;
use etched_proto::etcdserverpb as pb;
use tonic::Status;

use super::blocking::on_read_pool;
use super::reply::{mismatch, reply};
use crate::state::Api;
use etched_net::grpc::Framed;

use pb::alarm_request::AlarmAction;
use pb::downgrade_request::DowngradeAction;

pub(super) async fn alarm(
    shared: Arc<Api>,
    request: pb::AlarmRequest,
    body: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    let asked = match request.action() {
        AlarmAction::Get if request.action == AlarmAction::Get as i32 => Action::SignedIn,
        _ => Action::Admin,
    };
    shared.require_current(&credentials, asked).await?;
    // etcd proposes an unknown action and then crashes while it applies it.
    AlarmAction::try_from(request.action).map_err(|_| Error::UnknownMethod)?;
    let outcome = shared.propose(&credentials, Field::Alarm, &body).await?;
    let Answer::Alarms(alarms) = shared.answer(outcome.result)? else {
        return mismatch();
    };
    reply(&pb::AlarmResponse { header: Some(shared.header(outcome.revision)), alarms })
}

pub(super) async fn status(
    shared: Arc<Api>,
    _: pb::StatusRequest,
    _: Bytes,
    _: Credentials,
) -> Result<Framed, Status> {
    let (db_size, db_size_in_use) = shared.sizes();
    let (status, cluster) = (shared.log_position(), shared.cluster().clone());
    let mut errors = Vec::new();
    if shared.leader() == 0 {
        errors.push(Error::NoLeader.status().1.to_owned());
    }
    for (member_id, kind) in &cluster.alarms {
        let kind = pb::AlarmType::try_from(*kind).map_or("UNKNOWN", |kind| kind.as_str_name());
        errors.push(format!("memberID:{member_id} alarm:{kind}"));
    }
    reply(&pb::StatusResponse {
        header: Some(shared.header(shared.reader.current_revision())),
        version: etched_cluster::version::ETCD_VERSION.to_owned(),
        db_size: db_size as i64,
        leader: shared.leader(),
        raft_index: status.commit,
        raft_term: status.term,
        raft_applied_index: status.applied,
        errors,
        db_size_in_use: db_size_in_use as i64,
        is_learner: shared.is_learner(),
        storage_version: shared.storage_version(),
        db_size_quota: shared.config.quota_bytes.map_or(-1, |quota| quota as i64),
        downgrade_info: Some(pb::DowngradeInfo {
            enabled: cluster.downgrade.is_some(),
            target_version: cluster.downgrade.unwrap_or_default(),
        }),
    })
}

pub(super) async fn defragment(
    shared: Arc<Api>,
    _: pb::DefragmentRequest,
    _: Bytes,
    _: Credentials,
) -> Result<Framed, Status> {
    defragment::run(Arc::clone(shared.member())).await.map_err(|error| match error {
        defragment::Error::Stopped => Error::Stopped.into(),
        error => Status::unknown(error.to_string()),
    })?;
    reply(&pb::DefragmentResponse::default())
}

pub(super) async fn hash(
    shared: Arc<Api>,
    _: pb::HashRequest,
    _: Bytes,
    _: Credentials,
) -> Result<Framed, Status> {
    // This waits here, and not on a thread of the read pool, because it may take long.
    super::commit::commit(&shared).await?;
    let work = move || {
        let started = Instant::now();
        let revision = shared.reader.current_revision();
        let hash = etched_datadir::hash::whole_store(&shared.store_view());
        let hash = hash.map_err(|error| Status::unknown(error.to_string()))?;
        shared.metrics.hash.observe(started.elapsed().as_secs_f64());
        reply(&pb::HashResponse { header: Some(shared.header(revision)), hash })
    };
    on_read_pool(work).await
}

pub(super) async fn hash_kv(
    shared: Arc<Api>,
    request: pb::HashKvRequest,
    _: Bytes,
    _: Credentials,
) -> Result<Framed, Status> {
    let hashed = hash_in_turn(shared.member(), &shared.hashes, request.revision).await;
    let (hash, revision) = hashed.ok_or(Error::Stopped)?.map_err(|error| shared.failed(&error))?;
    reply(&pb::HashKvResponse {
        header: Some(shared.header(revision)),
        hash: hash.hash,
        compact_revision: hash.compact_revision,
        hash_revision: hash.revision,
    })
}

pub(super) async fn move_leader(
    shared: Arc<Api>,
    request: pb::MoveLeaderRequest,
    _: Bytes,
    _: Credentials,
) -> Result<Framed, Status> {
    if !shared.is_leader() {
        return Err(Error::NotLeader.into());
    }
    let target = shared.cluster().members.get(&request.target_id).cloned();
    if target.is_none_or(|target| target.is_learner) {
        return Err(Error::BadLeaderTransferee.into());
    }
    let wait = shared.config.request_timeout();
    if request.target_id != shared.member_id
        && !peers::transfer_leadership(&shared, request.target_id, wait).await
    {
        return Err(Error::TimeoutLeaderTransfer.into());
    }
    reply(&pb::MoveLeaderResponse::default())
}

pub(super) async fn downgrade(
    shared: Arc<Api>,
    request: pb::DowngradeRequest,
    _: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    shared.wait_for_linearizable_read().await?;
    shared.require(&credentials, Action::Admin)?;
    let action = DowngradeAction::try_from(request.action).map_err(|_| Error::UnknownMethod)?;
    let version = match action {
        DowngradeAction::Validate => downgrade::validate(&shared, &request.version).await?.short(),
        DowngradeAction::Enable => {
            if let Err(error) = downgrade::enable(&shared, &credentials, &request.version).await {
                tracing::warn!(error = error.status().1, "reject downgrade request");
                return Err(error.into());
            }
            downgrade::short_cluster_version(&shared)
        }
        DowngradeAction::Cancel => {
            // As in etcd, it is no error to cancel a downgrade that does not exist.
            if let Err(error) = downgrade::cancel(&shared, &credentials).await {
                tracing::warn!(error = error.status().1, "failed to cancel downgrade");
                if error != Error::NoInflightDowngrade {
                    return Err(error.into());
                }
            }
            downgrade::short_cluster_version(&shared)
        }
    };
    let header = Some(shared.header(shared.reader.current_revision()));
    reply(&pb::DowngradeResponse { header, version })
}

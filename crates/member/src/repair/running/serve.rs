//! Answers the requests of [`protocol`](crate::repair::evidence::protocol) for a running member. `SECURITY.md` says who may send each.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::donor::{self, StoreStream};
use super::{compare, join, promote};
use crate::lifecycle::WaitReason;
use crate::repair::evidence::history::LogHistory;
use crate::repair::evidence::protocol::{
    Caller, ClusterView, JOIN, PROMOTE, ROLLING_HASH, RollingRequest, STATUS, STORE, STORE_HASH,
    Status, StatusRequest, StoreHashRequest, StoreRequest,
};
use crate::repair::evidence::refusal::Refusal;
use crate::repair::evidence::survey;
use crate::state::gate::Gate;
use crate::state::member::MemberState;

/// The flusher's capacity at 128 MiB of free disk space. With less space, etcd soon exits. When one member is full,
/// peers with volumes of the same size are expected to be below this.
const LOW_SPACE_CAPACITY_BYTES: usize = 16 << 20;

/// The body of a successful response.
pub enum RepairResponse {
    Json(String),
    Store(StoreStream),
}

/// Answers a POST to `path` that has come from this address. A path whose gate is off does not exist.
///
/// # Errors
/// [`Refusal`].
pub async fn handle(
    shared: &Arc<MemberState>,
    from: Option<SocketAddr>,
    path: &str,
    body: &[u8],
) -> Result<RepairResponse, Refusal> {
    let repairs = shared.config.has(Gate::SelfRepair);
    let admits = shared.config.has(Gate::AutoJoin);
    match path {
        STATUS => encode(&status(shared, decode(body)?).await),
        JOIN if admits => encode(&join::admit(shared, decode(body)?).await?),
        PROMOTE if admits => {
            let learner = decode(body)?;
            check_cluster(shared, learner, None)?;
            encode(&promote::for_learner(shared, learner.member_id).await?)
        }
        ROLLING_HASH if repairs => {
            let RollingRequest { caller, history, from, to } = decode(body)?;
            check_cluster(shared, caller, history.as_ref())?;
            encode(&compare::rolling_hash(&shared.repair, from, to).await)
        }
        STORE_HASH if repairs => {
            let StoreHashRequest { caller, history, revision } = decode(body)?;
            check_cluster(shared, caller, history.as_ref())?;
            encode(&compare::store_hash(shared, revision).await?)
        }
        STORE if repairs => {
            let request: StoreRequest = decode(body)?;
            check_cluster(shared, request.caller, None)?;
            donor::send(shared, request, from).await.map(RepairResponse::Store)
        }
        _ => Err(Refusal::NoSuchPath),
    }
}

fn check_cluster(
    shared: &MemberState,
    caller: Caller,
    history: Option<&LogHistory>,
) -> Result<(), Refusal> {
    if caller.cluster_id != shared.cluster_id {
        Err(Refusal::OtherCluster)
    } else if history.is_some_and(|history| shared.history().contradicts(history)) {
        Err(Refusal::OtherHistory)
    } else {
        Ok(())
    }
}

async fn status(shared: &MemberState, request: StatusRequest) -> Status {
    let config = &shared.config;
    let repair = &shared.repair;
    if let Some(member) = survey::find_by_urls(&shared.members(), &request.waiting) {
        repair.mark_under_repair(member.id);
    }
    if let Some((urls, reason)) = &request.standby
        && let Some(reason) = WaitReason::from_name(reason)
        && let Some(member) = survey::find_by_urls(&shared.members(), urls)
    {
        repair.mark_waiting(member.id, reason.name());
    }
    let read = tokio::time::timeout(config.election_timeout, shared.wait_for_linearizable_read());
    let is_confirmed = request.confirm && shared.leader() != 0 && read.await == Ok(Ok(()));
    let members = shared.members();
    let history = shared.history();
    let alarms = shared.cluster().alarms.iter().copied().collect();
    let removals = repair.removals.lock().clone();
    Status::Running(ClusterView {
        cluster_id: shared.cluster_id,
        member_id: shared.member_id,
        members,
        is_leader: shared.is_leader(),
        has_leader: shared.leader() != 0 && shared.lifecycle.is_published(),
        is_confirmed,
        sends_store: config.has(Gate::SelfRepair),
        admits: config.has(Gate::AutoJoin),
        promotes_itself: repair.promotes_itself.load(Ordering::Relaxed),
        history: config.has(Gate::SelfRepair).then_some(history),
        last_index: shared.raft.replayed.max(shared.raft.log_position().commit),
        removals,
        alarms,
        has_little_space: shared.store.flush.disk_capacity_bytes() < LOW_SPACE_CAPACITY_BYTES
            || shared.store.disk.lacks_space(),
        applied: repair.applied.lock().clone(),
        is_applied_verified: true,
    })
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, Refusal> {
    serde_json::from_slice(body).map_err(|error| Refusal::Malformed(error.to_string()))
}

fn encode(response: &impl Serialize) -> Result<RepairResponse, Refusal> {
    serde_json::to_string(response)
        .map(RepairResponse::Json)
        .map_err(|error| Refusal::Failed(error.to_string()))
}

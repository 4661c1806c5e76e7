//! Handles the requests of [`protocol`](crate::repair::protocol) on a running member. `SECURITY.md` specifies
//! who may send each request.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use etched_settings::Gate;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::donor::{self, StoreStream};
use super::{admit, promote};
use crate::lifecycle::WaitReason;
use crate::repair::detect::compare;
use crate::repair::evidence::history::LogHistory;
use crate::repair::protocol::refusal::Refusal;
use crate::repair::protocol::survey;
use crate::repair::protocol::{
    Caller, ClusterView, JOIN, PROMOTE, ROLLING_HASH, RollingRequest, STATUS, STORE, STORE_HASH,
    Status, StatusRequest, StoreHashRequest, StoreRequest,
};
use crate::state::identity::Identity;
use crate::state::member::MemberState;

/// A member reports low space if the flusher's capacity is below this threshold, which corresponds to 128 MiB of free
/// disk space. With less space, etcd soon exits. When one member's disk is full, peers with volumes of the same size
/// are expected to be below the threshold too.
const LOW_SPACE_CAPACITY_BYTES: usize = 16 << 20;

/// The body of a successful response.
pub enum RepairResponse {
    Json(String),
    Store(StoreStream),
}

/// Handles a POST to `path` from the address `from`. A path whose feature gate is disabled is treated as not found.
///
/// # Errors
/// Returns a [`Refusal`] if the request is rejected.
pub async fn handle(
    member: &Arc<MemberState>,
    from: Option<SocketAddr>,
    path: &str,
    body: &[u8],
) -> Result<RepairResponse, Refusal> {
    let has_self_repair = member.config.has(Gate::SelfRepair);
    let has_auto_join = member.config.has(Gate::AutoJoin);
    match path {
        STATUS => encode(&status(member, decode(body)?).await),
        JOIN if has_auto_join => encode(&admit::handle(member, decode(body)?).await?),
        PROMOTE if has_auto_join => {
            let learner = decode(body)?;
            check_cluster(&member.identity, member.cluster_id, learner, None)?;
            encode(&promote::for_learner(member, learner.member_id).await?)
        }
        ROLLING_HASH if has_self_repair => {
            let RollingRequest { caller, history, from, to } = decode(body)?;
            check_cluster(&member.identity, member.cluster_id, caller, Some(&history))?;
            encode(&compare::rolling_hash(&member.repair, from, to).await)
        }
        STORE_HASH if has_self_repair => {
            let StoreHashRequest { caller, history, revision } = decode(body)?;
            check_cluster(&member.identity, member.cluster_id, caller, Some(&history))?;
            encode(&compare::store_hash(member, revision).await?)
        }
        STORE if has_self_repair => {
            let request: StoreRequest = decode(body)?;
            check_cluster(&member.identity, member.cluster_id, request.caller, None)?;
            donor::send(member, request, from).await.map(RepairResponse::Store)
        }
        _ => Err(Refusal::NoSuchPath),
    }
}

fn check_cluster(
    identity: &Identity,
    cluster_id: u64,
    caller: Caller,
    history: Option<&LogHistory>,
) -> Result<(), Refusal> {
    if caller.cluster_id != cluster_id {
        Err(Refusal::OtherCluster)
    } else if history.is_some_and(|history| identity.history().contradicts(history)) {
        Err(Refusal::OtherHistory)
    } else {
        Ok(())
    }
}

async fn status(state: &MemberState, request: StatusRequest) -> Status {
    let config = &state.config;
    let repair = &state.repair;
    if let Some(member) = survey::find_by_urls(&state.cluster.members(), &request.waiting) {
        repair.mark_under_repair(member.id);
    }
    if let Some((urls, reason)) = &request.standby
        && let Some(reason) = WaitReason::from_name(reason)
        && let Some(member) = survey::find_by_urls(&state.cluster.members(), urls)
    {
        repair.mark_waiting(member.id, reason.name());
    }
    let read =
        tokio::time::timeout(config.election_timeout, state.reads.wait_for_linearizable_read());
    let is_confirmed = request.confirm && state.raft.leader().is_some() && read.await == Ok(Ok(()));
    let members = state.cluster.members();
    let history = state.identity.history();
    let alarms = state.cluster.read().alarms.iter().copied().collect();
    let removals = repair.removals.lock().clone();
    Status::Running(ClusterView {
        cluster_id: state.cluster_id,
        member_id: state.member_id.get(),
        members,
        is_leader: state.raft.is_leader(),
        has_leader: state.raft.leader().is_some() && state.lifecycle.is_published(),
        is_confirmed,
        sends_store: config.has(Gate::SelfRepair),
        admits: config.has(Gate::AutoJoin),
        promotes_itself: repair.promotes_itself.load(Ordering::Relaxed),
        history: config.has(Gate::SelfRepair).then_some(history),
        last_index: state.raft.replayed.max(state.raft.log_position().commit),
        removals,
        alarms,
        has_little_space: state.store.flush.disk_capacity_bytes() < LOW_SPACE_CAPACITY_BYTES
            || state.store.disk.lacks_space(),
        free_bytes: state.space.measured_free_bytes(),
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

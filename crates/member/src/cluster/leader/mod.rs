//! Forwards requests that only the leader can serve to the leader's peer URLs.
//!
//! ```text
//! time to live, promotion, renewals ──> is this member the leader?
//!   ├── yes: handle the request locally
//!   └── no:  find the leader ──> POST /leases/internal, /members/promote/<id> or /leases
//! ```
//! If the leader is unreachable or has lost leadership, the request is retried until it times out. A new leader is
//! tried immediately.

pub mod rights;

use std::time::Duration;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_cluster::member::Member;
use etched_proto::MemberId;
use etched_proto::etcdserverpb as pb;
use etched_proto::leasepb::{LeaseInternalRequest, LeaseInternalResponse};
use http::StatusCode;
use http::header::{AUTHORIZATION, HeaderValue};
use prost::Message;
use tokio::time::{Instant, sleep, timeout_at};

use crate::peers::links::client::{PeerRequest, PeerResponse};
use crate::raft::interface::handle::RaftHandle;
use crate::state::cluster::SharedCluster;
use crate::state::member::MemberState;

/// Path that renews a lease.
pub const LEASES: &str = "/leases";
/// Path that returns the remaining time of a lease.
pub const LEASES_INTERNAL: &str = "/leases/internal";
/// Path that promotes a learner. The id of the learner follows in decimal digits.
pub const PROMOTE: &str = "/members/promote/";

/// Content type for `LEASES` and `LEASES_INTERNAL`.
pub(crate) const PROTOBUF: &str = "application/protobuf";
/// Initial backoff before a request to the leader is retried. It doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(4);
/// Maximum backoff, equal to etcd's retry interval.
const BACKOFF_MAX: Duration = Duration::from_millis(50);

/// What a response of the leader means.
pub(crate) enum LeaderResponse<T> {
    /// The request completed with this result.
    Done(Result<T, Error>),
    /// The response is inconclusive, and the request must be retried.
    Retry,
}

/// Asks the leader for the remaining time of a lease. None if there is no such lease.
///
/// # Errors
/// [`Error::NoLeader`], [`Error::Timeout`].
pub async fn time_to_live(
    member: &MemberState,
    id: i64,
    keys: bool,
) -> Result<Option<pb::LeaseTimeToLiveResponse>, Error> {
    let ttl_request = pb::LeaseTimeToLiveRequest { id, keys };
    let request = LeaseInternalRequest { lease_time_to_live_request: Some(ttl_request) };
    let mut peer_request = PeerRequest::post(LEASES_INTERNAL, request.encode_to_vec());
    peer_request.content_type = Some(PROTOBUF);
    peer_request.idempotent = true;
    let deadline = Instant::now() + member.config.request_timeout();
    forward_to_leader(member, &peer_request, deadline, |response| match response.status {
        StatusCode::OK => {
            let response = LeaseInternalResponse::decode(response.body).ok();
            let response = response.and_then(|response| response.lease_time_to_live_response);
            match response.filter(|response| response.id == id) {
                Some(response) => LeaderResponse::Done(Ok(Some(response))),
                None => LeaderResponse::Retry,
            }
        }
        StatusCode::NOT_FOUND => LeaderResponse::Done(Ok(None)),
        _ => LeaderResponse::Retry,
    })
    .await
}

/// Asks the leader to promote a learner, with the token of the caller. Returns all members after the change.
///
/// # Errors
/// The error with which the leader rejects the promotion; [`Error::NoLeader`], [`Error::Timeout`].
pub async fn promote(
    member: &MemberState,
    id: u64,
    token: Option<HeaderValue>,
) -> Result<Vec<Member>, Error> {
    let mut peer_request = PeerRequest::post(format!("{PROMOTE}{id}"), Bytes::new());
    peer_request.headers.extend(token.map(|token| (AUTHORIZATION, token)));
    let deadline = Instant::now() + member.config.request_timeout();
    forward_to_leader(member, &peer_request, deadline, parse_promote_response).await
}

fn parse_promote_response(response: PeerResponse) -> LeaderResponse<Vec<Member>> {
    let body_contains = |error: Error| {
        let text = error.peer_text();
        response.body.windows(text.len()).any(|window| window == text.as_bytes())
    };
    match response.status {
        StatusCode::OK => match serde_json::from_slice(&response.body) {
            Ok(members) => LeaderResponse::Done(Ok(members)),
            Err(_) => LeaderResponse::Retry,
        },
        StatusCode::PRECONDITION_FAILED if body_contains(Error::LearnerNotReady) => {
            LeaderResponse::Done(Err(Error::LearnerNotReady))
        }
        StatusCode::PRECONDITION_FAILED if body_contains(Error::MemberNotLearner) => {
            LeaderResponse::Done(Err(Error::MemberNotLearner))
        }
        StatusCode::NOT_FOUND => LeaderResponse::Done(Err(Error::MemberNotFound)),
        _ => LeaderResponse::Retry,
    }
}

/// Sends `peer_request` to the leader until `classify` accepts a response.
pub(crate) async fn forward_to_leader<T>(
    member: &MemberState,
    peer_request: &PeerRequest,
    deadline: Instant,
    classify: impl Fn(PeerResponse) -> LeaderResponse<T>,
) -> Result<T, Error> {
    let mut backoff = BACKOFF_MIN;
    loop {
        let leader =
            timeout_at(deadline, leader_other_than(&member.cluster, &member.raft, None)).await;
        let leader = leader.map_err(|_| Error::NoLeader)?;
        if leader.peer_urls.is_empty() {
            return Err(Error::NoLeader);
        }
        let leader_id = MemberId::new(leader.id);
        let client = member.identity.client_for(leader.id);
        for url in &leader.peer_urls {
            let timeout = deadline.saturating_duration_since(Instant::now());
            let response = tokio::select! {
                biased;
                // A frozen or unreachable leader would otherwise block the request until it times out.
                _ = leader_other_than(&member.cluster, &member.raft, leader_id), if peer_request.idempotent => break,
                response = client.request(url, peer_request.clone(), timeout) => response.ok(),
            };
            if let Some(LeaderResponse::Done(result)) = response.map(&classify) {
                return result;
            }
        }
        if Instant::now() + BACKOFF_MAX >= deadline {
            return Err(Error::Timeout);
        }
        // A new leader rejects requests for a short time, until it has applied its first entry.
        member.raft.wait_for_leader(Instant::now() + backoff, |id| id != leader_id).await;
        backoff = if member.raft.leader() == leader_id {
            BACKOFF_MAX.min(2 * backoff)
        } else {
            BACKOFF_MIN
        };
    }
}

/// Waits until there is a leader that is not `former`.
async fn leader_other_than(
    cluster: &SharedCluster,
    raft: &RaftHandle,
    former: Option<MemberId>,
) -> Member {
    loop {
        let changed = raft.leader_changed.notified();
        let Some(id) = raft.leader().filter(|id| Some(*id) != former) else {
            changed.await;
            continue;
        };
        let member = cluster.read().member(id).cloned();
        match member {
            Some(leader) => return leader,
            // This member has not applied the entry that adds the leader yet.
            None => sleep(BACKOFF_MAX).await,
        }
    }
}

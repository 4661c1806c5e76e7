//! `POST /leases`: a follower forwards lease renewals to the leader. This module implements both the client and the
//! server.

use bytes::Bytes;
use etched_apply::error::Error;
use http::StatusCode;
use prost::Message;
use tokio::time::Instant;

use super::{RenewedTtl, local};
use crate::cluster::leader::{LEASES, LeaderResponse, PROTOBUF, forward_to_leader};
use crate::peers::links::client::PeerRequest;
use crate::state::member::MemberState;

/// etcd's error text for a lease request that timed out while waiting for apply.
pub const NOT_APPLIED: &str = "waiting for node to catch up its applied index has timed out\n";

/// Placeholder TTL for a renewal whose result is not known yet.
const UNCERTAIN: i64 = -1;

/// A request to renew several leases. etcd members decode it as a `LeaseKeepAliveRequest`, so they ignore the
/// additional fields and renew only the first lease.
#[derive(Clone, PartialEq, Message)]
struct RenewLeasesRequest {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(sfixed64, repeated, tag = "1001")]
    others: Vec<i64>,
    /// Set by etched. Without it, the leader renews only the first lease, and never responds with [`UNCERTAIN`].
    #[prost(bool, tag = "1002")]
    is_batch: bool,
}

/// The renewed leases. Members that run etcd read this as a `LeaseKeepAliveResponse`.
#[derive(Clone, PartialEq, Message)]
struct RenewLeasesResponse {
    #[prost(int64, tag = "2")]
    id: i64,
    #[prost(int64, tag = "3")]
    ttl: i64,
    /// The TTLs of the other leases, in the order of the request.
    #[prost(sint64, repeated, tag = "1001")]
    others: Vec<i64>,
    /// Echoes `is_batch` from the request.
    #[prost(bool, tag = "1002")]
    is_batch: bool,
}

/// The leader's response to forwarded renewals.
pub(super) struct ForwardedRenewals {
    /// The result for each lease, or only for the first lease if the leader does not support batches.
    pub(super) renewed: Vec<RenewedTtl>,
    /// Whether the response shows that the leader can renew several leases per request.
    pub(super) supports_batches: bool,
}

/// Asks the leader to renew a batch of leases that fits into one request.
///
/// # Errors
/// [`Error::NoLeader`], [`Error::Timeout`].
pub(super) async fn renew_at_leader(
    member: &MemberState,
    ids: &[i64],
    deadline: Instant,
) -> Result<ForwardedRenewals, Error> {
    let request = RenewLeasesRequest { id: ids[0], others: ids[1..].to_vec(), is_batch: true };
    let mut peer_request = PeerRequest::post(LEASES, request.encode_to_vec());
    peer_request.content_type = Some(PROTOBUF);
    peer_request.idempotent = true;
    forward_to_leader(member, &peer_request, deadline, |response| {
        let response = match response.status {
            StatusCode::OK => match RenewLeasesResponse::decode(response.body) {
                Ok(response) if response.id == request.id => response,
                _ => return LeaderResponse::Retry,
            },
            StatusCode::NOT_FOUND => RenewLeasesResponse::default(),
            _ => return LeaderResponse::Retry,
        };
        let supports_batches = response.is_batch;
        let ttls = std::iter::once(response.ttl).chain(response.others).take(ids.len());
        let renewed = ttls.map(|ttl| (ttl != UNCERTAIN).then_some(ttl)).collect();
        LeaderResponse::Done(Ok(ForwardedRenewals { renewed, supports_batches }))
    })
    .await
}

/// Handles a renewal request from a peer.
///
/// # Errors
/// The HTTP status and text with which etcd would reject the request.
pub async fn handle(
    member: &MemberState,
    body: Bytes,
) -> Result<Vec<u8>, (StatusCode, &'static str)> {
    let RenewLeasesRequest { id, others, is_batch } = RenewLeasesRequest::decode(body)
        .map_err(|_| (StatusCode::BAD_REQUEST, "error unmarshalling request\n"))?;
    let refusal = |error| match error {
        Error::NotLeader => (StatusCode::BAD_REQUEST, "not a primary lessor\n"),
        _ => (StatusCode::REQUEST_TIMEOUT, NOT_APPLIED),
    };
    let mut response = RenewLeasesResponse { id, is_batch, ..Default::default() };
    if !is_batch {
        response.ttl = local::renew_one(member, id).await.map_err(refusal)?;
        if response.ttl == 0 {
            return Err((StatusCode::NOT_FOUND, "lease not found\n"));
        }
    } else {
        let ids: Vec<i64> = std::iter::once(id).chain(others).collect();
        let renewed = local::renew(member, &ids).await.map_err(refusal)?;
        let mut ttls = renewed.into_iter().map(|ttl| ttl.unwrap_or(UNCERTAIN));
        response.ttl = ttls.next().unwrap_or_default();
        response.others = ttls.collect();
    }
    Ok(response.encode_to_vec())
}

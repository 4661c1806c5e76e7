//! An in-process client that the lock and election services use to access this member with their caller's permissions.

use std::sync::Arc;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_apply::quota;
use etched_apply::raft_request::RequestKind;
use etched_apply::response::ApplyResponse;
use etched_authentication::Credentials;
use etched_mvcc::check;
use etched_net::origin::CallContext;
use etched_permissions::Action;
use etched_proto::etcdserverpb as pb;
use etched_proto::keys::prefix_end;
use etched_proto::mvccpb::KeyValue;
use etched_proto::raw::{RawResponseOp, RawTxnResponse};
use prost::Message;
use tonic::{Code, Status};

use super::super::kv::status;
use crate::admission::quotas;
use crate::state::{Api, Frontend, limits};
use crate::v3rpc::read_pool::on_read_pool;
use crate::v3rpc::responses::reply::{Reply, mismatch, read_error};

use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op;

/// The TTL, in seconds, of the lease that the server grants if a call specifies none. This lease is never renewed.
pub(super) const SESSION_TTL: i64 = 60;

/// A client that carries the caller's credentials, so that the services can do only what the caller is allowed to do.
/// Each step uses the run that is serving at the time, so a waiting call survives a restart on a snapshot.
#[derive(Clone)]
pub(crate) struct Client {
    pub(super) frontend: Arc<Frontend>,
    pub(super) credentials: Credentials,
    context: CallContext,
}

impl Client {
    pub(crate) fn new(
        frontend: &Arc<Frontend>,
        context: CallContext,
        credentials: Credentials,
    ) -> Self {
        Self { frontend: Arc::clone(frontend), credentials, context }
    }

    /// Proposes a request through the admission queue, if `cost` more bytes fit into the quota. Returns its response and
    /// revision.
    pub(super) async fn propose(
        &self,
        kind: RequestKind,
        body: &[u8],
        cost: u64,
    ) -> Result<(ApplyResponse, i64), Status> {
        let api = self.frontend.serving().await?;
        api.member.space.check_quota(cost)?;
        let body = Bytes::copy_from_slice(body);
        let body = quotas::protect_key(&api.member, &self.credentials, kind, body).await?;
        let outcome = api.writes.execute(self.context, &self.credentials, kind, &body, 0).await?;
        Ok((outcome.result?, outcome.revision))
    }

    pub(super) fn has_peers(&self) -> bool {
        self.frontend.latest().member.cluster.read().members.len() > 1
    }
}

/// Returns the lease ID that the request specifies, or grants a new lease if it specifies none.
pub(super) async fn lease_or_grant(client: &Client, requested: i64) -> Result<i64, Status> {
    if requested != etched_lease::NO_LEASE {
        return Ok(requested);
    }
    let Client { frontend, credentials, .. } = client;
    let api = frontend.serving().await?;
    api.member.space.check_quota(quota::LEASE_COST)?;
    let api = frontend.authorize_proposal(api, credentials, Action::Authenticated).await?;
    // These grants are not counted per connection, so they get none of the reserve.
    limits::check_leases(&api.member, u32::MAX)?;
    let id = api.member.raft.next_lease_id();
    let request = pb::LeaseGrantRequest { ttl: SESSION_TTL, id };
    client.propose(RequestKind::LeaseGrant, &request.encode_to_vec(), 0).await?;
    Ok(id)
}

/// Returns the key for `lease` under the lock or election `name`, and the prefix of all keys under that name.
pub(super) fn key_and_prefix(name: &[u8], lease: i64) -> (Bytes, Bytes) {
    let prefix = [name, b"/"].concat();
    let sign = if lease < 0 { "-" } else { "" };
    let lease = format!("{sign}{:x}", lease.unsigned_abs());
    ([&prefix[..], lease.as_bytes()].concat().into(), prefix.into())
}

/// All keys with `prefix`.
pub(super) fn prefix_range(prefix: &Bytes) -> pb::RangeRequest {
    pb::RangeRequest { key: prefix.clone(), range_end: prefix_end(prefix), ..Default::default() }
}

/// Builds a comparison that holds if the key has this create revision. With revision 0, it holds if the key does not
/// exist.
pub(super) fn compare_create_revision(key: &Bytes, revision: i64) -> pb::Compare {
    pb::Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: key.clone(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Default::default()
    }
}

pub(super) fn op(request: request_op::Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// Builds a transaction that puts the key if it has this create revision.
pub(super) fn put_txn(created: i64, put: pb::PutRequest) -> pb::TxnRequest {
    pb::TxnRequest {
        compare: vec![compare_create_revision(&put.key, created)],
        success: vec![op(request_op::Request::RequestPut(put))],
        failure: Vec::new(),
    }
}

/// Builds a transaction that deletes the key if it still has this create revision.
pub(super) fn delete_txn(key: &Bytes, created: i64) -> pb::TxnRequest {
    let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
    pb::TxnRequest {
        compare: vec![compare_create_revision(key, created)],
        success: vec![op(request_op::Request::RequestDeleteRange(delete))],
        failure: Vec::new(),
    }
}

/// Proposes a transaction as if the caller had sent it. Returns its response and revision.
pub(super) async fn transact(
    client: &Client,
    txn: &pb::TxnRequest,
) -> Result<(RawTxnResponse, i64), Status> {
    check::txn(txn, client.frontend.config.max_txn_ops).map_err(status)?;
    match client.propose(RequestKind::Txn, &txn.encode_to_vec(), quota::txn_cost(txn)).await? {
        (ApplyResponse::Txn(reply), revision) => Ok((reply, revision)),
        _ => Err(mismatch()),
    }
}

/// Reads `ranges` in a single linearizable read. Returns the first key-value pair of each range, and the revision of
/// the read.
///
/// As in etcd, the read waits without a limit for a member that has a quorum but is behind, for example after a snapshot.
pub(super) async fn read_linearizable(
    client: &Client,
    ranges: Vec<pb::RangeRequest>,
) -> Result<(Vec<Option<KeyValue>>, i64), Status> {
    let ranges = &ranges;
    let read = |api: Arc<Api>| async move {
        while let Err(error) = api.member.reads.wait_for_linearizable_read().await {
            let phase = api.member.lifecycle.phase();
            if error != Error::Timeout || !phase.is_published() || phase.lacks_quorum() {
                return Err(error.into());
            }
        }
        read(client, api, ranges.clone()).await
    };
    client.frontend.across_restarts(read).await?
}

/// As [`read_linearizable`], but the state may be stale.
pub(super) async fn read_serializable(
    client: &Client,
    ranges: Vec<pb::RangeRequest>,
) -> Result<(Vec<Option<KeyValue>>, i64), Status> {
    read(client, client.frontend.serving().await?, ranges).await
}

async fn read(
    client: &Client,
    api: Arc<Api>,
    ranges: Vec<pb::RangeRequest>,
) -> Result<(Vec<Option<KeyValue>>, i64), Status> {
    let success = ranges.into_iter().map(|range| op(request_op::Request::RequestRange(range)));
    let txn = pb::TxnRequest { success: success.collect(), ..Default::default() };
    let auth_revision = api.member.authorizer.authorize(&client.credentials, Action::Txn(&txn))?;
    on_read_pool(client.context.caller, move || {
        let (reply, revision) = api.member.reader.txn_read_only(&txn).map_err(read_error)?;
        api.member.authorizer.check_auth_revision(auth_revision)?;
        let found = reply.responses.iter().map(first_kv).collect::<Result<_, _>>()?;
        Ok((found, revision))
    })
    .await
}

/// The first key of a range's response.
pub(super) fn first_kv(reply: &RawResponseOp) -> Result<Option<KeyValue>, Status> {
    let RawResponseOp::Range(range) = reply else { return Err(mismatch()) };
    let first = range.kvs.first().map(|kv| KeyValue::decode(kv.clone()));
    first.transpose().map_err(|_| mismatch())
}

/// Converts a result into a response of the lock or election service.
pub(super) fn respond<T>(result: Result<T, Status>) -> Reply<T> {
    result.map(Into::into).map_err(|status| to_service_status(&status))
}

/// Converts an error into the status that these services return, which is usually Unknown. The shutdown error keeps its
/// code, because in that case etcd just closes the connection.
pub(super) fn to_service_status(status: &Status) -> Status {
    match Error::from_status(status) {
        Some(Error::Timeout) => etched_net::grpc::deadline_exceeded(),
        Some(Error::Stopped) => status.clone(),
        _ if status.code() == Code::DeadlineExceeded => status.clone(),
        Some(error) => error.to_status_with_code(Code::Unknown),
        // The quota of a prefix, which etcd lacks.
        None if status.code() == Code::ResourceExhausted => status.clone(),
        None => Status::unknown(status.message()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_the_name_followed_by_the_hex_lease_id() {
        let key = |name: &[u8], lease| key_and_prefix(name, lease).0;
        assert_eq!(key(b"n", 0x1f), "n/1f");
        assert_eq!(key(b"", i64::MAX), "/7fffffffffffffff");
        assert_eq!(key(b"n/", -1), "n//-1");
        assert_eq!(key(b"n", i64::MIN), "n/-8000000000000000");
    }

    #[test]
    fn service_status_changes_the_code_but_keeps_the_error() {
        for (error, code) in [
            (Error::TimeoutLeaderFail, Code::Unknown),
            (Error::Stopped, Code::Unavailable),
            (Error::DeadlineExceeded, Code::DeadlineExceeded),
        ] {
            let status = to_service_status(&error.into());
            assert_eq!((status.code(), status.message()), (code, error.status().1));
            assert_eq!(Error::from_status(&status), Some(error));
        }
        assert_eq!(to_service_status(&Error::Timeout.into()).code(), Code::DeadlineExceeded);
    }

    #[test]
    fn prefix_range_covers_only_keys_under_the_name() {
        let range = prefix_range(&key_and_prefix(b"n", 1).1);
        assert_eq!((&range.key[..], &range.range_end[..]), (&b"n/"[..], &b"n0"[..]));
    }
}

//! `etcdserverpb.KV`: checks each request, then reads the store or proposes the write.

use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_apply::quota;
use etched_apply::raft_request::RequestKind;
use etched_apply::response::Outcome;
use etched_authentication::{Credentials, HasCredentials};
use etched_member::spans;
use etched_member::state::cluster::SharedCluster;
use etched_member::state::member::MemberState;
use etched_member::store::compaction;
use etched_member_metrics::TimedRequest;
use etched_mvcc::{RangeResult, Reader, check};
use etched_permissions::Action;
use etched_proto::as_go::Malformed;
use etched_proto::raw::{RawRangeResponse, RawTxnResponse};
use etched_proto::{etcdserverpb as pb, quotas, txn};
use etched_settings::Config;
use tokio::time::Instant;
use tonic::Status;

use super::write::Write;
use crate::admission::quotas::touches_key;
use crate::state::memory::{LARGE_BYTES, SMALL_BYTES};
use crate::state::{Api, Frontend};
use crate::v3rpc::call::{malformed, rewrite_like_etcd};
use crate::v3rpc::read_pool::{on_read_pool, on_read_pool_with_cost};
use crate::v3rpc::responses::buffered_response::{self, Reservation, as_txn, check_size};
use crate::v3rpc::responses::estimate::{Estimate, Estimator};
use crate::v3rpc::responses::large_range::stream_in_chunks;
use crate::v3rpc::responses::reply::{read_error, respond};
use etched_net::grpc::{Framed, Method};
use etched_net::origin::{CallContext, CallerId};

/// Ranges of up to this many keys are served on the network thread. Larger ones use the read pool, so that they do not
/// delay the thread's other requests.
const INLINE_KEYS_MAX: i64 = 500;
/// The corresponding limit for a range that is sorted or has no limit, such as those that locks and elections read.
const INLINE_UNBOUNDED_KEYS_MAX: usize = 32;
/// A transaction that reads more record bytes than this runs on the read pool. The limit on unsent response data would
/// not throttle a flood of such transactions, because comparisons read records without adding to the response.
const INLINE_TXN_BYTES_MAX: usize = 64 << 10;

pub(crate) async fn range(
    api: Arc<Api>,
    context: CallContext,
    request: pb::RangeRequest,
    credentials: impl HasCredentials,
) -> Result<Framed, Status> {
    if !request.serializable && api.member.raft.is_learner() {
        return Err(Error::NotSupportedForLearner.into());
    }
    check::range(&request).map_err(status)?;
    spans::range(&request);
    if !request.serializable {
        api.member.reads.wait_for_linearizable_read().await?;
    }
    let auth_revision = match api.member.auth.is_enabled() {
        true => {
            api.member.authorizer.authorize(credentials.credentials(), Action::Range(&request))?
        }
        false => 0,
    };
    api.member.metrics.mvcc_range.inc();
    let started = Instant::now();
    let result = if is_small(&api.member.reader, &request)
        && !api.slow_reads.are_recent(started)
        && let Some(small) = range_inline(&api, context.caller, &request).transpose()
    {
        api.slow_reads.record_with_cache(started, || api.member.reader.is_cold());
        small
    } else {
        // Boxed to keep the future of a small read small.
        Box::pin(range_on_pool(Arc::clone(&api), context, request)).await
    };
    let result =
        api.member.authorizer.check_auth_revision(auth_revision).map_err(Status::from).and(result);
    let took = started.elapsed();
    let metrics = &api.member.metrics;
    metrics.range[usize::from(result.is_ok())].observe(took.as_secs_f64());
    metrics.observe_request(TimedRequest::Range, result.is_ok(), took);
    result
}

/// Whether a range is small enough to be read on the network thread. At an old revision even a small range can be slow,
/// but the reader detects that case itself and declines to read the range inline.
fn is_small(reader: &Reader, request: &pb::RangeRequest) -> bool {
    let sorted = request.sort_order != 0 || request.sort_target != 0;
    request.range_end.is_empty()
        || request.count_only
        || (!sorted && request.limit > 0 && request.limit <= INLINE_KEYS_MAX)
        || reader.count(&request.key, &request.range_end) <= INLINE_UNBOUNDED_KEYS_MAX
}

/// Runs a slow range on the read pool. A large response is not read in full.
async fn read_range_on_pool(
    api: &Arc<Api>,
    caller: CallerId,
    request: pb::RangeRequest,
) -> Result<(pb::RangeRequest, RangeResult, i64), Status> {
    let task_api = Arc::clone(api);
    on_read_pool(caller, move || {
        let started = Instant::now();
        let max_bytes = task_api.memory.unchunked_bytes_max(caller);
        let (response, revision) =
            task_api.member.reader.range_bounded(&request, max_bytes).map_err(read_error)?;
        // Record the duration only if the read was small enough to run on the network thread. The duration of a larger
        // read does not indicate whether small reads are slow.
        if matches!(response, RangeResult::Complete(_))
            && (request.range_end.is_empty()
                || request.revision == 0 && is_small(&task_api.member.reader, &request))
        {
            task_api.slow_reads.record(started);
        }
        Ok((request, response, revision))
    })
    .await
}

/// Serves a range that may be slow or large.
async fn range_on_pool(
    api: Arc<Api>,
    context: CallContext,
    request: pb::RangeRequest,
) -> Result<Framed, Status> {
    super::prefetch::for_range(&api, &request).await;
    let (request, response, revision) = read_range_on_pool(&api, context.caller, request).await?;
    match response {
        RangeResult::Complete(mut response) => {
            response.header = Some(api.member.raft.header(revision));
            respond(&response)
        }
        RangeResult::Large(range) => stream_in_chunks(api, context, range, revision).await,
        RangeResult::LargeUnordered => {
            let (response, reserved) = read_large(&api, context.caller, request).await?;
            buffered_response::send(api, context, reserved, response).await
        }
    }
}

/// Reads a whole range response, and returns it with its memory reservation.
pub(crate) async fn read_buffered(
    api: &Arc<Api>,
    caller: CallerId,
    request: pb::RangeRequest,
) -> Result<(RawRangeResponse, Reservation), Status> {
    match read_range_on_pool(api, caller, request).await? {
        (_, RangeResult::Complete(small), revision) => Ok((
            RawRangeResponse { header: Some(api.member.raft.header(revision)), ..small },
            Reservation::Unchunked(None),
        )),
        (request, large, _) => {
            // Holding the range while waiting for memory would delay compactions.
            drop(large);
            read_large(api, caller, request).await
        }
    }
}

async fn read_large(
    api: &Arc<Api>,
    caller: CallerId,
    request: pb::RangeRequest,
) -> Result<(RawRangeResponse, Reservation), Status> {
    let reader = api.member.reader.clone();
    let measure = move || Ok((Estimator::exact(&reader).range(&request), request));
    let (estimate, request) = on_read_pool(caller, measure).await?;
    let txn = || as_txn(pb::request_op::Request::RequestRange(request.clone()));
    check_size(api, caller, estimate, txn).await?;
    let reserved =
        Reservation::acquire(api, caller, &api.memory.reads, estimate.response_bytes).await;
    let api = Arc::clone(api);
    on_read_pool_with_cost(caller, estimate.work, move || {
        let (response, revision) = api.member.reader.range(&request).map_err(read_error)?;
        Ok((
            RawRangeResponse { header: Some(api.member.raft.header(revision)), ..response },
            reserved,
        ))
    })
    .await
}

/// Maximum number of record bytes that a read may load on the network thread.
fn inline_bytes_max(api: &Api, caller: CallerId) -> usize {
    // If a caller has a lot of unsent response data, its reads run on the read pool, so that they do not delay the
    // other connections on this thread.
    let used = api.memory.unsent.used(caller);
    let is_busy = used.by_caller >= LARGE_BYTES || used.total >= api.memory.unsent.bytes;
    if is_busy { SMALL_BYTES } else { LARGE_BYTES }
}

fn range_inline(
    api: &Api,
    caller: CallerId,
    request: &pb::RangeRequest,
) -> Result<Option<Framed>, Status> {
    let response = api.member.reader.range_if_small(request, inline_bytes_max(api, caller));
    let Some((mut response, revision)) = response.map_err(read_error)? else { return Ok(None) };
    response.header = Some(api.member.raft.header(revision));
    respond(&response).map(Some)
}

/// Serves a Put. The decoded message is validated before the future is created, so that the future need not hold it.
pub(crate) fn put<W: HasCredentials>(
    api: Arc<Api>,
    context: CallContext,
    request: &pb::PutRequest,
    body: Bytes,
    credentials: W,
) -> impl Future<Output = Result<Framed, Status>> + use<W> {
    let checked = check::put(request).map_err(status);
    let admitted =
        checked.and_then(|()| Ok(api.member.space.check_quota(quota::put_cost(request))?));
    let estimate = Estimator::quick(&api.member.reader).put(request);
    let touches_quotas = request.key == quotas::KEY;
    async move {
        admitted?;
        let write = Write { context, kind: RequestKind::Put, body, estimate, touches_quotas };
        write.run(api, credentials).await
    }
}

pub(crate) async fn delete_range(
    api: Arc<Api>,
    context: CallContext,
    request: pb::DeleteRangeRequest,
    mut body: Bytes,
    credentials: impl HasCredentials,
) -> Result<Framed, Status> {
    check::delete_range(&request).map_err(status)?;
    normalise(&api.member.config, &api.member.cluster, &request, &mut body);
    let estimate = Estimator::quick(&api.member.reader).delete(&request);
    let touches_quotas = request.key == quotas::KEY;
    let _guard = match api.member.space.admit_deletion(&request)? {
        true => Some(Box::pin(api.member.space.measure_deletions(vec![request])).await?),
        false => None,
    };
    let write = Write { context, kind: RequestKind::DeleteRange, body, estimate, touches_quotas };
    write.run(api, credentials).await
}

/// Re-encodes a request as etcd would for its raft log. etcd 3.5 and 3.6 interpret other encodings differently: they
/// treat a present but empty range end as the end of the key space. This matters even without etcd members in the
/// cluster, because etcd may replay this log after a rollback.
fn normalise(
    config: &Config,
    cluster: &SharedCluster,
    request: &impl prost::Message,
    body: &mut Bytes,
) {
    let may_differ = request.encoded_len() != body.len() || cluster.allows_older_etcd();
    if may_differ && body.len() <= config.max_request_bytes {
        *body = request.encode_to_vec().into();
    }
}

/// Decodes a transaction. A transaction that is nested too deeply is rejected as in etcd, where each level counts as at
/// least one operation. On return, `body` is in a form that etcd and etched decode identically.
fn decode_txn(body: &mut Bytes, max_ops: usize) -> Result<pb::TxnRequest, Status> {
    if txn::depth(body) > txn::DEPTH_MAX.min(max_ops.saturating_add(1)) {
        rewrite_like_etcd(Method::Txn, body).map_err(malformed)?;
        return Err(Error::TooManyOps.into());
    }
    txn::decode(body.clone()).or_else(|_| {
        *body = rewrite_like_etcd(Method::Txn, body).map_err(malformed)?;
        txn::decode(body.clone()).map_err(|_| malformed(Malformed::Wire))
    })
}

/// Serves a Txn. The message is decoded and validated before the future is created, so that the future need not hold
/// it.
pub(crate) fn txn<W: HasCredentials>(
    api: Arc<Api>,
    context: CallContext,
    mut body: Bytes,
    credentials: W,
) -> impl Future<Output = Result<Framed, Status>> + use<W> {
    let checked = check_txn(&api.member, &mut body);
    async move {
        let (large_deletions, estimate, touches_quotas) = match checked? {
            CheckedTxn::Reads(request) => {
                return Box::pin(read_only_txn(api, context, request, credentials)).await;
            }
            CheckedTxn::Writes { large_deletions, estimate, touches_quotas } => {
                (large_deletions, estimate, touches_quotas)
            }
        };
        let _guard = match large_deletions.is_empty() {
            true => None,
            false => Some(Box::pin(api.member.space.measure_deletions(large_deletions)).await?),
        };
        let write = Write { context, kind: RequestKind::Txn, body, estimate, touches_quotas };
        write.run(api, credentials).await
    }
}

/// A validated transaction, classified by how it must be served.
enum CheckedTxn {
    Reads(Box<pb::TxnRequest>),
    Writes {
        /// The deletions that must be measured before the transaction is proposed.
        large_deletions: Vec<pb::DeleteRangeRequest>,
        estimate: Estimate,
        touches_quotas: bool,
    },
}

/// Validates a transaction, and checks it against the quota.
fn check_txn(member: &MemberState, body: &mut Bytes) -> Result<CheckedTxn, Status> {
    let request = decode_txn(body, member.config.max_txn_ops)?;
    check::txn(&request, member.config.max_txn_ops).map_err(status)?;
    if check::is_read_only(&request) {
        return Ok(CheckedTxn::Reads(Box::new(request)));
    }
    normalise(&member.config, &member.cluster, &request, body);
    member.space.check_quota(quota::txn_cost(&request))?;
    let mut large_deletions = Vec::new();
    quota::visit_deletions(&request, &mut |deletion| {
        if member.space.admit_deletion(deletion)? {
            large_deletions.push(deletion.clone());
        }
        Ok::<_, Error>(())
    })?;
    let estimate = Estimator::quick(&member.reader).txn(&request);
    Ok(CheckedTxn::Writes { large_deletions, estimate, touches_quotas: touches_key(&request) })
}

async fn read_only_txn(
    api: Arc<Api>,
    context: CallContext,
    request: Box<pb::TxnRequest>,
    credentials: impl HasCredentials,
) -> Result<Framed, Status> {
    spans::read_only_txn(&request);
    if !check::is_serializable(&request) {
        api.member.reads.wait_for_linearizable_read().await?;
    }
    let auth_revision =
        api.member.authorizer.authorize(credentials.credentials(), Action::Txn(&request))?;
    let started = Instant::now();
    let result = if !api.slow_reads.are_recent(started)
        && let Some(small) = txn_inline(&api, context.caller, &request, auth_revision).transpose()
    {
        api.slow_reads.record(started);
        small
    } else {
        Box::pin(txn_on_pool(Arc::clone(&api), context, request, auth_revision)).await
    };
    api.member.metrics.observe_request(
        TimedRequest::ReadonlyTxn,
        result.is_ok(),
        started.elapsed(),
    );
    result
}

/// Serves a small read-only transaction. `auth_revision` is the revision of the auth store when the transaction was
/// authorized.
fn txn_inline(
    api: &Api,
    caller: CallerId,
    request: &pb::TxnRequest,
    auth_revision: u64,
) -> Result<Option<Framed>, Status> {
    let max_bytes = inline_bytes_max(api, caller).min(INLINE_TXN_BYTES_MAX);
    let response = api.member.reader.txn_if_small(request, max_bytes);
    let Some((response, revision)) = response.map_err(read_error)? else { return Ok(None) };
    api.member.authorizer.check_auth_revision(auth_revision)?;
    respond(&RawTxnResponse { header: Some(api.member.raft.header(revision)), ..response })
        .map(Some)
}

/// Like [`txn_inline`], but for a transaction that may be slow or large.
async fn txn_on_pool(
    api: Arc<Api>,
    context: CallContext,
    request: Box<pb::TxnRequest>,
    auth_revision: u64,
) -> Result<Framed, Status> {
    let caller = context.caller;
    let reader = api.member.reader.clone();
    let quick = Estimator::quick(&reader).txn(&request);
    let (estimate, request) = match quick.is_rough {
        true => {
            let measure = move || Ok((Estimator::exact(&reader).txn(&request), request));
            on_read_pool(caller, measure).await?
        }
        false => (quick, request),
    };
    check_size(&api, caller, estimate, || (*request).clone()).await?;
    let reserved =
        Reservation::acquire(&api, caller, &api.memory.reads, estimate.response_bytes).await;
    let task_api = Arc::clone(&api);
    let (response, reserved) = on_read_pool_with_cost(caller, estimate.work, move || {
        let started = Instant::now();
        let (response, revision) =
            task_api.member.reader.txn_read_only(&request).map_err(read_error)?;
        if estimate.work <= INLINE_TXN_BYTES_MAX {
            task_api.slow_reads.record(started);
        }
        task_api.member.authorizer.check_auth_revision(auth_revision)?;
        Ok((
            RawTxnResponse { header: Some(task_api.member.raft.header(revision)), ..response },
            reserved,
        ))
    })
    .await?;
    buffered_response::send(api, context, reserved, response).await
}

pub(crate) async fn compact(
    frontend: Arc<Frontend>,
    api: Arc<Api>,
    request: pb::CompactionRequest,
    credentials: Credentials,
) -> Result<Framed, Status> {
    let api = frontend.authorize_proposal(api, &credentials, Action::Admin).await?;
    let Outcome { result, revision } =
        compaction::propose(&api.member, &credentials, request).await?;
    result?;
    respond(&pb::CompactionResponse { header: Some(api.member.raft.header(revision)) })
}

/// Converts a request validation error into a status.
pub(crate) fn status(error: etched_mvcc::Error) -> Status {
    Error::from_mvcc(&error).map_or_else(|| Status::unknown(error.to_string()), Status::from)
}

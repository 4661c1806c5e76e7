//! `etcdserverpb.KV`: checks each request, then reads the store or proposes the write.

use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use etched_apply::answer::Outcome;
use etched_apply::error::Error;
use etched_apply::quota;
use etched_apply::raft_request::Field;
use etched_auth_store::Action;
use etched_authentication::{Credentials, HasCredentials};
use etched_member::spans;
use etched_member::state::member::MemberState;
use etched_member::store::compaction;
use etched_metrics::TimedRequest;
use etched_mvcc::{RangeAnswer, check};
use etched_proto::as_go::Malformed;
use etched_proto::raw::{RangeReply, TxnReply};
use etched_proto::{etcdserverpb as pb, txn};
use tokio::time::Instant;
use tonic::Status;

use super::blocking::{on_read_pool, read_bytes};
use super::call::{as_etcd_reads, malformed};
use super::estimate::{Estimate, Estimator};
use super::large_range::stream_in_chunks;
use super::reply::{read_error, reply};
use super::whole_answer::{self, Reserved, as_txn, check_size};
use super::write::Write;
use crate::state::Api;
use crate::state::memory::{LARGE_BYTES, SMALL_BYTES};
use etched_net::grpc::{Framed, Method};
use etched_net::origin::{CallerId, Origin};

/// Ranges up to this number of keys are answered on the network thread. Larger ones use the read pool, so that other
/// requests of the thread do not wait for them.
const INLINE_KEYS_MAX: i64 = 500;
/// The same for a range with a sort or without a limit, as locks and elections read them.
const FEW_KEYS: usize = 32;
/// A transaction that needs more bytes of records uses the read pool. The unsent data of its caller would not slow a
/// flood of them down, because a compare adds nothing to the response.
const INLINE_TXN_BYTES_MAX: usize = 64 << 10;

pub(super) async fn range(
    api: Arc<Api>,
    origin: Origin,
    request: pb::RangeRequest,
    credentials: impl HasCredentials,
) -> Result<Framed, Status> {
    if !request.serializable && api.member.raft.is_learner() {
        return Err(Error::NotSupportedForLearner.into());
    }
    check::range(&request).map_err(status)?;
    spans::range(&request);
    if !request.serializable {
        api.member.wait_for_linearizable_read().await?;
    }
    // Boxed, because the future of a small read should be small.
    let allowed = match api.member.auth.is_enabled() {
        true => api.member.require(credentials.credentials(), Action::Range(&request))?,
        false => 0,
    };
    api.member.metrics.mvcc_range.inc();
    let started = Instant::now();
    let result = if is_small(&api.member, &request)
        && !api.slow_reads.are_recent(started)
        && let Some(small) = range_at_once(&api, origin.caller, &request).transpose()
    {
        api.slow_reads.note(started);
        small
    } else {
        // Boxed, because the future of a small read should be small.
        Box::pin(range_on_pool(Arc::clone(&api), origin, request)).await
    };
    let result = api.member.still_allowed(allowed).map_err(Status::from).and(result);
    let took = started.elapsed();
    let metrics = &api.member.metrics;
    metrics.range[usize::from(result.is_ok())].observe(took.as_secs_f64());
    metrics.requested(TimedRequest::Range, result.is_ok(), took);
    result
}

/// Whether a range is small enough for the network thread. At an old revision even a small range can be slow, so the
/// store declines to read it inline.
fn is_small(member: &MemberState, request: &pb::RangeRequest) -> bool {
    let sorted = request.sort_order != 0 || request.sort_target != 0;
    request.range_end.is_empty()
        || request.count_only
        || (!sorted && request.limit > 0 && request.limit <= INLINE_KEYS_MAX)
        || member.reader.count(&request.key, &request.range_end) <= FEW_KEYS
}

/// Answers a slow range on the read pool, unless the response is large.
async fn answer_on_pool(
    api: &Arc<Api>,
    caller: CallerId,
    request: pb::RangeRequest,
) -> Result<(pb::RangeRequest, RangeAnswer, i64), Status> {
    let reading = Arc::clone(api);
    on_read_pool(caller, move || {
        let started = Instant::now();
        let most = reading.memory.one_piece_max(caller);
        let (answer, revision) =
            reading.member.reader.answer(&request, most).map_err(read_error)?;
        // Only a read that could have run on the network thread shows that such reads are slow.
        if matches!(answer, RangeAnswer::Reply(_))
            && (request.range_end.is_empty()
                || request.revision == 0 && is_small(&reading.member, &request))
        {
            reading.slow_reads.note(started);
        }
        Ok((request, answer, revision))
    })
    .await
}

/// Answers a range that may be slow or large.
async fn range_on_pool(
    api: Arc<Api>,
    origin: Origin,
    request: pb::RangeRequest,
) -> Result<Framed, Status> {
    let (request, answer, revision) = answer_on_pool(&api, origin.caller, request).await?;
    match answer {
        RangeAnswer::Reply(mut answer) => {
            answer.header = Some(api.member.header(revision));
            reply(&answer)
        }
        RangeAnswer::Large(range) => stream_in_chunks(api, origin, range, revision).await,
        RangeAnswer::LargeUnordered => {
            let (answer, reserved) = read_large(&api, origin.caller, request).await?;
            whole_answer::send(api, origin, reserved, answer).await
        }
    }
}

/// Reads the whole response to a range. Also returns its memory.
pub(super) async fn read_whole(
    api: &Arc<Api>,
    caller: CallerId,
    request: pb::RangeRequest,
) -> Result<(RangeReply, Reserved), Status> {
    match answer_on_pool(api, caller, request).await? {
        (_, RangeAnswer::Reply(small), revision) => Ok((
            RangeReply { header: Some(api.member.header(revision)), ..small },
            Reserved::OnePiece(None),
        )),
        (request, large, _) => {
            // It would delay compactions while this waits.
            drop(large);
            read_large(api, caller, request).await
        }
    }
}

async fn read_large(
    api: &Arc<Api>,
    caller: CallerId,
    request: pb::RangeRequest,
) -> Result<(RangeReply, Reserved), Status> {
    let reader = api.member.reader.clone();
    let measure = move || Ok((Estimator::exact(&reader).range(&request), request));
    let (estimate, request) = on_read_pool(caller, measure).await?;
    let txn = || as_txn(pb::request_op::Request::RequestRange(request.clone()));
    check_size(api, caller, estimate, txn).await?;
    let reserved = Reserved::of(api, caller, &api.memory.reads, estimate.answer).await;
    let api = Arc::clone(api);
    read_bytes(caller, estimate.work, move || {
        let (answer, revision) = api.member.reader.range(&request).map_err(read_error)?;
        Ok((RangeReply { header: Some(api.member.header(revision)), ..answer }, reserved))
    })
    .await
}

/// Most bytes of records that a read may need on the network thread.
fn inline_bytes_max(api: &Api, caller: CallerId) -> usize {
    // A caller with much unsent data uses the read pool, so that other connections of the thread do not wait for it.
    let used = api.memory.unsent.used(caller);
    let is_busy = used.by_caller >= LARGE_BYTES || used.by_all >= api.memory.unsent.bytes;
    if is_busy { SMALL_BYTES } else { LARGE_BYTES }
}

fn range_at_once(
    api: &Api,
    caller: CallerId,
    request: &pb::RangeRequest,
) -> Result<Option<Framed>, Status> {
    let answer = api.member.reader.range_at_once(request, inline_bytes_max(api, caller));
    let Some((mut answer, revision)) = answer.map_err(read_error)? else { return Ok(None) };
    answer.header = Some(api.member.header(revision));
    reply(&answer).map(Some)
}

/// The decoded message is checked before the future is made, so that the future does not need it.
pub(super) fn put<W: HasCredentials>(
    api: Arc<Api>,
    origin: Origin,
    request: &pb::PutRequest,
    body: Bytes,
    credentials: W,
) -> impl Future<Output = Result<Framed, Status>> + use<W> {
    let checked = check::put(request).map_err(status);
    let admitted = checked.and_then(|()| Ok(api.member.admit(quota::put_cost(request))?));
    let estimate = Estimator::quick(&api.member.reader).put(request);
    async move {
        admitted?;
        Write { origin, field: Field::Put, body, estimate }.run(api, credentials).await
    }
}

pub(super) async fn delete_range(
    api: Arc<Api>,
    origin: Origin,
    request: pb::DeleteRangeRequest,
    mut body: Bytes,
    credentials: impl HasCredentials,
) -> Result<Framed, Status> {
    check::delete_range(&request).map_err(status)?;
    normalise(&api.member, &request, &mut body);
    let estimate = Estimator::quick(&api.member.reader).delete(&request);
    let _turn = match api.member.admit_deletion(&request)? {
        true => Some(Box::pin(api.member.measure_deletions(vec![request])).await?),
        false => None,
    };
    Write { origin, field: Field::DeleteRange, body, estimate }.run(api, credentials).await
}

/// Gives a request the encoding that it would have in etcd's log. etcd 3.5 and 3.6 read other encodings differently: they
/// take a range end that is present but empty for the end of all keys. They can also get this log on the way back.
fn normalise(member: &MemberState, request: &impl prost::Message, body: &mut Bytes) {
    let may_differ = request.encoded_len() != body.len() || member.allows_older_members();
    if may_differ && body.len() <= member.config.max_request_bytes {
        *body = request.encode_to_vec().into();
    }
}

/// Decodes a transaction. One that is nested too deeply is refused as in etcd, because each level needs at least one
/// operation. After that, `body` has a form that etcd and etched decode in the same way.
fn decode_txn(body: &mut Bytes, max_ops: usize) -> Result<pb::TxnRequest, Status> {
    if txn::depth(body) > txn::DEPTH_MAX.min(max_ops.saturating_add(1)) {
        as_etcd_reads(Method::Txn, body).map_err(malformed)?;
        return Err(Error::TooManyOps.into());
    }
    txn::decode(body.clone()).or_else(|_| {
        *body = as_etcd_reads(Method::Txn, body).map_err(malformed)?;
        txn::decode(body.clone()).map_err(|_| malformed(Malformed::Wire))
    })
}

/// The message is decoded and checked before the future is made, so that the future does not need it.
pub(super) fn txn<W: HasCredentials>(
    api: Arc<Api>,
    origin: Origin,
    mut body: Bytes,
    credentials: W,
) -> impl Future<Output = Result<Framed, Status>> + use<W> {
    let checked = check_txn(&api.member, &mut body);
    async move {
        let (_turn, estimate) = match checked? {
            Checked::Reads(request) => {
                return Box::pin(read_only_txn(api, origin, request, credentials)).await;
            }
            Checked::DeletesMany(keys, estimate) => {
                (Some(Box::pin(api.member.measure_deletions(keys)).await?), estimate)
            }
            Checked::Writes(estimate) => (None, estimate),
        };
        Write { origin, field: Field::Txn, body, estimate }.run(api, credentials).await
    }
}

/// The result of the check of a transaction.
enum Checked {
    Reads(Box<pb::TxnRequest>),
    /// It has deletions that have to be measured first.
    DeletesMany(Vec<pb::DeleteRangeRequest>, Estimate),
    Writes(Estimate),
}

/// Checks a transaction, also against the quota.
fn check_txn(member: &MemberState, body: &mut Bytes) -> Result<Checked, Status> {
    let request = decode_txn(body, member.config.max_txn_ops)?;
    check::txn(&request, member.config.max_txn_ops).map_err(status)?;
    if check::is_read_only(&request) {
        return Ok(Checked::Reads(Box::new(request)));
    }
    normalise(member, &request, body);
    member.admit(quota::txn_cost(&request))?;
    let mut many = Vec::new();
    quota::visit_deletions(&request, &mut |deletion| {
        if member.admit_deletion(deletion)? {
            many.push(deletion.clone());
        }
        Ok::<_, Error>(())
    })?;
    let estimate = Estimator::quick(&member.reader).txn(&request);
    Ok(if many.is_empty() {
        Checked::Writes(estimate)
    } else {
        Checked::DeletesMany(many, estimate)
    })
}

async fn read_only_txn(
    api: Arc<Api>,
    origin: Origin,
    request: Box<pb::TxnRequest>,
    credentials: impl HasCredentials,
) -> Result<Framed, Status> {
    spans::read_only_txn(&request);
    if !check::is_serializable(&request) {
        api.member.wait_for_linearizable_read().await?;
    }
    let allowed = api.member.require(credentials.credentials(), Action::Txn(&request))?;
    let started = Instant::now();
    let result = if !api.slow_reads.are_recent(started)
        && let Some(small) = txn_at_once(&api, origin.caller, &request, allowed).transpose()
    {
        api.slow_reads.note(started);
        small
    } else {
        Box::pin(txn_on_pool(Arc::clone(&api), origin, request, allowed)).await
    };
    api.member.metrics.requested(TimedRequest::ReadonlyTxn, result.is_ok(), started.elapsed());
    result
}

/// Answers a small transaction that only reads. `allowed` is the revision of the auth store at its check.
fn txn_at_once(
    api: &Api,
    caller: CallerId,
    request: &pb::TxnRequest,
    allowed: u64,
) -> Result<Option<Framed>, Status> {
    let most = inline_bytes_max(api, caller).min(INLINE_TXN_BYTES_MAX);
    let answer = api.member.reader.txn_at_once(request, most);
    let Some((answer, revision)) = answer.map_err(read_error)? else { return Ok(None) };
    api.member.still_allowed(allowed)?;
    reply(&TxnReply { header: Some(api.member.header(revision)), ..answer }).map(Some)
}

/// As [`txn_at_once`], for one that may be slow or large.
async fn txn_on_pool(
    api: Arc<Api>,
    origin: Origin,
    request: Box<pb::TxnRequest>,
    allowed: u64,
) -> Result<Framed, Status> {
    let (caller, reader) = (origin.caller, api.member.reader.clone());
    let quick = Estimator::quick(&reader).txn(&request);
    let (estimate, request) = match quick.is_rough {
        true => {
            let measure = move || Ok((Estimator::exact(&reader).txn(&request), request));
            on_read_pool(caller, measure).await?
        }
        false => (quick, request),
    };
    check_size(&api, caller, estimate, || (*request).clone()).await?;
    let reserved = Reserved::of(&api, caller, &api.memory.reads, estimate.answer).await;
    let reading = Arc::clone(&api);
    let (answer, reserved) = read_bytes(caller, estimate.work, move || {
        let started = Instant::now();
        let (answer, revision) =
            reading.member.reader.txn_read_only(&request).map_err(read_error)?;
        if estimate.work <= INLINE_TXN_BYTES_MAX {
            reading.slow_reads.note(started);
        }
        reading.member.still_allowed(allowed)?;
        Ok((TxnReply { header: Some(reading.member.header(revision)), ..answer }, reserved))
    })
    .await?;
    whole_answer::send(api, origin, reserved, answer).await
}

pub(super) async fn compact(
    api: Arc<Api>,
    request: pb::CompactionRequest,
    credentials: Credentials,
) -> Result<Framed, Status> {
    api.member.require_current(&credentials, Action::Admin).await?;
    let Outcome { result, revision } =
        compaction::propose(&api.member, &credentials, request).await?;
    result?;
    reply(&pb::CompactionResponse { header: Some(api.member.header(revision)) })
}

/// The status for an error of the request checks.
pub(super) fn status(error: etched_mvcc::Error) -> Status {
    Error::from_mvcc(&error).map_or_else(|| Status::unknown(error.to_string()), Status::from)
}

//! `etcdserverpb.KV`: checks each request, then reads the store or proposes the write.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use etched_apply::answer::{Answer, Outcome};
use etched_apply::error::Error;
use etched_apply::quota;
use etched_apply::raft_request::Field;
use etched_auth_store::Action;
use etched_authentication::{Credentials, HasCredentials};
use etched_member::{compaction, spans};
use etched_metrics::TimedRequest;
use etched_mvcc::{Chunk, RangeAnswer, RangeStream, check};
use etched_proto::as_go::Malformed;
use etched_proto::raw::{RangeReply, Wire};
use etched_proto::{etcdserverpb as pb, txn};
use http::{Request, Response};
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};
use tokio::sync::mpsc;
use tonic::Status;

use super::blocking::{AbortOnDrop, on_read_pool};
use super::call::{Call, as_etcd_reads, malformed};
use super::large_range;
use super::reply::reply;
use crate::grpc::{Body, ChunkSource, Framed, GrpcRequestBody, Method, push_frame};
use crate::state::Api;
use crate::v3rpc::reply::mismatch;

/// Ranges up to this number of keys are answered on the network thread. Larger ones use the read pool, so that other
/// requests of the thread do not wait for them.
const INLINE_KEYS_MAX: i64 = 500;

pub(super) async fn range(
    shared: Arc<Api>,
    request: pb::RangeRequest,
    credentials: impl HasCredentials,
) -> Result<Framed, Status> {
    if !request.serializable && shared.is_learner() {
        return Err(Error::NotSupportedForLearner.into());
    }
    check::range(&request).map_err(status)?;
    spans::range(&request);
    if !request.serializable {
        shared.wait_for_linearizable_read().await?;
    }
    // Boxed, because the future of a small read should be small.
    let allowed = match shared.auth.is_enabled() {
        true => shared.require(credentials.credentials(), Action::Range(&request))?,
        false => 0,
    };
    shared.metrics.mvcc_range.inc();
    let started = Instant::now();
    let metrics = Arc::clone(&shared);
    let result = if is_small(&request)
        && !shared.slow_reads.are_recent(started)
        && let Some(small) = range_at_once(&shared, &request).transpose()
    {
        shared.slow_reads.note(started);
        small
    } else {
        // Boxed, because the future of a small read should be small.
        Box::pin(range_beside(shared, request)).await
    };
    let still = metrics.still_allowed(allowed);
    let took = started.elapsed();
    let result = match still {
        Ok(()) => result,
        Err(error) => Err(error.into()),
    };
    let metrics = &metrics.metrics;
    metrics.range[usize::from(result.is_ok())].observe(took.as_secs_f64());
    metrics.requested(TimedRequest::Range, result.is_ok(), took);
    result
}

/// The store refuses this for old revisions: there, even a small range can be slow.
fn is_small(request: &pb::RangeRequest) -> bool {
    let sorted = request.sort_order != 0 || request.sort_target != 0;
    request.range_end.is_empty()
        || request.count_only
        || (!sorted && request.limit > 0 && request.limit <= INLINE_KEYS_MAX)
}

/// Answers a slow range on the read pool, unless the answer is large.
async fn answer_beside(
    shared: &Arc<Api>,
    request: pb::RangeRequest,
) -> Result<(pb::RangeRequest, RangeAnswer, i64), Status> {
    let reading = Arc::clone(shared);
    on_read_pool(move || {
        let started = Instant::now();
        let (answer, revision) = reading
            .reader
            .answer(&request, large_range::LARGE_BYTES)
            .map_err(|error| reading.failed(&error))?;
        if request.range_end.is_empty() {
            reading.slow_reads.note(started);
        }
        Ok((request, answer, revision))
    })
    .await
}

/// Answers a range that may be slow or large.
async fn range_beside(shared: Arc<Api>, request: pb::RangeRequest) -> Result<Framed, Status> {
    let (request, answer, revision) = answer_beside(&shared, request).await?;
    match answer {
        RangeAnswer::Reply(mut answer) => {
            answer.header = Some(shared.header(revision));
            reply(&answer)
        }
        RangeAnswer::Large(range) => large_range::by_windows(shared, range, revision).await,
        RangeAnswer::LargeUnordered => {
            let make = move |shared: &Api| range_now(shared, &request).map(Framed::into_bytes);
            large_range::as_a_whole(shared, make).await
        }
    }
}

fn range_at_once(shared: &Api, request: &pb::RangeRequest) -> Result<Option<Framed>, Status> {
    let answer = shared.reader.range_at_once(request, large_range::LARGE_BYTES);
    let Some((mut answer, revision)) = answer.map_err(|error| shared.failed(&error))? else {
        return Ok(None);
    };
    answer.header = Some(shared.header(revision));
    reply(&answer).map(Some)
}

fn range_now(shared: &Api, request: &pb::RangeRequest) -> Result<Framed, Status> {
    let (mut answer, revision) =
        shared.reader.range(request).map_err(|error| shared.failed(&error))?;
    answer.header = Some(shared.header(revision));
    reply(&answer)
}

/// The decoded message is checked before the future is made, so that the future does not need it.
pub(super) fn put<W: HasCredentials>(
    shared: Arc<Api>,
    request: &pb::PutRequest,
    body: Bytes,
    credentials: W,
) -> impl Future<Output = Result<Framed, Status>> + use<W> {
    let checked = check::put(request).map_err(status);
    let admitted = checked.and_then(|()| Ok(shared.admit(quota::put_cost(request))?));
    async move {
        admitted?;
        let outcome = shared.propose(credentials, Field::Put, &body).await?;
        let Answer::Put(mut answer) = shared.answer(outcome.result)? else { return mismatch() };
        answer.header = Some(shared.header(outcome.revision));
        reply(&answer)
    }
}

pub(super) async fn delete_range(
    shared: Arc<Api>,
    request: pb::DeleteRangeRequest,
    body: Bytes,
    credentials: impl HasCredentials,
) -> Result<Framed, Status> {
    check::delete_range(&request).map_err(status)?;
    let _turn = match shared.admit_deletion(&request)? {
        true => Some(Box::pin(shared.measure_deletions(vec![request])).await?),
        false => None,
    };
    let outcome = shared.propose(credentials, Field::DeleteRange, &body).await?;
    let Answer::DeleteRange(mut answer) = shared.answer(outcome.result)? else {
        return mismatch();
    };
    answer.header = Some(shared.header(outcome.revision));
    reply(&answer)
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
    shared: Arc<Api>,
    mut body: Bytes,
    credentials: W,
) -> impl Future<Output = Result<Framed, Status>> + use<W> {
    let checked = check_txn(&shared, &mut body);
    async move {
        let _turn = match checked? {
            Checked::Reads(request) => {
                return Box::pin(read_only_txn(shared, request, credentials)).await;
            }
            Checked::DeletesMany(keys) => Some(Box::pin(shared.measure_deletions(keys)).await?),
            Checked::Writes => None,
        };
        let outcome = shared.propose(credentials, Field::Txn, &body).await?;
        let Answer::Txn(mut answer) = shared.answer(outcome.result)? else { return mismatch() };
        answer.header = Some(shared.header(outcome.revision));
        reply(&answer)
    }
}

/// The result of the check of a transaction.
enum Checked {
    Reads(Box<pb::TxnRequest>),
    /// It has deletions that have to be measured first.
    DeletesMany(Vec<pb::DeleteRangeRequest>),
    Writes,
}

/// Checks a transaction, also against the quota.
fn check_txn(shared: &Api, body: &mut Bytes) -> Result<Checked, Status> {
    let request = decode_txn(body, shared.config.max_txn_ops)?;
    check::txn(&request, shared.config.max_txn_ops).map_err(status)?;
    if check::is_read_only(&request) {
        return Ok(Checked::Reads(Box::new(request)));
    }
    shared.admit(quota::txn_cost(&request))?;
    let mut many = Vec::new();
    quota::visit_deletions(&request, &mut |deletion| {
        if shared.admit_deletion(deletion)? {
            many.push(deletion.clone());
        }
        Ok::<_, Error>(())
    })?;
    Ok(if many.is_empty() { Checked::Writes } else { Checked::DeletesMany(many) })
}

async fn read_only_txn(
    shared: Arc<Api>,
    request: Box<pb::TxnRequest>,
    credentials: impl HasCredentials,
) -> Result<Framed, Status> {
    spans::read_only_txn(&request);
    if !check::is_serializable(&request) {
        shared.wait_for_linearizable_read().await?;
    }
    let allowed = shared.require(credentials.credentials(), Action::Txn(&request))?;
    let (started, metrics) = (Instant::now(), Arc::clone(&shared));
    let result = on_read_pool(move || {
        let (mut answer, revision) =
            shared.reader.txn_read_only(&request).map_err(|error| shared.failed(&error))?;
        shared.still_allowed(allowed)?;
        answer.header = Some(shared.header(revision));
        reply(&answer)
    })
    .await;
    metrics.metrics.requested(TimedRequest::ReadonlyTxn, result.is_ok(), started.elapsed());
    result
}

pub(super) async fn compact(
    shared: Arc<Api>,
    request: pb::CompactionRequest,
    _: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    let Outcome { result, revision } =
        compaction::propose(shared.member(), &credentials, request).await?;
    shared.answer(result)?;
    reply(&pb::CompactionResponse { header: Some(shared.header(revision)) })
}

/// Streams a range: the next chunk is read while the one before is sent.
pub(super) async fn range_stream(
    call: Call,
    request: Request<GrpcRequestBody>,
    credentials: Credentials,
) -> Response<Body> {
    let open = async {
        let message: pb::RangeRequest = call.only_message(request).await?;
        check::range_stream(&message).map_err(status)?;
        spans::range_stream(&message);
        if !message.serializable {
            call.shared.wait_for_linearizable_read().await?;
        }
        let allowed = call.shared.require(&credentials, Action::Range(&message))?;
        call.shared.metrics.mvcc_range.inc();
        let reading = if message.sort_target == 0 {
            let limit = call.shared.config.max_request_bytes;
            let stream = call.shared.reader.range_stream(&message, limit);
            stream.map(Reading::Idle).map_err(|error| call.shared.failed(&error))?
        } else {
            sorted(Arc::clone(&call.shared), message).await?
        };
        // All chunks are read at one revision, so this check is enough.
        call.shared.still_allowed(allowed)?;
        Ok(reading)
    };
    match call.in_time(open).await {
        Ok(state) => {
            let Call { shared, encoding, deadline, ending, .. } = call;
            ending.stream(Chunks { shared, state }, encoding, deadline)
        }
        Err(status) => call.finish(Err(status)),
    }
}

/// Answers a range that is not in key order. The whole answer is made at once and then sent in parts.
async fn sorted(shared: Arc<Api>, request: pb::RangeRequest) -> Result<Reading, Status> {
    let (request, answer, revision) = answer_beside(&shared, request).await?;
    let (whole, revision, share) = match answer {
        RangeAnswer::Reply(small) => (small, revision, None),
        RangeAnswer::Large(_) | RangeAnswer::LargeUnordered => {
            let read = move |shared: &Api| {
                shared.reader.range(&request).map_err(|error| shared.failed(&error))
            };
            let ((whole, revision), share) = large_range::hold(&shared, read).await?;
            (whole, revision, Some(share))
        }
    };
    let (to, pieces) = mpsc::channel(1);
    tokio::task::spawn_local(async move {
        let (mut sent, mut done) = (0, false);
        let next = move || {
            if done {
                return None;
            }
            let mut reply = next_piece(&whole, sent, shared.config.max_request_bytes);
            sent += reply.kvs.len();
            done = sent == whole.kvs.len();
            reply.header = done.then(|| shared.header(revision));
            let mut out = BytesMut::new();
            push_frame(&StreamResponse(reply), &mut out);
            Some(out.freeze())
        };
        let all = large_range::send_held(&to, share.as_ref(), next).await;
        drop(share);
        // Empty bytes mark the end. Without them, the answer counts as incomplete. The client may be gone.
        let _ = to.send(all.map(|()| Bytes::new())).await;
    });
    Ok(Reading::Whole(pieces))
}

/// The next part of a complete answer: about `bytes` of keys, and at least one key if any are left.
fn next_piece(whole: &RangeReply, sent: usize, bytes: usize) -> RangeReply {
    let mut room = bytes;
    let piece = whole.kvs[sent..].iter().take_while(|kv| {
        let fits = room > 0;
        room = room.saturating_sub(kv.len());
        fits
    });
    let kvs: Vec<Bytes> = piece.cloned().collect();
    let last = sent + kvs.len() == whole.kvs.len();
    let (more, count) = if last { (whole.more, whole.count) } else { (false, 0) };
    RangeReply { header: None, kvs, more, count }
}

/// Most bytes before the keys in a message of a stream: two lengths, and a header with four numbers.
const START_BYTES: usize = 64;

struct Chunks {
    shared: Arc<Api>,
    state: Reading,
}

type ChunkResult = Result<Option<Chunk>, etched_mvcc::Error>;

enum Reading {
    Idle(RangeStream),
    Whole(mpsc::Receiver<Result<Bytes, Status>>),
    Busy(AbortOnDrop<(RangeStream, ChunkResult)>),
    Ended,
}

impl Chunks {
    fn end(&mut self, status: Option<Status>) -> Poll<Option<Result<Bytes, Status>>> {
        self.state = Reading::Ended;
        Poll::Ready(status.map(Err))
    }
}

impl ChunkSource for Chunks {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            match std::mem::replace(&mut self.state, Reading::Ended) {
                Reading::Ended => return Poll::Ready(None),
                Reading::Whole(mut pieces) => {
                    let Poll::Ready(piece) = pieces.poll_recv(cx) else {
                        self.state = Reading::Whole(pieces);
                        return Poll::Pending;
                    };
                    return match piece.unwrap_or_else(|| Err(Error::Stopped.into())) {
                        Ok(piece) if piece.is_empty() => self.end(None),
                        Ok(piece) => {
                            self.state = Reading::Whole(pieces);
                            self.shared.sent(Method::RangeStream, 1, piece.len());
                            Poll::Ready(Some(Ok(piece)))
                        }
                        Err(status) => self.end(Some(status)),
                    };
                }
                Reading::Idle(mut stream) => {
                    self.state =
                        Reading::Busy(AbortOnDrop(tokio::task::spawn_blocking(move || {
                            let chunk = stream.next_chunk(START_BYTES);
                            (stream, chunk)
                        })));
                }
                Reading::Busy(mut reading) => {
                    let Poll::Ready(read) = Pin::new(&mut reading).poll(cx) else {
                        self.state = Reading::Busy(reading);
                        return Poll::Pending;
                    };
                    let Ok((stream, chunk)) = read else {
                        return self.end(Some(Error::Stopped.into()));
                    };
                    match chunk {
                        Err(error) => {
                            let status = self.shared.failed(&error);
                            return self.end(Some(status));
                        }
                        Ok(None) => return self.end(None),
                        Ok(Some(chunk)) => {
                            self.state = Reading::Idle(stream);
                            let chunk = self.around(chunk);
                            return Poll::Ready(Some(Ok(chunk)));
                        }
                    }
                }
            }
        }
    }
}

impl Chunks {
    /// Writes the rest of the message around the encoded keys, without moving them.
    fn around(&self, Chunk { kvs: mut out, more, count, last, .. }: Chunk) -> Bytes {
        let header = last.map(|revision| self.shared.header(revision));
        RangeReply { more, count, ..RangeReply::default() }.write(&mut out);
        let head = RangeReply { header, ..RangeReply::default() };
        let body = out.len() - START_BYTES + head.wire_len();
        let mut start = BytesMut::with_capacity(START_BYTES);
        start.put_u8(0);
        start.put_u32((key_len(1) + encoded_len_varint(body as u64) + body) as u32);
        encode_key(1, WireType::LengthDelimited, &mut start);
        encode_varint(body as u64, &mut start);
        head.write(&mut start);
        let room = START_BYTES - start.len();
        out[room..START_BYTES].copy_from_slice(&start);
        out.advance(room);
        self.shared.sent(Method::RangeStream, 1, out.len());
        out.freeze()
    }
}

/// `etcdserverpb.RangeStreamResponse`: the answer in field 1.
struct StreamResponse(RangeReply);

impl Wire for StreamResponse {
    fn wire_len(&self) -> usize {
        let body = self.0.wire_len();
        key_len(1) + encoded_len_varint(body as u64) + body
    }

    fn write(&self, out: &mut BytesMut) {
        encode_key(1, WireType::LengthDelimited, out);
        encode_varint(self.0.wire_len() as u64, out);
        self.0.write(out);
    }
}

/// The status for an error of the request checks.
fn status(error: etched_mvcc::Error) -> Status {
    Error::from_mvcc(&error).map_or_else(|| Status::unknown(error.to_string()), Status::from)
}

//! RangeStream: sends a range as several messages. Each message is read while the previous one is being sent.
//!
//! A message is handed to the connection whole if the memory budget allows. Otherwise it is sent like other large
//! responses. If a message can neither stay in memory nor be spilled to disk, it is discarded, and read from the
//! database again when the client resumes reading.
//!
//! Each message is read from the run that serves at that time. As with etcd, a stream therefore continues in a received
//! snapshot, unless its revision is compacted there.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use etched_apply::error::Error;
use etched_authentication::Credentials;
use etched_member::spans;
use etched_mvcc::{Chunk, FIRST_CHUNK_KEYS, RangeStream, check};
use etched_permissions::Action;
use etched_proto::etcdserverpb as pb;
use etched_proto::raw::{RawRangeResponse, Wire};
use http::{Request, Response};
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};
use tonic::Status;

use super::kv::{read_buffered, status};
use crate::activity::{Access, Party};
use crate::state::{Api, Frontend};
use crate::v3rpc::call::Call;
use crate::v3rpc::read_pool::{on_read_pool, on_read_pool_with_cost};
use crate::v3rpc::responses::buffered_response::{self, Reservation};
use crate::v3rpc::responses::chunked::{self, Receiver, Sender};
use crate::v3rpc::responses::estimate::Estimator;
use crate::v3rpc::responses::reply::read_error;
use etched_net::grpc::MessagePosition;
use etched_net::grpc::{Body, ChunkSource, Framed, GrpcRequestBody, Method, frame};
use etched_net::origin::CallContext;

/// Maximum number of bytes before the keys in a message: two lengths, and a header with four numbers.
const HEADER_BYTES_MAX: usize = 64;

pub(crate) async fn range_stream(
    call: Call,
    request: Request<GrpcRequestBody>,
    credentials: Credentials,
) -> Response<Body> {
    let admitted = async {
        let message: pb::RangeRequest = call.read_single_message(request).await?;
        check::range_stream(&message).map_err(status)?;
        spans::range_stream(&message);
        let open = |api| open(&call.frontend, api, call.context, message.clone(), &credentials);
        let messages = call.frontend.across_restarts(open).await??;
        let is_counted = call.frontend.activity.windows.is_any_open();
        Ok((messages, is_counted.then(|| (Arc::clone(&call.guard.party), Access::read(&message)))))
    };
    match call.with_deadline(admitted).await {
        Ok((messages, counted)) => {
            let Call { frontend, encoding, deadline, guard, .. } = call;
            let position = MessagePosition::default();
            let messages = Messages { frontend, messages, position, counted };
            messages.count(1, 0);
            guard.stream(messages, encoding, deadline)
        }
        Err(status) => call.finish(Err(status)),
    }
}

/// Authorizes the range, and starts the task that reads it.
async fn open(
    frontend: &Arc<Frontend>,
    api: Arc<Api>,
    context: CallContext,
    message: pb::RangeRequest,
    credentials: &Credentials,
) -> Result<Receiver, Status> {
    let member = &api.member;
    if !message.serializable {
        member.reads.wait_for_linearizable_read().await?;
    }
    let auth_revision = member.authorizer.authorize(credentials, Action::Range(&message))?;
    member.metrics.mvcc_range.inc();
    let messages = if message.sort_target == 0 {
        let stream = member.reader.range_stream(&message, member.config.max_request_bytes);
        let stream = stream.map_err(read_error)?;
        let first = pb::RangeRequest { limit: FIRST_CHUNK_KEYS, ..message.clone() };
        let expected = Estimator::quick(&member.reader).range(&first).response_bytes;
        chunked::spawn(&api.memory, |sender| {
            send_chunks(Arc::clone(frontend), context, stream, expected, sender)
        })
    } else {
        stream_sorted(&api, context, message).await?
    };
    // All chunks are read at the same revision, so one check of the auth revision covers them all.
    member.authorizer.check_auth_revision(auth_revision)?;
    Ok(messages)
}

/// Sends a range in key order. Its first message has about `expected` bytes.
async fn send_chunks(
    frontend: Arc<Frontend>,
    context: CallContext,
    mut stream: RangeStream,
    mut expected: usize,
    sender: Sender,
) -> Result<(), Status> {
    let memory = &frontend.memory;
    let caller = context.caller;
    // The header is fixed here, because a message that is read again must have identical bytes.
    let header = frontend.header(0);
    // The bytes of a discarded message that the client has received, and the length of that message.
    let mut begun = None;
    loop {
        sender.ready().await?;
        let read = |api| read_message(api, context, header, stream.clone(), expected);
        let Message { mut framed, key_bytes, next, reserved } =
            frontend.across_restarts(read).await??;
        let length = framed.len();
        // A small chunk is followed by a chunk with twice as many keys, so expect twice the size.
        expected = key_bytes.max((2 * key_bytes).min(frontend.config.max_request_bytes));
        if begun.is_none() && length <= memory.unsent.capacity_for(caller) {
            drop(reserved);
            sender.send(memory.count_unsent(caller, framed)).await?;
        } else {
            match begun.take() {
                Some((sent, announced)) if announced == length => framed.advance(sent),
                // A snapshot has brought another history.
                Some(_) => return Err(Error::Stopped.into()),
                None => {}
            }
            let permit = reserved.into_permit(&frontend, caller, length);
            if let Some((rest, _)) =
                buffered_response::send_or_spill(&frontend.spill, &sender, permit, framed).await?
            {
                begun = Some((length - rest.len(), length));
                continue;
            }
        }
        let Some(next) = next else { return sender.send(END).await };
        stream = next;
    }
}

/// One message of a range in key order.
struct Message {
    framed: Bytes,
    /// The size of the keys and values before compression.
    key_bytes: usize,
    /// The stream after this message, unless it is the last one.
    next: Option<RangeStream>,
    reserved: Reservation,
}

/// Reads the next message of `stream`, which has about `expected` bytes.
async fn read_message(
    api: Arc<Api>,
    CallContext { caller, compresses, .. }: CallContext,
    header: pb::ResponseHeader,
    mut stream: RangeStream,
    expected: usize,
) -> Result<Message, Status> {
    let reserved = match Reservation::try_acquire(&api, caller, expected) {
        Some(reserved) => reserved,
        None => Reservation::Chunked(api.memory.reads.acquire(caller, expected).await),
    };
    let read = move || {
        api.member.reader.adopt_stream(&mut stream);
        let chunk = stream.next_chunk(HEADER_BYTES_MAX).map_err(read_error)?;
        let chunk = chunk.expect("the stream is not read past its last chunk");
        let key_bytes = chunk.kvs.len();
        let next = chunk.final_revision.is_none().then_some(stream);
        let framed = encoded(frame_chunk(header, chunk).into(), compresses)?;
        Ok(Message { framed, key_bytes, next, reserved })
    };
    on_read_pool_with_cost(caller, expected, read).await
}

fn encoded(message: Framed, compresses: bool) -> Result<Bytes, Status> {
    Ok(if compresses { message.gzip()? } else { message }.into_bytes())
}

/// Frames a chunk as a message by writing the other fields before and after its encoded keys, without copying the keys.
fn frame_chunk(
    header: pb::ResponseHeader,
    Chunk { kvs: mut out, more, count, final_revision, .. }: Chunk,
) -> Bytes {
    let header = final_revision.map(|revision| pb::ResponseHeader { revision, ..header });
    RawRangeResponse { more, count, ..RawRangeResponse::default() }.write(&mut out);
    let head = RawRangeResponse { header, ..RawRangeResponse::default() };
    let body = out.len() - HEADER_BYTES_MAX + head.wire_len();
    let mut start = BytesMut::with_capacity(HEADER_BYTES_MAX);
    start.put_u8(0);
    start.put_u32((key_len(1) + encoded_len_varint(body as u64) + body) as u32);
    encode_key(1, WireType::LengthDelimited, &mut start);
    encode_varint(body as u64, &mut start);
    head.write(&mut start);
    let unused = HEADER_BYTES_MAX - start.len();
    out[unused..HEADER_BYTES_MAX].copy_from_slice(&start);
    out.advance(unused);
    out.freeze()
}

/// Serves a range that is not in key order. The whole response is built first, and then sent as several messages.
async fn stream_sorted(
    api: &Arc<Api>,
    context: CallContext,
    request: pb::RangeRequest,
) -> Result<Receiver, Status> {
    let (response, reserved) = read_buffered(api, context.caller, request).await?;
    let permit = reserved.into_permit(api, context.caller, 2 * response.wire_len());
    let bytes = api.member.config.max_request_bytes;
    let compresses = context.compresses;
    let (messages, permit) =
        on_read_pool(context.caller, move || Ok((split(response, bytes, compresses)?, permit)))
            .await?;
    let spill = api.spill.clone();
    Ok(chunked::spawn(&api.memory, |sender| async move {
        buffered_response::send_all(&spill, &sender, permit, messages).await?;
        sender.send(END).await
    }))
}

/// Splits a response into encoded messages with about `bytes` bytes of keys each. Each message contains at least one
/// key, unless no keys are left.
fn split(mut response: RawRangeResponse, bytes: usize, compresses: bool) -> Result<Bytes, Status> {
    let length = response.wire_len();
    let count = (length / bytes.max(1)).min(response.kvs.len()) + 1;
    let mut messages = BytesMut::with_capacity(length + count * HEADER_BYTES_MAX);
    let mut remaining = std::mem::take(&mut response.kvs).into_iter().peekable();
    loop {
        let mut kvs = Vec::new();
        let mut batch_bytes = 0;
        while let Some(kv) = remaining.next_if(|_| batch_bytes < bytes.max(1)) {
            batch_bytes += kv.len();
            kvs.push(kv);
        }
        if remaining.peek().is_none() {
            let last = StreamResponse(RawRangeResponse { kvs, ..response });
            messages.put(encoded(frame(&last), compresses)?);
            return Ok(messages.freeze());
        }
        let part = StreamResponse(RawRangeResponse { kvs, ..RawRangeResponse::default() });
        messages.put(encoded(frame(&part), compresses)?);
    }
}

/// Marks the end of the messages. A response without this marker is incomplete.
const END: Bytes = Bytes::new();

struct Messages {
    frontend: Arc<Frontend>,
    messages: Receiver,
    position: MessagePosition,
    /// The caller and the range, if a sample was being taken when the stream began.
    counted: Option<(Arc<Party>, Access)>,
}

impl Messages {
    fn count(&self, reads: u64, bytes: usize) {
        if let Some((party, range)) = &self.counted {
            let api = self.frontend.latest();
            let accesses = [range.clone().with_bytes(reads, bytes)];
            api.activity.windows.accessed(&api.member.authorizer, party, &accesses);
        }
    }
}

impl ChunkSource for Messages {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        Poll::Ready(match ready!(self.messages.poll_recv(cx)) {
            Some(Ok(message)) if message.is_empty() => None,
            Some(Ok(message)) => {
                let messages_started = self.position.advance(&message);
                self.frontend.record_sent(Method::RangeStream, messages_started, message.len());
                self.count(0, message.len());
                Some(Ok(message))
            }
            Some(Err(status)) => Some(Err(status)),
            None => Some(Err(Error::Stopped.into())),
        })
    }

    fn is_inside_message(&self) -> bool {
        !self.position.is_at_boundary()
    }

    fn compresses(&self) -> bool {
        true
    }
}

/// `etcdserverpb.RangeStreamResponse`: the response in field 1.
struct StreamResponse(RawRangeResponse);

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

//! RangeStream: a range in several messages. The next one is read while the one before is sent.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use etched_apply::error::Error;
use etched_auth_store::Action;
use etched_authentication::Credentials;
use etched_member::spans;
use etched_mvcc::{Chunk, RangeStream, check};
use etched_proto::etcdserverpb as pb;
use etched_proto::raw::{RangeReply, Wire};
use http::{Request, Response};
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};
use tonic::Status;

use super::blocking::{on_read_pool, read_bytes};
use super::call::Call;
use super::kv::{read_whole, status};
use super::pieces::{self, Receiver, Sender, gone};
use super::whole_answer;
use crate::state::Api;
use etched_net::grpc::{Body, ChunkSource, GrpcRequestBody, Method, frame};
use etched_net::origin::Origin;

/// Most bytes before the keys in a message of a stream: two lengths, and a header with four numbers.
const START_BYTES: usize = 64;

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
        let shared = Arc::clone(&call.shared);
        let messages = if message.sort_target == 0 {
            let stream = shared.reader.range_stream(&message, shared.config.max_request_bytes);
            let stream = stream.map_err(|error| shared.failed(&error))?;
            pieces::spawn(|to| send_chunks(shared, stream, to))
        } else {
            sorted(shared, message).await?
        };
        // All chunks are read at one revision, so this check is enough.
        call.shared.still_allowed(allowed)?;
        Ok(messages)
    };
    match call.origin().scope(call.in_time(open)).await {
        Ok(messages) => {
            let Call { shared, encoding, deadline, ending, .. } = call;
            ending.stream(Messages { shared, messages }, encoding, deadline)
        }
        Err(status) => call.finish(Err(status)),
    }
}

/// Sends a range in key order.
async fn send_chunks(shared: Arc<Api>, mut stream: RangeStream, to: Sender) -> Result<(), Status> {
    let unsent = Arc::clone(&Origin::current().memory.messages);
    loop {
        let permit = to.reserve().await.map_err(|_| gone())?;
        let (_slot, reading) = (unsent.large_slot().await, Arc::clone(&shared));
        let read = move || {
            let chunk = stream.next_chunk(START_BYTES).map_err(|error| reading.failed(&error))?;
            Ok((stream, chunk))
        };
        let chunk;
        (stream, chunk) = read_bytes(shared.config.max_request_bytes, read).await?;
        let Some(chunk) = chunk else {
            permit.send(Ok(END));
            return Ok(());
        };
        permit.send(Ok(unsent.count(around(&shared, chunk))));
    }
}

/// Writes the rest of the message around the encoded keys, without moving them.
fn around(shared: &Api, Chunk { kvs: mut out, more, count, last, .. }: Chunk) -> Bytes {
    let header = last.map(|revision| shared.header(revision));
    RangeReply { more, count, ..RangeReply::default() }.write(&mut out);
    let head = RangeReply { header, ..RangeReply::default() };
    let body = out.len() - START_BYTES + head.wire_len();
    let mut start = BytesMut::with_capacity(START_BYTES);
    start.put_u8(0);
    start.put_u32((key_len(1) + encoded_len_varint(body as u64) + body) as u32);
    encode_key(1, WireType::LengthDelimited, &mut start);
    encode_varint(body as u64, &mut start);
    head.write(&mut start);
    let unused = START_BYTES - start.len();
    out[unused..START_BYTES].copy_from_slice(&start);
    out.advance(unused);
    out.freeze()
}

/// Answers a range that is not in key order. The whole answer is made at once and then sent in parts.
async fn sorted(shared: Arc<Api>, request: pb::RangeRequest) -> Result<Receiver, Status> {
    let (whole, share) = read_whole(&shared, request).await?;
    let share = share.unwrap_or_else(|| shared.large.whole.share_now(0));
    let bytes = shared.config.max_request_bytes;
    let (messages, share) = on_read_pool(move || Ok((split(whole, bytes), share))).await?;
    let unsent = Arc::clone(&Origin::current().memory.messages);
    Ok(pieces::spawn(|to| async move {
        whole_answer::send_pieces(&shared, &to, &unsent, share, messages).await?;
        to.send(Ok(END)).await.map_err(|_| gone())
    }))
}

/// Encodes an answer as messages with about `bytes` of keys, and at least one key if any are left.
fn split(mut whole: RangeReply, bytes: usize) -> VecDeque<Bytes> {
    let mut messages = VecDeque::new();
    let mut all = std::mem::take(&mut whole.kvs).into_iter().peekable();
    loop {
        let (mut kvs, mut taken) = (Vec::new(), 0);
        while let Some(kv) = all.next_if(|_| taken < bytes.max(1)) {
            taken += kv.len();
            kvs.push(kv);
        }
        if all.peek().is_none() {
            messages.push_back(frame(&StreamResponse(RangeReply { kvs, ..whole })).into_bytes());
            return messages;
        }
        let part = StreamResponse(RangeReply { kvs, ..RangeReply::default() });
        messages.push_back(frame(&part).into_bytes());
    }
}

/// Comes after the last message. Without it, the answer counts as incomplete.
const END: Bytes = Bytes::new();

struct Messages {
    shared: Arc<Api>,
    messages: Receiver,
}

impl ChunkSource for Messages {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        Poll::Ready(match ready!(self.messages.poll_recv(cx)) {
            Some(Ok(message)) if message.is_empty() => None,
            Some(Ok(message)) => {
                self.shared.sent(Method::RangeStream, 1, message.len());
                Some(Ok(message))
            }
            Some(Err(status)) => Some(Err(status)),
            None => Some(Err(Error::Stopped.into())),
        })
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

//! Runs an exchange: one HTTP/2 request and its response. Each exchange has its own task.
//!
//! A gRPC response has the same frames as in etcd, because some clients depend on them:
//! - The headers are sent with the first message. A call that ends without a message has only trailers.
//! - Each message starts a DATA frame. A message of up to 16 KiB is one frame, unless a flow-control window cuts it.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use http::header::{CONNECTION, CONTENT_LENGTH, HeaderValue};
use http::{HeaderMap, Response};
use http_body::Body as _;
use tokio::sync::oneshot;
use tonic::Code;

use super::body::BodyReceiver;
use crate::budget::{Account, Charge, Unsent};
use crate::grpc::{Body, Splitter};

/// A stream queues at most twice this many frames in h2, and then waits until they are written. h2's own limit counts
/// only the payload.
const BATCH_FRAMES: u32 = 128;
/// The memory that h2 keeps for an exchange that has ended, until the response is written.
const ENDED_BYTES: usize = 2400;

/// A response with this extension is not sent. Its stream is reset with REFUSED_STREAM instead.
#[derive(Debug, Clone, Copy)]
pub struct RefusedStream;

/// The error with which an exchange ended early. The client already knows the cause.
type StreamError = h2::Error;

/// Waits for the response and sends it. Returns early if the client cancels the request.
pub(super) async fn run(
    response_future: impl Future<Output = Response<Body>>,
    mut respond: SendResponse<QueuedData>,
    receiver: Option<BodyReceiver>,
    is_head: bool,
    charge: Charge,
) {
    let mut response_future = std::pin::pin!(response_future);
    let response = poll_fn(|cx| {
        if let Some(receiver) = &receiver {
            receiver.poll(cx);
        }
        match response_future.as_mut().poll(cx) {
            Poll::Ready(response) if response.extensions().get::<RefusedStream>().is_some() => {
                respond.send_reset(Reason::REFUSED_STREAM);
                Poll::Ready(None)
            }
            Poll::Ready(response) => Poll::Ready(Some(response)),
            Poll::Pending => respond.poll_reset(cx).map(|_| None),
        }
    });
    // The headers are dropped before the body is sent.
    let started = {
        let Some(mut response) = response.await else { return };
        let first = poll_fn(|cx| {
            if let Some(receiver) = &receiver {
                receiver.poll(cx);
            }
            match poll_first_chunk(&mut response, cx) {
                Poll::Ready(first) => Poll::Ready(Some(first)),
                Poll::Pending => respond.poll_reset(cx).map(|_| None),
            }
        });
        let Some(first) = first.await else { return };
        send_headers(response, first, &mut respond, receiver, is_head, charge.account())
    };
    let result = match started {
        Ok(Some(sending)) => sending.await,
        Err(error) => Err(error),
        Ok(None) => return,
    };
    if let Err(error) = result {
        tracing::debug!(%error, "an answer was cut short");
    }
}

/// Returns the first chunk of a stream of messages, or no bytes for any other response. A stream that ends without a
/// message becomes a trailers-only response.
fn poll_first_chunk(response: &mut Response<Body>, cx: &mut Context<'_>) -> Poll<Bytes> {
    if matches!(response.body(), Body::Stream(_))
        && let Some(Ok(frame)) = ready!(Pin::new(response.body_mut()).poll_frame(cx))
    {
        match frame.into_data() {
            Ok(chunk) => return Poll::Ready(chunk),
            Err(frame) => {
                response.headers_mut().remove("grpc-encoding");
                response.headers_mut().extend(frame.into_trailers().unwrap_or_default());
            }
        }
    }
    Poll::Ready(Bytes::new())
}

/// Sends the response headers. Returns a future that sends the body, or None if there is no body to send.
fn send_headers(
    response: Response<Body>,
    first: Bytes,
    respond: &mut SendResponse<QueuedData>,
    receiver: Option<BodyReceiver>,
    is_head: bool,
    account: &Account,
) -> Result<Option<SendBody>, StreamError> {
    let (mut head, body) = response.into_parts();
    if let Some(length) = body.size_hint().exact().filter(|_| !is_headers_only(&body)) {
        head.headers.entry(CONTENT_LENGTH).or_insert_with(|| HeaderValue::from(length));
    }
    // HTTP/2 forbids the `Connection` header.
    head.headers.remove(CONNECTION);
    let end_of_stream = is_head || body.is_end_stream();
    if end_of_stream {
        charge_headers(&mut head.headers, account);
    }
    let stream = respond.send_response(Response::from_parts(head, ()), end_of_stream)?;
    let frames = MessageFrames::default();
    let is_stream = matches!(body, Body::Stream(_));
    let mut sending = SendBody {
        stream,
        body,
        waiting: None,
        is_stream,
        frames,
        receiver,
        held: account.buffer(0),
    };
    if !first.is_empty() {
        sending.queue(first);
    }
    Ok((!end_of_stream).then_some(sending))
}

/// Charges the headers that end an exchange until h2 has written them. h2 queues any number for a client that does not
/// read, and a header value is the only part that can own the charge.
fn charge_headers(headers: &mut HeaderMap, account: &Account) {
    if let Some(value) = headers.values_mut().max_by_key(|value| value.len()) {
        let unsent = Unsent::new(account, Bytes::copy_from_slice(value.as_bytes()), ENDED_BYTES);
        *value = HeaderValue::from_maybe_shared(Bytes::from_owner(unsent))
            .expect("the bytes come from a header value");
    }
}

/// Whether this kind of response never has a body, such as a trailers-only gRPC response. Such a response needs no
/// `Content-Length` header.
fn is_headers_only(body: &Body) -> bool {
    matches!(body, Body::Empty)
}

/// Sends the body of a response.
struct SendBody {
    stream: SendStream<QueuedData>,
    body: Body,
    /// Data waiting for flow-control capacity.
    waiting: Option<Bytes>,
    /// Whether the body is a stream of messages.
    is_stream: bool,
    /// Used only for a stream of messages.
    frames: MessageFrames,
    receiver: Option<BodyReceiver>,
    /// Counts the latest chunk until h2 has all of it.
    held: Charge,
}

impl Future for SendBody {
    type Output = Result<(), StreamError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), StreamError>> {
        let this = &mut *self;
        if let Some(receiver) = &this.receiver {
            receiver.poll(cx);
        }
        loop {
            if let Poll::Ready(reason) = this.stream.poll_reset(cx)? {
                return Poll::Ready(Err(reason.into()));
            }
            if this.waiting.is_some() {
                ready!(this.poll_capacity(cx))?;
                let data = this.waiting.take().unwrap_or_default();
                if this.is_stream {
                    this.frames.parts.push(data);
                } else {
                    let end_of_stream = this.body.is_end_stream();
                    this.send(data, end_of_stream)?;
                    if end_of_stream {
                        return Poll::Ready(Ok(()));
                    }
                }
            }
            ready!(this.frames.poll_send(cx, &mut this.stream, this.held.account()))?;
            this.held.resize(0);
            match ready!(Pin::new(&mut this.body).poll_frame(cx)) {
                None => return Poll::Ready(this.send(Bytes::new(), true)),
                Some(Err(_)) => return this.reset(Reason::INTERNAL_ERROR),
                Some(Ok(frame)) => match frame.into_data() {
                    // Only the trailers follow this data, so there is no need to wait for flow-control capacity.
                    Ok(data) if matches!(this.body, Body::Trailers) => {
                        this.send(data, false)?;
                    }
                    Ok(data) if data.is_empty() => {
                        if this.body.is_end_stream() {
                            return Poll::Ready(this.send(data, true));
                        }
                    }
                    Ok(data) => this.queue(data),
                    Err(frame) => {
                        let mut trailers = frame.into_trailers().unwrap_or_default();
                        if !this.frames.parts.is_complete() {
                            return this.reset(reset_reason(&trailers));
                        }
                        if this.is_stream {
                            charge_headers(&mut trailers, this.held.account());
                        }
                        return Poll::Ready(this.stream.send_trailers(trailers));
                    }
                },
            }
        }
    }
}

impl SendBody {
    /// Reserves flow-control capacity for `data`, which is sent as soon as there is any. All streams share the client's
    /// window, so none may reserve more. With less, h2 would cut a message on each stream that waits for that window.
    fn queue(&mut self, data: Bytes) {
        self.stream.reserve_capacity(data.len());
        self.held.resize(data.len());
        self.waiting = Some(data);
    }

    /// Passes data to h2 that may be the last of the exchange.
    fn send(&mut self, data: Bytes, end_of_stream: bool) -> Result<(), StreamError> {
        self.held.resize(0);
        let data = Unsent::new(self.held.account(), data, ENDED_BYTES);
        self.stream.send_data(QueuedData { data, _written: None }, end_of_stream)
    }

    /// Resets the stream of a response that cannot be completed. Sending a status in the middle of a message would look
    /// like a server bug.
    fn reset(&mut self, reason: Reason) -> Poll<Result<(), StreamError>> {
        self.stream.send_reset(reason);
        Poll::Ready(Err(reason.into()))
    }

    /// Waits until the client's flow-control window allows more data to be sent.
    fn poll_capacity(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), StreamError>> {
        while self.stream.capacity() == 0 {
            match ready!(self.stream.poll_capacity(cx)) {
                Some(capacity) => drop(capacity?),
                None => return Poll::Ready(Err(Reason::CANCEL.into())),
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// Passes each message of a stream to h2 separately. h2 may cut it into several frames, but joins nothing.
#[derive(Default)]
struct MessageFrames {
    parts: Splitter,
    /// The number of frames in the current batch.
    count: u32,
    /// Completes when h2 has written the last frame of the previous batch.
    written: Option<oneshot::Receiver<()>>,
}

/// The payload of DATA frames. h2 drops it once it is written.
pub(super) struct QueuedData {
    data: Unsent,
    /// Set in the last frame of a batch.
    _written: Option<oneshot::Sender<()>>,
}

impl Buf for QueuedData {
    fn remaining(&self) -> usize {
        self.data.remaining()
    }

    fn chunk(&self) -> &[u8] {
        self.data.chunk()
    }

    fn advance(&mut self, count: usize) {
        self.data.advance(count);
    }
}

impl MessageFrames {
    /// Ready when the latest chunk has been passed on.
    fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut SendStream<QueuedData>,
        account: &Account,
    ) -> Poll<Result<(), StreamError>> {
        loop {
            let ends_batch = self.count == BATCH_FRAMES - 1;
            if ends_batch && let Some(written) = &mut self.written {
                // The sender is always dropped without a value.
                let _ = ready!(Pin::new(written).poll(cx));
                self.written = None;
            }
            let Some(data) = self.parts.next_part(usize::MAX) else {
                return Poll::Ready(Ok(()));
            };
            self.count = (self.count + 1) % BATCH_FRAMES;
            let sender = ends_batch.then(|| {
                let (sender, written) = oneshot::channel();
                self.written = Some(written);
                sender
            });
            let data = Unsent::frame(account, data);
            stream.send_data(QueuedData { data, _written: sender }, false)?;
        }
    }
}

/// Returns the RST_STREAM code for a response that ends with these trailers in the middle of a message. The code is
/// CANCEL if the deadline passed or the client cancelled, and INTERNAL_ERROR otherwise.
fn reset_reason(trailers: &HeaderMap) -> Reason {
    let code = trailers.get("grpc-status").map(|code| Code::from_bytes(code.as_bytes()));
    match code {
        Some(Code::DeadlineExceeded | Code::Cancelled) => Reason::CANCEL,
        _ => Reason::INTERNAL_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadline_exceeded_resets_the_stream_with_cancel() {
        let trailers = |status| crate::grpc::trailers(&status);
        assert_eq!(reset_reason(&trailers(crate::grpc::deadline_exceeded())), Reason::CANCEL);
        assert_eq!(
            reset_reason(&trailers(tonic::Status::internal("the file"))),
            Reason::INTERNAL_ERROR
        );
    }
}

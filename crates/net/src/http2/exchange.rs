//! Runs an exchange: one HTTP/2 request and its response. Each exchange has its own task.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use http::header::{CONNECTION, CONTENT_LENGTH, HeaderValue};
use http::{HeaderMap, Response};
use http_body::Body as _;
use tonic::Code;

use super::body::BodyReceiver;
use crate::grpc::{Body, MessagePosition};

/// A response with this extension is not sent. Its stream is reset with REFUSED_STREAM instead.
#[derive(Debug, Clone, Copy)]
pub struct RefusedStream;

/// The error with which an exchange ended early. The client already knows the cause.
type StreamError = h2::Error;

/// Waits for the response and sends it. Returns early if the client cancels the request.
pub(super) async fn run(
    response_future: impl Future<Output = Response<Body>>,
    mut respond: SendResponse<Bytes>,
    receiver: Option<BodyReceiver>,
    is_head: bool,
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
    let started =
        response.await.map(|response| send_headers(response, &mut respond, receiver, is_head));
    let result = match started {
        Some(Ok(Some(sending))) => sending.await,
        Some(Err(error)) => Err(error),
        Some(Ok(None)) | None => return,
    };
    if let Err(error) = result {
        tracing::debug!(%error, "an answer was cut short");
    }
}

/// Sends the response headers. Returns a future that sends the body, or None if there is no body to send.
fn send_headers(
    response: Response<Body>,
    respond: &mut SendResponse<Bytes>,
    receiver: Option<BodyReceiver>,
    is_head: bool,
) -> Result<Option<SendBody>, StreamError> {
    let (mut head, body) = response.into_parts();
    if let Some(length) = body.size_hint().exact().filter(|_| !is_headers_only(&body)) {
        head.headers.entry(CONTENT_LENGTH).or_insert_with(|| HeaderValue::from(length));
    }
    // HTTP/2 forbids the `Connection` header.
    head.headers.remove(CONNECTION);
    let end_of_stream = is_head || body.is_end_stream();
    let stream = respond.send_response(Response::from_parts(head, ()), end_of_stream)?;
    let sending =
        SendBody { stream, body, waiting: None, position: MessagePosition::default(), receiver };
    Ok((!end_of_stream).then_some(sending))
}

/// Whether this kind of response never has a body, such as a trailers-only gRPC response. Such a response needs no
/// `Content-Length` header.
fn is_headers_only(body: &Body) -> bool {
    matches!(body, Body::Empty)
}

/// Sends the body of a response.
struct SendBody {
    stream: SendStream<Bytes>,
    body: Body,
    /// Data waiting for flow-control capacity.
    waiting: Option<Bytes>,
    /// Tracks the gRPC message boundaries in a streaming response.
    position: MessagePosition,
    receiver: Option<BodyReceiver>,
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
                let end_of_stream = this.body.is_end_stream();
                this.stream.send_data(data, end_of_stream)?;
                if end_of_stream {
                    return Poll::Ready(Ok(()));
                }
            }
            match ready!(Pin::new(&mut this.body).poll_frame(cx)) {
                None => return Poll::Ready(this.stream.send_data(Bytes::new(), true)),
                Some(Err(_)) => return this.reset(Reason::INTERNAL_ERROR),
                Some(Ok(frame)) => match frame.into_data() {
                    // Only the trailers follow this data, so there is no need to wait for flow-control capacity.
                    Ok(data) if matches!(this.body, Body::Trailers) => {
                        this.stream.send_data(data, false)?;
                    }
                    Ok(data) if data.is_empty() => {
                        if this.body.is_end_stream() {
                            return Poll::Ready(this.stream.send_data(data, true));
                        }
                    }
                    Ok(data) => {
                        if matches!(this.body, Body::Stream(_)) {
                            this.position.advance(&data);
                        }
                        // Reserve only one byte. All streams share the client's window, so none may hold capacity that
                        // it cannot use immediately.
                        this.stream.reserve_capacity(1);
                        this.waiting = Some(data);
                    }
                    Err(frame) => {
                        let trailers = frame.into_trailers().unwrap_or_default();
                        if !this.position.is_at_boundary() {
                            return this.reset(reset_reason(&trailers));
                        }
                        return Poll::Ready(this.stream.send_trailers(trailers));
                    }
                },
            }
        }
    }
}

impl SendBody {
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

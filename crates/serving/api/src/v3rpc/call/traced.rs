//! Runs traced calls, and records the status returned to the client in each call's span.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use etched_member::spans;
use http::Response;
use tonic::{Code, Status};

use super::ResponseFuture;
use etched_net::grpc::{Body, ChunkSource};

/// Runs `serve` within the span of `call`. The span ends when the response is complete or the client disconnects.
pub(crate) fn run(call: spans::Call, serve: impl FnOnce() -> ResponseFuture) -> ResponseFuture {
    let future = call.scope(serve);
    Box::pin(async move {
        let response = call.clone().instrument(future).await;
        let (head, body) = response.into_parts();
        let body = match body {
            Body::Stream(source) => Body::Stream(Box::pin(Traced { source, call })),
            unary => {
                record_status(&call, Status::from_header_map(&head.headers).as_ref());
                unary
            }
        };
        Response::from_parts(head, body)
    })
}

/// A streamed response of a traced call.
struct Traced {
    source: Pin<Box<dyn ChunkSource>>,
    call: spans::Call,
}

impl ChunkSource for Traced {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        let this = &mut *self;
        let chunk = ready!(this.call.scope(|| this.source.as_mut().poll_chunk(cx)));
        match &chunk {
            Some(Ok(_)) => {}
            Some(Err(status)) => record_status(&this.call, Some(status)),
            None => record_status(&this.call, None),
        }
        Poll::Ready(chunk)
    }

    fn rest_of_message(&self) -> Option<Pin<Box<dyn ChunkSource>>> {
        self.source.rest_of_message()
    }
}

/// Records the call's final status in its span, after the whole response has been sent.
fn record_status(call: &spans::Call, failure: Option<&Status>) {
    let code = failure.map_or(Code::Ok, Status::code);
    let error = failure.filter(|_| is_server_error(code)).map(|status| status.message().to_owned());
    call.record_outcome(name(code), error);
}

/// Whether a status code counts as an error of the server, by OpenTelemetry's conventions for gRPC.
const fn is_server_error(code: Code) -> bool {
    matches!(
        code,
        Code::Unknown
            | Code::DeadlineExceeded
            | Code::Unimplemented
            | Code::Internal
            | Code::Unavailable
            | Code::DataLoss
    )
}

/// Returns the name of a status code in OpenTelemetry's conventions.
const fn name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

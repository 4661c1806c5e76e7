//! Streaming responses, with optional compression and enforcement of the client's deadline.

use std::future::Future as _;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::Response;
use tokio::time::{Instant, Sleep};
use tonic::Status;

use super::body::{Body, ChunkSource};
use super::encoding::{Encoding, deadline_exceeded, start_headers};
use super::gzip::Gzip;

/// Builds a streaming response that is compressed with `encoding`. The stream fails if it is still open at `deadline`.
pub fn stream(
    source: impl ChunkSource + 'static,
    encoding: Encoding,
    deadline: Option<Instant>,
) -> Response<Body> {
    let mut source: Pin<Box<dyn ChunkSource>> = Box::pin(source);
    if encoding == Encoding::Gzip && !source.compresses() {
        source = Box::pin(Gzip::new(source));
    }
    if let Some(deadline) = deadline {
        let end = Box::pin(tokio::time::sleep_until(deadline));
        source = Box::pin(WithDeadline { source, end });
    }
    let mut response = Response::new(Body::Stream(source));
    start_headers(&mut response, encoding);
    response
}

/// Yields `first`, then the chunks of `rest`.
pub(super) struct PrefixedSource {
    first: Option<Bytes>,
    rest: Pin<Box<dyn ChunkSource>>,
}

impl PrefixedSource {
    pub(super) fn new(first: Bytes, rest: Pin<Box<dyn ChunkSource>>) -> Self {
        Self { first: Some(first), rest }
    }
}

impl ChunkSource for PrefixedSource {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        match self.first.take() {
            Some(first) => Poll::Ready(Some(Ok(first))),
            None => self.rest.as_mut().poll_chunk(cx),
        }
    }
}

/// Ends the stream at the deadline of the client.
struct WithDeadline {
    source: Pin<Box<dyn ChunkSource>>,
    end: Pin<Box<Sleep>>,
}

impl ChunkSource for WithDeadline {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        if self.end.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Some(Err(deadline_exceeded())));
        }
        self.source.as_mut().poll_chunk(cx)
    }

    fn is_inside_message(&self) -> bool {
        self.source.is_inside_message()
    }

    fn rest_of_message(&self) -> Option<Pin<Box<dyn ChunkSource>>> {
        self.source.rest_of_message()
    }
}

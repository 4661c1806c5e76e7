//! Streaming responses, with optional compression and enforcement of the client's deadline.

use std::future::Future as _;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes, BytesMut};
use http::Response;
use tokio::time::{Instant, Sleep};
use tonic::Status;

use super::body::{Body, ChunkSource};
use super::encoding::{Encoding, deadline_exceeded, start_headers};
use super::frame::GzipMessage;

/// Builds a streaming response that is compressed with `encoding`. The stream fails if it is still open at `deadline`.
pub fn stream(
    source: impl ChunkSource + 'static,
    encoding: Encoding,
    deadline: Option<Instant>,
) -> Response<Body> {
    let mut source: Pin<Box<dyn ChunkSource>> = Box::pin(source);
    if encoding == Encoding::Gzip && !source.compresses() {
        source = Box::pin(Gzip(source));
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

/// Compresses each message.
struct Gzip(Pin<Box<dyn ChunkSource>>);

impl ChunkSource for Gzip {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        self.0.as_mut().poll_chunk(cx).map(|chunk| chunk.map(|chunk| chunk.and_then(gzip_chunk)))
    }
}

/// Compresses each message of a chunk that holds whole messages.
pub fn gzip_chunk(mut chunk: Bytes) -> Result<Bytes, Status> {
    let mut out = BytesMut::new();
    while !chunk.is_empty() {
        chunk.advance(1);
        let length = chunk.get_u32() as usize;
        let compressed = GzipMessage::default().push(&chunk.split_to(length))?.finish()?;
        out.extend_from_slice(&compressed.into_bytes());
    }
    Ok(out.freeze())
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
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use etched_proto::mvccpb::KeyValue;
    use flate2::read::GzDecoder;

    use super::*;
    use crate::grpc::{frame, push_frame};

    #[test]
    fn each_message_in_a_chunk_is_compressed_separately() {
        let key_value = |key: &'static [u8]| KeyValue { key: key.into(), ..Default::default() };
        let mut chunk = BytesMut::new();
        push_frame(&key_value(b"a"), &mut chunk);
        push_frame(&key_value(b""), &mut chunk);
        let mut compressed = gzip_chunk(chunk.freeze()).expect("compressing in memory cannot fail");
        for key in [&b"a"[..], b""] {
            assert_eq!(compressed.get_u8(), 1);
            let length = compressed.get_u32() as usize;
            let mut decompressed = Vec::new();
            let message = compressed.split_to(length);
            GzDecoder::new(&message[..])
                .read_to_end(&mut decompressed)
                .expect("the message is valid gzip");
            assert_eq!(decompressed, frame(&key_value(key)).into_bytes()[5..]);
        }
        assert!(compressed.is_empty());
    }
}

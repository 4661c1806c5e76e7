//! Compresses the messages of a streaming response, in steps.
//!
//! A message begins with its length, so its compressed form has to be in memory as a whole. If the source has no memory
//! for that, the message is sent uncompressed. gRPC allows this for any message of a compressed stream.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use tonic::Status;

use super::body::ChunkSource;
use super::frame::GzipMessage;
use super::pacer::Pacer;
use super::prefix::PREFIX_LEN;
use super::splitter::{FRAME_BYTES, Splitter};

/// Compressing a byte takes about this many times as long as converting it to JSON.
const BYTE_COST: usize = 4;
/// Creating a compressor takes about as long as converting this many bytes to JSON.
const MESSAGE_COST: usize = 8 << 10;
/// The memory of a compressor.
const COMPRESSOR_BYTES: usize = 320 << 10;
/// A message up to this size is compressed without a pause, so that its compressor is freed at once.
const SHORT_BYTES: usize = 64 << 10;

pub(super) struct Gzip {
    source: Pin<Box<dyn ChunkSource>>,
    parts: Splitter,
    pacer: Pacer,
    /// None between messages, and within a message that is not compressed. Boxed to keep an idle stream small.
    message: Option<Box<Compression>>,
}

/// A message that is being compressed.
struct Compression {
    gzip: GzipMessage,
    is_short: bool,
    memory: Box<dyn Send>,
}

/// A compressed message, which keeps its memory reserved until the connection has written it.
struct Compressed {
    bytes: Bytes,
    _memory: Box<dyn Send>,
}

impl AsRef<[u8]> for Compressed {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Gzip {
    pub(super) fn new(source: Pin<Box<dyn ChunkSource>>) -> Self {
        Self { source, parts: Splitter::default(), pacer: Pacer::default(), message: None }
    }

    /// Begins a message of `length` bytes. Returns None if it is empty, or if there is no memory for compressing it.
    fn begin(&mut self, length: usize) -> Option<Box<Compression>> {
        if length == PREFIX_LEN {
            return None;
        }
        let is_short = length <= SHORT_BYTES;
        let memory: Box<dyn Send> = if length <= FRAME_BYTES {
            Box::new(())
        } else {
            self.source.reserve(length + if is_short { 0 } else { COMPRESSOR_BYTES })?
        };
        self.pacer.spend(MESSAGE_COST);
        Some(Box::new(Compression { gzip: GzipMessage::default(), is_short, memory }))
    }

    /// Processes one part of a message. Returns the bytes that can now be sent.
    fn step(&mut self, mut part: Bytes, is_first: bool) -> Result<Option<Bytes>, Status> {
        let message = match is_first {
            true => self.begin(part.len() + self.parts.remaining()),
            false => self.message.take(),
        };
        let Some(mut message) = message else { return Ok(Some(part)) };
        if is_first {
            part.advance(PREFIX_LEN);
        }
        self.pacer.spend(BYTE_COST * part.len());
        message.gzip = message.gzip.push(&part)?;
        if self.parts.remaining() > 0 {
            self.message = Some(message);
            return Ok(None);
        }
        let Compression { gzip, memory, .. } = *message;
        let bytes = gzip.finish()?.into_bytes();
        Ok(Some(Bytes::from_owner(Compressed { bytes, _memory: memory })))
    }
}

impl ChunkSource for Gzip {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            if !self.message.as_ref().is_some_and(|message| message.is_short) {
                ready!(self.pacer.poll_ready(cx));
            }
            let is_first = self.parts.remaining() == 0;
            if let Some(part) = self.parts.next_part(FRAME_BYTES) {
                match self.step(part, is_first).transpose() {
                    None => continue,
                    chunk => return Poll::Ready(chunk),
                }
            }
            match self.source.as_mut().poll_chunk(cx) {
                Poll::Ready(Some(Ok(chunk))) => self.parts.push(chunk),
                Poll::Ready(None) if !self.parts.is_complete() => {
                    return Poll::Ready(Some(Err(Status::internal("unexpected EOF"))));
                }
                other => {
                    self.pacer.rest();
                    return other;
                }
            }
        }
    }

    fn is_inside_message(&self) -> bool {
        self.message.is_none() && self.parts.remaining() > 0
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::io::Read as _;
    use std::sync::Arc;

    use flate2::read::GzDecoder;
    use tokio::sync::Semaphore;

    use super::*;
    use crate::grpc::with_prefix;

    /// Yields `wire` in small chunks. It has memory for one large message at a time.
    struct Source {
        wire: Bytes,
        memory: Arc<Semaphore>,
    }

    impl ChunkSource for Source {
        fn poll_chunk(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Bytes, Status>>> {
            let length = self.wire.len().min(999);
            Poll::Ready((length > 0).then(|| Ok(self.wire.split_to(length))))
        }

        fn reserve(&self, _: usize) -> Option<Box<dyn Send>> {
            Some(Box::new(Arc::clone(&self.memory).try_acquire_owned().ok()?))
        }
    }

    fn gzip(wire: Vec<u8>) -> Gzip {
        Gzip::new(Box::pin(Source { wire: wire.into(), memory: Arc::new(Semaphore::new(1)) }))
    }

    async fn next(gzip: &mut Gzip) -> Option<Result<Bytes, Status>> {
        poll_fn(|cx| Pin::new(&mut *gzip).poll_chunk(cx)).await
    }

    async fn expect_compressed(gzip: &mut Gzip, expected: &[u8]) -> Bytes {
        let message = next(gzip).await.unwrap().unwrap();
        assert_eq!(message[0], 1);
        assert_eq!(message[1..PREFIX_LEN], ((message.len() - PREFIX_LEN) as u32).to_be_bytes());
        let mut decompressed = Vec::new();
        GzDecoder::new(&message[PREFIX_LEN..]).read_to_end(&mut decompressed).unwrap();
        assert_eq!(decompressed, expected);
        message
    }

    #[tokio::test]
    async fn large_message_is_compressed_only_while_there_is_memory() {
        let large = vec![7; 2 * SHORT_BYTES];
        let mut gzip = gzip([&large[..], b"a", b"", &large, &large].map(with_prefix).concat());
        let unsent = expect_compressed(&mut gzip, &large).await;
        expect_compressed(&mut gzip, b"a").await;
        assert_eq!(next(&mut gzip).await.unwrap().unwrap(), with_prefix(b""));
        let mut plain = next(&mut gzip).await.unwrap().unwrap().to_vec();
        drop(unsent);
        while gzip.is_inside_message() {
            plain.extend(next(&mut gzip).await.unwrap().unwrap());
        }
        assert_eq!(plain, with_prefix(&large));
        expect_compressed(&mut gzip, &large).await;
        assert!(next(&mut gzip).await.is_none());
    }

    #[tokio::test]
    async fn truncated_message_is_an_error() {
        let mut gzip = gzip(with_prefix(b"abc")[..6].to_vec());
        assert!(next(&mut gzip).await.unwrap().is_err());
    }
}

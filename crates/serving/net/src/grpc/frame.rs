//! gRPC message framing. A frame consists of a one-byte flag, a four-byte length and the message.

use std::io::Read;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use etched_proto::raw::Wire;
use flate2::read::GzDecoder;
use tokio::task::coop::cooperative;
use tonic::Status;

use super::prefix::{PREFIX_LEN, Prefix};
use super::{ChunkSource, Encoding, GrpcRequestBody};

/// The highest compression ratio that gzip can reach.
const GZIP_RATIO_MAX: usize = 1032;

/// A message with its prefix, ready for the wire.
pub enum Framed {
    /// The whole message.
    Whole(Bytes),
    /// A large message that is sent in chunks. Boxed to keep the enum small.
    Large(Box<ChunkedMessage>),
}

/// A message that is sent in chunks.
pub struct ChunkedMessage {
    first: Bytes,
    rest: Pin<Box<dyn ChunkSource>>,
    /// See [`Framed::summary`].
    summary: Bytes,
}

impl Framed {
    /// Creates a chunked message. `first` is the first chunk, including the prefix. `rest` is called with the number of
    /// remaining bytes, and returns the source of the remaining chunks.
    pub fn chunked<S: ChunkSource + 'static>(first: Bytes, rest: impl FnOnce(usize) -> S) -> Self {
        let remaining = declared_len(&first) - first.len();
        if remaining == 0 {
            Self::Whole(first)
        } else {
            Self::Large(Box::new(ChunkedMessage {
                first,
                rest: Box::pin(rest(remaining)),
                summary: Bytes::new(),
            }))
        }
    }

    /// Attaches a summary to a chunked message. The `summary` method then returns it in place of the full message.
    #[must_use]
    pub fn with_summary(mut self, summary: Bytes) -> Self {
        if let Self::Large(large) = &mut self {
            large.summary = summary;
        }
        self
    }

    /// Returns the message without its prefix. For a large message, returns its summary, which may be empty.
    pub fn summary(&self) -> Bytes {
        match self {
            Self::Whole(bytes) => bytes.slice(PREFIX_LEN..),
            Self::Large(large) => large.summary.clone(),
        }
    }

    /// Returns the first chunk, and the source of the remaining chunks, if there are any.
    pub fn into_parts(self) -> (Bytes, Option<Pin<Box<dyn ChunkSource>>>) {
        match self {
            Self::Whole(bytes) => (bytes, None),
            Self::Large(large) => (large.first, Some(large.rest)),
        }
    }

    /// Returns the bytes of a whole message.
    pub fn into_bytes(self) -> Bytes {
        self.into_parts().0
    }

    /// Whether the message is sent in chunks.
    pub fn is_large(&self) -> bool {
        matches!(self, Self::Large(_))
    }

    /// Returns the length, including the prefix.
    #[allow(clippy::len_without_is_empty, reason = "there is always a prefix")]
    pub fn len(&self) -> usize {
        match self {
            Self::Whole(bytes) => bytes.len(),
            Self::Large(large) => declared_len(&large.first),
        }
    }

    /// Compresses a whole message. As in etcd, an empty message stays uncompressed.
    pub fn gzip(self) -> Result<Self, Status> {
        if self.len() == PREFIX_LEN {
            return Ok(self);
        }
        GzipMessage::default().push(&self.into_bytes()[PREFIX_LEN..])?.finish()
    }
}

/// Returns the length that the prefix declares, plus the length of the prefix.
fn declared_len(first: &[u8]) -> usize {
    PREFIX_LEN + Prefix::parse(first).expect("the first chunk has the whole prefix").length
}

impl From<Bytes> for Framed {
    /// Converts a message with its prefix.
    fn from(bytes: Bytes) -> Self {
        Self::Whole(bytes)
    }
}

/// Builds a gzip-compressed, length-prefixed message incrementally.
pub struct GzipMessage(flate2::write::GzEncoder<Vec<u8>>);

impl Default for GzipMessage {
    fn default() -> Self {
        Self(flate2::write::GzEncoder::new(vec![0; PREFIX_LEN], flate2::Compression::fast()))
    }
}

impl GzipMessage {
    /// Appends the next part of the uncompressed message.
    pub fn push(mut self, piece: &[u8]) -> Result<Self, Status> {
        std::io::Write::write_all(&mut self.0, piece).map_err(compression_error)?;
        Ok(self)
    }

    /// Finishes compression, and returns the framed message.
    pub fn finish(self) -> Result<Framed, Status> {
        let mut out = self.0.finish().map_err(compression_error)?;
        let length = (out.len() - PREFIX_LEN) as u32;
        out[0] = 1;
        out[1..PREFIX_LEN].copy_from_slice(&length.to_be_bytes());
        Ok(Framed::from(Bytes::from(out)))
    }
}

/// Compresses `bytes` without gRPC framing, for plain HTTP.
pub fn gzip(bytes: &[u8]) -> Result<Bytes, Status> {
    let compressed = GzipMessage::default().push(bytes)?.finish()?;
    Ok(compressed.into_bytes().slice(PREFIX_LEN..))
}

fn compression_error(error: std::io::Error) -> Status {
    Status::internal(format!("gzip: {error}"))
}

/// Encodes one message into a new buffer.
pub fn frame(message: &(impl Wire + ?Sized)) -> Framed {
    let mut out = BytesMut::with_capacity(PREFIX_LEN + message.wire_len());
    push_frame(message, &mut out);
    Framed::from(out.freeze())
}

/// Appends one message to a buffer that may hold others.
pub fn push_frame(message: &(impl Wire + ?Sized), out: &mut BytesMut) {
    out.put_u8(0);
    out.put_u32(message.wire_len() as u32);
    message.write(out);
}

/// How much of a message has arrived.
#[derive(Debug, Clone, Copy)]
pub struct ReceiveProgress {
    /// Upper bound on the size of the whole message.
    pub expected: usize,
    pub received: usize,
}

impl ReceiveProgress {
    pub const fn complete(bytes: usize) -> Self {
        Self { expected: bytes, received: bytes }
    }
}

/// Splits a request body into messages.
pub struct MessageReader {
    body: GrpcRequestBody,
    /// The unread part of the latest chunk. Messages that lie entirely within it are not copied.
    chunk: Bytes,
    /// The start of a message, from earlier chunks. At most one of `buffer` and `chunk` is non-empty.
    buffer: BytesMut,
    encoding: Encoding,
    limit: usize,
    ended: bool,
}

impl MessageReader {
    /// Creates a reader that rejects messages larger than `limit` bytes before reading them.
    pub fn new(body: GrpcRequestBody, encoding: Encoding, limit: usize) -> Self {
        Self { body, chunk: Bytes::new(), buffer: BytesMut::new(), encoding, limit, ended: false }
    }

    /// Returns the next message, or None at the end of the stream.
    ///
    /// # Errors
    /// Returns the status with which the call must end. It is [`tonic::Code::Cancelled`] if the client has
    /// disconnected.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        self.next_with_capacity(|_, _| Poll::Ready(Ok(()))).await
    }

    /// Like [`Self::next`], but reads only while the callback reports capacity. While there is no capacity, flow
    /// control blocks the client. The callback is not used for the JSON gateway, which reserves memory for its messages
    /// itself.
    pub fn next_with_capacity(
        &mut self,
        mut poll_capacity: impl FnMut(&mut Context<'_>, ReceiveProgress) -> Poll<Result<(), Status>>,
    ) -> impl Future<Output = Result<Option<Bytes>, Status>> {
        // Yields to other tasks from time to time, in case thousands of messages are queued on one stream.
        cooperative(std::future::poll_fn(move |cx| self.poll_next(cx, &mut poll_capacity)))
    }

    /// Must be called when the caller stops waiting for [`Self::next`]. Incoming messages are then buffered here
    /// instead of in the connection.
    pub fn pause(&self) {
        self.body.pause();
    }

    /// Whether the messages come from the JSON gateway.
    pub const fn is_from_gateway(&self) -> bool {
        self.body.is_from_gateway()
    }

    /// Whether the client ended the request stream in the middle of a message.
    pub fn is_truncated(&self) -> bool {
        self.ended && self.buffer.len() >= PREFIX_LEN
    }

    fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
        poll_capacity: &mut impl FnMut(&mut Context<'_>, ReceiveProgress) -> Poll<Result<(), Status>>,
    ) -> Poll<Result<Option<Bytes>, Status>> {
        let is_from_gateway = self.body.is_from_gateway();
        loop {
            let poll_capacity = |progress| {
                if is_from_gateway { Poll::Ready(Ok(())) } else { poll_capacity(cx, progress) }
            };
            if let Some(message) = ready!(self.take_message(poll_capacity))? {
                return Poll::Ready(Ok(Some(message)));
            }
            if self.ended {
                return Poll::Ready(self.end());
            }
            match ready!(self.body.poll_data(cx, self.buffer.capacity())) {
                None => self.ended = true,
                Some(Ok(data)) => self.push(data),
                Some(Err(status)) => return Poll::Ready(Err(status)),
            }
        }
    }

    fn push(&mut self, data: Bytes) {
        if self.buffer.is_empty() {
            self.chunk = data;
        } else {
            self.buffer.extend_from_slice(&data);
        }
    }

    /// Returns the result for the end of the body: an error if a message is truncated. As in etcd, an incomplete prefix
    /// is ignored.
    fn end(&self) -> Result<Option<Bytes>, Status> {
        if self.is_truncated() { Err(Status::internal("unexpected EOF")) } else { Ok(None) }
    }

    fn take_message(
        &mut self,
        poll_capacity: impl FnOnce(ReceiveProgress) -> Poll<Result<(), Status>>,
    ) -> Poll<Result<Option<Bytes>, Status>> {
        let waiting = if self.buffer.is_empty() { &self.chunk[..] } else { &self.buffer[..] };
        if let Some(Prefix { flag, length }) = Prefix::parse(waiting) {
            if length > self.limit {
                return Poll::Ready(Err(too_large(length, self.limit)));
            }
            if let Some(message) = waiting.get(PREFIX_LEN..PREFIX_LEN + length) {
                // If there is no capacity yet, the message stays in the buffer compressed, and is decompressed again on
                // the next poll.
                let decompressed = self.decompress(flag, message)?;
                ready!(poll_capacity(ReceiveProgress::complete(
                    decompressed.as_ref().map_or(length, Bytes::len)
                )))?;
                let message = self.split_message(length);
                return Poll::Ready(Ok(Some(decompressed.unwrap_or(message))));
            }
            let ratio = if flag == 0 { 1 } else { GZIP_RATIO_MAX };
            let expected = length.saturating_mul(ratio).min(self.limit);
            let received = waiting.len();
            ready!(poll_capacity(ReceiveProgress { expected, received: received - PREFIX_LEN }))?;
            // The buffer grows with the received bytes. An announced length alone allocates nothing.
            if !self.buffer.is_empty() && received >= length / 4 {
                // Reserve the rest now. Otherwise the buffer would double in size just to hold the last few bytes.
                self.buffer.reserve(PREFIX_LEN + length - received);
            }
        }
        if !self.chunk.is_empty() {
            self.buffer.extend_from_slice(&std::mem::take(&mut self.chunk));
        }
        Poll::Ready(Ok(None))
    }

    /// Takes a complete message out of the buffer.
    fn split_message(&mut self, length: usize) -> Bytes {
        if !self.buffer.is_empty() {
            // An idle stream must not keep the allocation of its largest message.
            self.chunk = std::mem::take(&mut self.buffer).freeze();
        }
        self.chunk.advance(PREFIX_LEN);
        self.chunk.split_to(length)
    }

    /// Decompresses a message. Returns None if it is not compressed.
    fn decompress(&self, flag: u8, message: &[u8]) -> Result<Option<Bytes>, Status> {
        match (flag, self.encoding) {
            (0, _) => Ok(None),
            (1, Encoding::Gzip) => unzip(message, self.limit).map(Some),
            (1, Encoding::Identity) => {
                Err(Status::internal("grpc: compressed flag set with identity or empty encoding"))
            }
            (flag, _) => {
                Err(Status::internal(format!("grpc: received unexpected payload format {flag}")))
            }
        }
    }
}

/// The status for a message that is too long.
pub fn too_large(length: usize, limit: usize) -> Status {
    Status::resource_exhausted(format!(
        "grpc: received message larger than max ({length} vs. {limit})"
    ))
}

/// Decompresses at most `limit + 1` bytes, so that a small message cannot expand without bound.
fn unzip(message: &[u8], limit: usize) -> Result<Bytes, Status> {
    let mut out = Vec::new();
    GzDecoder::new(message).take(limit as u64 + 1).read_to_end(&mut out).map_err(|error| {
        Status::internal(format!("grpc: failed to decompress the received message: {error}"))
    })?;
    if out.len() > limit {
        return Err(Status::resource_exhausted(format!(
            "grpc: received message after decompression larger than max {limit}"
        )));
    }
    Ok(out.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gzip_bomb_is_rejected_at_the_size_limit() {
        let zeros =
            etched_proto::mvccpb::KeyValue { value: vec![0; 1 << 20].into(), ..Default::default() };
        let bomb = frame(&zeros).gzip().expect("compressing in memory cannot fail").into_bytes();
        assert!(bomb.len() < 10_000);
        let refused = unzip(&bomb[PREFIX_LEN..], 4096).expect_err("the message exceeds the limit");
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
        let decompressed =
            unzip(&bomb[PREFIX_LEN..], 2 << 20).expect("the message is within the limit");
        assert_eq!(decompressed.len(), prost::Message::encoded_len(&zeros));
    }
}

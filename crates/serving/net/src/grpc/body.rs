//! The body type of all responses, for gRPC and plain HTTP.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use tonic::Status;

use super::ok_trailers;

/// The source of the messages of a streaming response.
pub trait ChunkSource: Send {
    /// Returns the next framed messages as one chunk, or None when the stream has ended successfully.
    fn poll_chunk(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>>;

    /// Whether the last chunk ended in the middle of a message. A gRPC status cannot be sent at that point.
    fn is_inside_message(&self) -> bool {
        false
    }

    /// Returns a second source of the bytes that the current message still lacks. It shares their memory with this
    /// source. None if the source cannot read ahead.
    fn rest_of_message(&self) -> Option<Pin<Box<dyn ChunkSource>>> {
        None
    }

    /// Whether the source compresses its messages itself.
    fn compresses(&self) -> bool {
        false
    }

    /// Reserves memory for a compressed copy of a large message, until the result is dropped. If this returns None, the
    /// message is sent uncompressed.
    fn reserve(&self, _bytes: usize) -> Option<Box<dyn Send>> {
        Some(Box::new(()))
    }
}

/// A source of one chunk.
impl ChunkSource for Option<Bytes> {
    fn poll_chunk(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        Poll::Ready(self.get_mut().take().map(Ok))
    }
}

/// The error for a plain HTTP response that could not be completed. The response is left unterminated, so that no
/// client mistakes it for a complete response.
#[derive(Debug, thiserror::Error)]
#[error("the answer was cut short: {0}")]
pub struct TruncatedResponse(String);

/// The body of a response.
pub enum Body {
    /// No body.
    Empty,
    /// One chunk of plain HTTP.
    Full(Option<Bytes>),
    /// One message and `grpc-status: 0`.
    Unary(Option<Bytes>),
    /// Only the trailers of [`Body::Unary`] remain to be sent.
    Trailers,
    /// Chunks of plain HTTP. An error ends the response early.
    Chunks(Pin<Box<dyn ChunkSource>>),
    /// The body of another service, such as the transport between members.
    Other(Pin<Box<dyn http_body::Body<Data = Bytes, Error = Infallible> + Send>>),
    /// A stream of messages.
    Stream(Pin<Box<dyn ChunkSource>>),
}

impl Body {
    pub(super) fn unary(message: Bytes) -> Self {
        Self::Unary(Some(message))
    }

    /// A plain HTTP body.
    pub fn text(text: impl Into<Bytes>) -> Self {
        Self::Full(Some(text.into()))
    }

    /// Keeps `guard` alive until the last chunk of a chunked HTTP body has been sent. Other bodies drop it at once.
    #[must_use]
    pub fn holding(self, guard: impl Send + Unpin + 'static) -> Self {
        match self {
            Self::Chunks(source) => Self::Chunks(Box::pin(GuardedChunks { source, _guard: guard })),
            other => other,
        }
    }
}

struct GuardedChunks<G> {
    source: Pin<Box<dyn ChunkSource>>,
    _guard: G,
}

impl<G: Send + Unpin> ChunkSource for GuardedChunks<G> {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        self.source.as_mut().poll_chunk(cx)
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = TruncatedResponse;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, TruncatedResponse>>> {
        let this = self.get_mut();
        let frame = match this {
            Self::Empty => None,
            Self::Full(data) => data.take().map(Frame::data),
            Self::Unary(message) => {
                let data = message.take().map(Frame::data);
                *this = Self::Trailers;
                data
            }
            Self::Trailers => {
                *this = Self::Empty;
                Some(Frame::trailers(ok_trailers()))
            }
            Self::Chunks(source) => match source.as_mut().poll_chunk(cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Some(Ok(chunk))) => Some(Frame::data(chunk)),
                Poll::Ready(Some(Err(status))) => {
                    *this = Self::Empty;
                    return Poll::Ready(Some(Err(TruncatedResponse(status.message().to_owned()))));
                }
                Poll::Ready(None) => None,
            },
            Self::Other(body) => {
                return body.as_mut().poll_frame(cx).map_err(|never| match never {});
            }
            Self::Stream(source) => match source.as_mut().poll_chunk(cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Some(Ok(chunk))) => Some(Frame::data(chunk)),
                Poll::Ready(Some(Err(status))) => {
                    *this = Self::Empty;
                    Some(Frame::trailers(super::trailers(&status)))
                }
                Poll::Ready(None) => {
                    *this = Self::Empty;
                    Some(Frame::trailers(ok_trailers()))
                }
            },
        };
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Other(body) => body.is_end_stream(),
            _ => matches!(self, Self::Empty | Self::Full(None)),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Empty => SizeHint::with_exact(0),
            Self::Full(data) => {
                SizeHint::with_exact(data.as_ref().map_or(0, |data| data.len() as u64))
            }
            Self::Other(body) => body.size_hint(),
            _ => SizeHint::default(),
        }
    }
}

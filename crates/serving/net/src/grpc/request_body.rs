//! The body of a gRPC request. It comes from a connection or from the JSON gateway.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use tonic::Status;

use super::ChunkSource;
use crate::http2::body::RequestBody;

/// The body of a request.
pub enum GrpcRequestBody {
    /// The body of a request received over HTTP/2.
    Connection(RequestBody),
    /// Framed messages from the JSON gateway. An error ends the call.
    Gateway(Pin<Box<dyn ChunkSource>>),
}

impl GrpcRequestBody {
    /// Whether the messages come from the JSON gateway.
    pub(super) const fn is_from_gateway(&self) -> bool {
        matches!(self, Self::Gateway(_))
    }

    /// Called when the reader stops waiting in order to do other work. See [`RequestBody::pause`].
    pub(super) fn pause(&self) {
        if let Self::Connection(body) = self {
            body.pause();
        }
    }

    /// See [`RequestBody::poll_data`].
    pub(super) fn poll_data(
        &mut self,
        cx: &mut Context<'_>,
        incomplete: usize,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        match self {
            Self::Connection(body) => {
                let canceled = |_| Status::cancelled("context canceled");
                body.poll_data(cx, incomplete).map(|data| data.map(|data| data.map_err(canceled)))
            }
            Self::Gateway(source) => source.as_mut().poll_chunk(cx),
        }
    }
}

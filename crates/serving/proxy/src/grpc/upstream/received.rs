//! A server's response, read as it arrives.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use etched_net::grpc::ChunkSource;
use h2::RecvStream;
use http::{HeaderMap, Response, StatusCode};
use tonic::{Code, Status};

use super::connection::OpenCallGuard;
use super::interrupted;
use crate::grpc::message::MessageDecoder;

/// The headers and body of a response.
pub(in crate::grpc) struct UpstreamResponse {
    pub(in crate::grpc) headers: HeaderMap,
    status: StatusCode,
    stream: RecvStream,
    /// Whether the call ended because the connection was lost, and not with a status from the server.
    is_lost: bool,
    /// Counts the call as open. None if the owner of this response holds the guard instead.
    _call: Option<OpenCallGuard>,
}

impl UpstreamResponse {
    pub(super) fn new(response: Response<RecvStream>, call: Option<OpenCallGuard>) -> Self {
        let (head, stream) = response.into_parts();
        Self { headers: head.headers, status: head.status, stream, is_lost: false, _call: call }
    }

    /// The status of a trailers-only response, or of an HTTP error.
    pub(in crate::grpc) fn trailers_only_status(&self) -> Option<Status> {
        if self.status != StatusCode::OK {
            let text = format!("unexpected HTTP status code received from server: {}", self.status);
            return Some(Status::unavailable(text));
        }
        self.headers.contains_key("grpc-status").then(|| parse_status(&self.headers))
    }

    /// Whether the last error came from the connection rather than from the server.
    pub(in crate::grpc) fn is_lost(&self) -> bool {
        self.is_lost
    }

    fn on_connection_error(&mut self, error: &h2::Error) -> Status {
        self.is_lost = true;
        interrupted(error)
    }

    /// Returns the next bytes, or None once the call has succeeded.
    pub(in crate::grpc) fn poll_data(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        match ready!(self.stream.poll_data(cx)) {
            Some(Ok(data)) => {
                // This fails only if more is released than was received.
                let _ = self.stream.flow_control().release_capacity(data.len());
                Poll::Ready(Some(Ok(data)))
            }
            Some(Err(error)) => Poll::Ready(Some(Err(self.on_connection_error(&error)))),
            None => {
                let trailers = ready!(self.stream.poll_trailers(cx));
                let status = match trailers {
                    Ok(Some(trailers)) => parse_status(&trailers),
                    Ok(None) => {
                        Status::internal("server closed the stream without sending trailers")
                    }
                    Err(error) => self.on_connection_error(&error),
                };
                Poll::Ready((status.code() != Code::Ok).then_some(Err(status)))
            }
        }
    }
}

impl UpstreamResponse {
    /// Reads the single message of a unary response.
    ///
    /// # Errors
    /// The server returns an error, or the connection is lost.
    pub(in crate::grpc) async fn unary_message(mut self, limit: usize) -> Result<Bytes, Status> {
        if let Some(status) = self.trailers_only_status() {
            return Err(status);
        }
        let mut decoder = MessageDecoder::default();
        while let Some(data) = poll_fn(|cx| self.poll_data(cx)).await {
            decoder.push(&data?);
            // This rejects an oversized message before all of it has arrived.
            if let Some(message) = decoder.next(limit)? {
                // The status follows the message.
                while let Some(data) = poll_fn(|cx| self.poll_data(cx)).await {
                    data?;
                }
                return Ok(message);
            }
        }
        Err(Status::internal("the server sent no message"))
    }
}

impl ChunkSource for UpstreamResponse {
    fn poll_chunk(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        self.get_mut().poll_data(cx)
    }
}

/// Parses the gRPC status from headers or trailers.
fn parse_status(headers: &HeaderMap) -> Status {
    Status::from_header_map(headers)
        .unwrap_or_else(|| Status::internal("server closed the stream without sending trailers"))
}

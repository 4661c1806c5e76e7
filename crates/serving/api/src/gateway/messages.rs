//! Reads the data and the status of a gRPC response within the process.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use etched_net::grpc::{Body, ChunkSource};
use etched_proto::json::Malformed;
use http::Response;
use http_body::Body as _;
use tonic::Status;

pub(super) fn malformed(_: Malformed) -> Status {
    Status::internal("etched: the answer is no message of its type")
}

/// The data of a gRPC response, and its status.
pub(super) struct Messages {
    body: Body,
    /// The status of a trailers-only response, which arrives in the headers.
    header_status: Option<Status>,
}

impl Messages {
    pub(super) fn new(response: Response<Body>) -> Self {
        let header_status = Status::from_header_map(response.headers());
        Self { body: response.into_body(), header_status }
    }

    /// See [`ChunkSource::rest_of_message`].
    pub(super) fn rest_of_message(&self) -> Option<Self> {
        let Body::Stream(source) = &self.body else { return None };
        let rest = ChunkSource::rest_of_message(&**source)?;
        Some(Self { body: Body::Stream(rest), header_status: None })
    }

    /// Returns the next bytes, or None once the call has succeeded.
    pub(super) fn poll_data(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, Status>> {
        if let Some(status) = self.header_status.take() {
            return Poll::Ready(end_of_stream(status));
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        Poll::Ready(match frame.and_then(Result::ok).map(http_body::Frame::into_data) {
            None => Ok(None),
            Some(Ok(data)) => Ok(Some(data)),
            Some(Err(frame)) => {
                let status = frame.trailers_ref().and_then(Status::from_header_map);
                end_of_stream(
                    status.unwrap_or_else(|| Status::unknown("etched: an answer without a status")),
                )
            }
        })
    }
}

fn end_of_stream(status: Status) -> Result<Option<Bytes>, Status> {
    if status.code() == tonic::Code::Ok { Ok(None) } else { Err(status) }
}

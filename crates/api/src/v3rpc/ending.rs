//! The status code with which a call ended, for the metrics. It is the code that the client gets.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use http::Response;
use tokio::time::Instant as Deadline;
use tonic::{Code, Status};

use super::require_leader;
use crate::grpc::{self, Body, ChunkSource, Encoding, Method};
use crate::state::Api;

/// Counts the end of a call once. If the call is dropped before its end, the client has cancelled it.
pub(super) struct Ending {
    shared: Arc<Api>,
    method: Method,
    code: Code,
    /// None if handling times are not measured.
    began: Option<Instant>,
    /// Whether a stream of the call ends when there has been no leader for too long.
    wants_leader: bool,
}

impl Ending {
    pub(super) fn new(shared: &Arc<Api>, method: Method, wants_leader: bool) -> Self {
        let (shared, began) = (Arc::clone(shared), shared.stopwatch());
        Self { shared, method, code: Code::Cancelled, began, wants_leader }
    }

    /// Called at the end of the call.
    pub(super) fn with(mut self, code: Code) {
        self.code = code;
    }

    /// Makes the streaming answer of the call. The end of the stream is the end of the call.
    pub(super) fn stream(
        self,
        source: impl ChunkSource + 'static,
        encoding: Encoding,
        deadline: Option<Deadline>,
    ) -> Response<Body> {
        let mut response = grpc::stream(source, encoding, deadline);
        if self.wants_leader {
            response = require_leader::bind(&self.shared, response);
        }
        response.map(|body| match body {
            Body::Stream(source) => Body::Stream(Box::pin(Counted { source, ending: self })),
            other => other,
        })
    }
}

impl Drop for Ending {
    fn drop(&mut self) {
        self.shared.handled(self.method, self.code, self.began);
    }
}

struct Counted {
    source: Pin<Box<dyn ChunkSource>>,
    ending: Ending,
}

impl ChunkSource for Counted {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        let chunk = ready!(self.source.as_mut().poll_chunk(cx));
        match &chunk {
            Some(Ok(_)) => {}
            Some(Err(status)) => self.ending.code = status.code(),
            None => self.ending.code = Code::Ok,
        }
        Poll::Ready(chunk)
    }
}

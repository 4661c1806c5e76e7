//! Ends a stream when the member enters a given phase, so that the client tries another member.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use etched_apply::error::Error;
use etched_member::lifecycle::Phase;
use http::Response;
use tonic::Status;

use crate::state::Frontend;
use etched_net::grpc::{Body, ChunkSource};

/// Makes a streaming response end with `error` when the phase matches.
pub(crate) fn end_when(
    frontend: &Arc<Frontend>,
    matches: fn(Phase) -> bool,
    error: Error,
    response: Response<Body>,
) -> Response<Body> {
    let frontend = Arc::clone(frontend);
    response.map(|body| match body {
        Body::Stream(source) => {
            let phase_reached = Box::pin(async move { frontend.wait_for_phase(matches).await });
            Body::Stream(Box::pin(PhaseBoundStream { source, phase_reached, error, ended: false }))
        }
        other => other,
    })
}

struct PhaseBoundStream {
    source: Pin<Box<dyn ChunkSource>>,
    phase_reached: Pin<Box<dyn Future<Output = ()> + Send>>,
    error: Error,
    ended: bool,
}

impl ChunkSource for PhaseBoundStream {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        if !self.source.is_inside_message() && self.phase_reached.as_mut().poll(cx).is_ready() {
            self.ended = true;
            return Poll::Ready(Some(Err(self.error.into())));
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

//! Ends streams of clients that require a leader, when this member has had none for some time. The client then tries
//! another member.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use etched_apply::error::Error;
use etched_member::lifecycle::{Impairment, Transition};
use etched_member::state::member::MemberState;
use http::Response;
use tokio::sync::watch;
use tonic::Status;

use etched_net::grpc::{Body, ChunkSource};

/// Streams end after so many election timeouts without a leader, as in etcd.
const PATIENCE: u32 = 3;

/// Sets [`Impairment::NoLeader`] when there has been no leader for too long. Runs until the server stops.
pub async fn watch_leader(shared: Arc<MemberState>, mut stop: watch::Receiver<bool>) {
    let mut without = 0;
    while etched_member::state::background::wait_unless_stopped(
        shared.config.election_timeout,
        &mut stop,
    )
    .await
    {
        without = if shared.leader() == 0 { without + 1 } else { 0 };
        shared.lifecycle.advance(Transition::Set(Impairment::NoLeader, without >= PATIENCE));
    }
}

/// Makes an answer end when there has been no leader for too long.
pub(super) fn bind(shared: &MemberState, response: Response<Body>) -> Response<Body> {
    let mut phase = shared.lifecycle.subscribe();
    response.map(|body| match body {
        Body::Stream(source) => {
            let lost = Box::pin(async move {
                // An error means that the server has stopped, which ends the stream anyway.
                if phase.wait_for(|phase| phase.has(Impairment::NoLeader)).await.is_err() {
                    std::future::pending::<()>().await;
                }
            });
            Body::Stream(Box::pin(Bound { source, lost, ended: false }))
        }
        other => other,
    })
}

struct Bound {
    source: Pin<Box<dyn ChunkSource>>,
    lost: Pin<Box<dyn Future<Output = ()> + Send>>,
    ended: bool,
}

impl ChunkSource for Bound {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        if !self.source.is_inside_message() && self.lost.as_mut().poll(cx).is_ready() {
            self.ended = true;
            return Poll::Ready(Some(Err(Error::NoLeader.into())));
        }
        self.source.as_mut().poll_chunk(cx)
    }
}

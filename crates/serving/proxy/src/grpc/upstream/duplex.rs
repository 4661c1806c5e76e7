//! A bidirectional streaming call to a server.

use std::future::{Future as _, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use etched_net::grpc::with_prefix;
use h2::SendStream;
use h2::client::ResponseFuture;
use prost::Message;
use tokio::sync::watch;
use tonic::Status;

use super::UpstreamResponse;
use super::connection::OpenCallGuard;
use super::link::EndpointPool;
use crate::grpc::message::MessageDecoder;

pub(in crate::grpc) struct BidiStream {
    body: SendStream<Bytes>,
    state: ResponseState,
    decoder: MessageDecoder,
    pub(super) call: OpenCallGuard,
    /// Signals that the stream should request progress. It fires periodically, and when a probe first finds no leader.
    pub(in crate::grpc) refresh_due: watch::Receiver<()>,
    /// Signals that this stream's member has no leader while another endpoint has one.
    failover: watch::Receiver<()>,
}

enum ResponseState {
    /// Waiting for the response headers, which arrive with the first message.
    AwaitingHeaders(ResponseFuture),
    Streaming(UpstreamResponse),
}

/// How a call ended.
#[derive(Debug)]
pub(in crate::grpc) enum StreamEnd {
    /// The connection was lost, or its member has no leader.
    Disconnected,
    /// The server ended the call with this status.
    Status(Status),
}

impl BidiStream {
    pub(super) fn new(
        response: ResponseFuture,
        body: SendStream<Bytes>,
        call: OpenCallGuard,
        link: &EndpointPool,
    ) -> Self {
        Self {
            body,
            state: ResponseState::AwaitingHeaders(response),
            decoder: MessageDecoder::default(),
            call,
            refresh_due: link.refresh_due.subscribe(),
            failover: link.failover.subscribe(),
        }
    }

    /// Whether the response headers have arrived and contain `name`.
    pub(in crate::grpc) fn has_response_header(&self, name: &str) -> bool {
        matches!(&self.state, ResponseState::Streaming(response) if response.headers.contains_key(name))
    }

    /// Sends a message. If the call has already ended, the error is reported by [`Self::next`].
    pub(in crate::grpc) fn send(&mut self, message: &impl Message) {
        let _ = self.body.send_data(with_prefix(&message.encode_to_vec()), false);
    }

    /// The next message of the server. Cancel safe.
    ///
    /// # Errors
    /// The call has ended.
    pub(in crate::grpc) async fn next(&mut self, limit: usize) -> Result<Bytes, StreamEnd> {
        let mut failover = self.failover.clone();
        tokio::select! {
            biased;
            next = poll_fn(|cx| self.poll_next(cx, limit)) => next,
            Ok(()) = failover.changed() => Err(StreamEnd::Disconnected),
        }
    }

    fn poll_next(&mut self, cx: &mut Context<'_>, limit: usize) -> Poll<Result<Bytes, StreamEnd>> {
        loop {
            let received = match &mut self.state {
                ResponseState::Streaming(received) => received,
                ResponseState::AwaitingHeaders(response) => {
                    let Ok(response) = ready!(Pin::new(response).poll(cx)) else {
                        return Poll::Ready(Err(StreamEnd::Disconnected));
                    };
                    let received = UpstreamResponse::new(response, None);
                    if let Some(status) = received.trailers_only_status() {
                        return Poll::Ready(Err(StreamEnd::Status(status)));
                    }
                    self.state = ResponseState::Streaming(received);
                    continue;
                }
            };
            match self.decoder.next(limit) {
                Ok(Some(message)) => return Poll::Ready(Ok(message)),
                Ok(None) => {}
                Err(status) => return Poll::Ready(Err(StreamEnd::Status(status))),
            }
            match ready!(received.poll_data(cx)) {
                Some(Ok(data)) => self.decoder.push(&data),
                Some(Err(_)) if received.is_lost() => {
                    return Poll::Ready(Err(StreamEnd::Disconnected));
                }
                Some(Err(status)) => return Poll::Ready(Err(StreamEnd::Status(status))),
                None => return Poll::Ready(Err(StreamEnd::Status(Status::ok("")))),
            }
        }
    }
}

//! A call in which both sides send many messages.

use std::future::{Future as _, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::SendStream;
use h2::client::ResponseFuture;
use prost::Message;
use tokio::sync::watch;
use tonic::Status;

use super::Received;
use super::connection::Call;
use crate::grpc::message::{Cutter, frame};

pub(in crate::grpc) struct Duplex {
    body: SendStream<Bytes>,
    answer: Answer,
    cutter: Cutter,
    pub(super) call: Call,
    /// Changes when the member has no leader and another one has.
    must_move: watch::Receiver<()>,
}

enum Answer {
    /// The head comes with the first message.
    Awaited(ResponseFuture),
    Begun(Received),
}

/// How a call ended.
#[derive(Debug)]
pub(in crate::grpc) enum Ended {
    /// The connection was lost, or its member has no leader.
    Lost,
    /// The server ended it.
    By(Status),
}

impl Duplex {
    pub(super) fn new(
        response: ResponseFuture,
        body: SendStream<Bytes>,
        call: Call,
        must_move: watch::Receiver<()>,
    ) -> Self {
        Self { body, answer: Answer::Awaited(response), cutter: Cutter::default(), call, must_move }
    }

    /// Sends a message. If the call has ended, [`Self::next`] says so.
    pub(in crate::grpc) fn send(&mut self, message: &impl Message) {
        let _ = self.body.send_data(frame(&message.encode_to_vec()), false);
    }

    /// The next message of the server. Cancel safe.
    ///
    /// # Errors
    /// The call has ended.
    pub(in crate::grpc) async fn next(&mut self, limit: usize) -> Result<Bytes, Ended> {
        let mut must_move = self.must_move.clone();
        tokio::select! {
            biased;
            next = poll_fn(|cx| self.poll_next(cx, limit)) => next,
            Ok(()) = must_move.changed() => Err(Ended::Lost),
        }
    }

    fn poll_next(&mut self, cx: &mut Context<'_>, limit: usize) -> Poll<Result<Bytes, Ended>> {
        loop {
            let received = match &mut self.answer {
                Answer::Begun(received) => received,
                Answer::Awaited(response) => {
                    let Ok(response) = ready!(Pin::new(response).poll(cx)) else {
                        return Poll::Ready(Err(Ended::Lost));
                    };
                    let received = Received::new(response, None);
                    if let Some(status) = received.only_status() {
                        return Poll::Ready(Err(Ended::By(status)));
                    }
                    self.answer = Answer::Begun(received);
                    continue;
                }
            };
            match self.cutter.next(limit) {
                Ok(Some(message)) => return Poll::Ready(Ok(message)),
                Ok(None) => {}
                Err(status) => return Poll::Ready(Err(Ended::By(status))),
            }
            match ready!(received.poll_data(cx)) {
                Some(Ok(data)) => self.cutter.push(&data),
                Some(Err(_)) if received.is_lost() => return Poll::Ready(Err(Ended::Lost)),
                Some(Err(status)) => return Poll::Ready(Err(Ended::By(status))),
                None => return Poll::Ready(Err(Ended::By(Status::ok("")))),
            }
        }
    }
}

//! Sends a watch response whose events are in the hub's spill buffer, in chunks.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{BufMut as _, Bytes, BytesMut};
use etched_net::origin::CallerId;
use etched_proto::raw::Wire as _;
use etched_watch::{SpillableEvents, SpillableResponse};
use tonic::Status;

use crate::state::Frontend;
use crate::v3rpc::read_pool::on_read_pool_with_cost;

type ReadFuture = Pin<Box<dyn Future<Output = Result<Bytes, Status>> + Send>>;

/// The unsent part of one watch response.
pub(super) struct SpillableMessage {
    /// The bytes before the events. They are sent with the first chunk, so that a failure to read that chunk can still
    /// be reported as a status.
    head: Option<BytesMut>,
    pub(super) events: SpillableEvents,
    reading: Option<ReadFuture>,
    frontend: Arc<Frontend>,
}

impl SpillableMessage {
    pub(super) fn new((response, events): SpillableResponse, frontend: Arc<Frontend>) -> Self {
        let mut head = BytesMut::new();
        head.put_u8(0);
        head.put_u32((response.wire_len() + events.remaining()) as u32);
        response.write(&mut head);
        Self { head: Some(head), events, reading: None, frontend }
    }

    pub(super) const fn is_begun(&self) -> bool {
        self.head.is_none()
    }

    /// The rest of the message, if it has begun.
    pub(super) fn rest(&self) -> Option<Self> {
        self.is_begun().then(|| Self {
            head: None,
            events: self.events.clone(),
            reading: None,
            frontend: Arc::clone(&self.frontend),
        })
    }

    /// Returns the next chunk, of about `bytes` bytes.
    pub(super) fn poll_chunk(
        &mut self,
        cx: &mut Context<'_>,
        caller: CallerId,
        bytes: usize,
    ) -> Poll<Result<Bytes, Status>> {
        let chunk = match self.events.copy(bytes) {
            Some(chunk) => chunk,
            None => {
                let begin = || -> ReadFuture {
                    Box::pin(read(Arc::clone(&self.frontend), self.events.clone(), caller, bytes))
                };
                let chunk = ready!(self.reading.get_or_insert_with(begin).as_mut().poll(cx));
                self.reading = None;
                chunk?
            }
        };
        self.events.advance(chunk.len());
        Poll::Ready(Ok(match self.head.take() {
            Some(head) => [&head[..], &chunk].concat().into(),
            None => chunk,
        }))
    }
}

/// Reads from the spill file or from the history. A stalled stream thus keeps no database open.
async fn read(
    frontend: Arc<Frontend>,
    events: SpillableEvents,
    caller: CallerId,
    bytes: usize,
) -> Result<Bytes, Status> {
    let api = frontend.serving().await?;
    on_read_pool_with_cost(caller, bytes, move || {
        events.read(bytes, &api.member.reader).map_err(|error| {
            Status::unavailable(format!("etched: cannot read large events back: {error}"))
        })
    })
    .await
}

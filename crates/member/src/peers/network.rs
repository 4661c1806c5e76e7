//! The way to the other members. A server uses the transport, and the simulation has a network of its own.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use etched_proto::raftpb::Message;
use etched_storage::View;

use crate::peers::ask::{PeerRequest, PeerResponse};

/// The response of another member. None if there is none in time.
pub type Response<'a> = Pin<Box<dyn Future<Output = Option<PeerResponse>> + Send + 'a>>;

/// Sends to other members. No call blocks.
pub trait Network: Send + Sync {
    /// Sends raft messages. They may get lost.
    fn send(&self, messages: Vec<Message>);

    /// Begins to send a snapshot of `view` with its message. Returns false if it cannot. Otherwise the raft thread gets
    /// [`Event::SnapshotSent`](crate::raft::event::Event::SnapshotSent) later.
    fn send_snapshot(&self, message: Message, view: Arc<View>) -> bool;

    /// Sends an HTTP request to the member at `url`, and waits at most for `wait`.
    fn ask<'a>(&'a self, url: &'a str, request: PeerRequest, wait: Duration) -> Response<'a>;
}

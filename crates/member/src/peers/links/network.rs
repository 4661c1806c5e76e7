//! The interface for sending raft messages to peers. The server uses the transport, and the simulation its own network.

use std::sync::Arc;
use std::time::Instant;

use etched_proto::MemberId;
use etched_proto::raftpb::Message;
use etched_storage::View;
use etched_transport::Transport;
use tokio::runtime::Handle;

/// Sends to other members. No call blocks.
pub trait Network: Send + Sync {
    /// Sends raft messages. They may get lost.
    fn send(&self, messages: Vec<Message>);

    /// Starts sending `message` with a snapshot of `view`. Returns false if the transfer cannot start. Otherwise the
    /// raft thread later receives [`Event::SnapshotSent`](crate::raft::interface::event::Event::SnapshotSent).
    fn send_snapshot(&self, message: Message, view: Arc<View>) -> bool;

    /// Sends a member a probe that is too large for a single packet. Unless the probe is lost, the raft thread later
    /// receives [`Event::Probed`](crate::raft::interface::event::Event::Probed).
    fn probe_large(&self, _id: MemberId) {}

    /// Returns the time since which the peer has been continuously connected.
    fn active_since(&self, id: u64) -> Option<Instant>;

    /// The connections to other members, if this network has sockets.
    fn transport(&self) -> Option<&Transport> {
        None
    }

    /// The runtime of these connections.
    fn runtime(&self) -> Option<&Handle> {
        None
    }
}

/// A network without any reachable peers.
pub struct NoNetwork;

impl Network for NoNetwork {
    fn send(&self, _: Vec<Message>) {}

    fn send_snapshot(&self, _: Message, _: Arc<View>) -> bool {
        false
    }

    fn active_since(&self, _: u64) -> Option<Instant> {
        None
    }
}

//! The interface through which the transport gives messages to raft.

use std::future::Future;
use std::pin::Pin;

use etched_proto::raftpb::Message;

use crate::SnapshotBody;

/// Receives messages from peers, and reports about the delivery of sent messages.
///
/// Every function but [`Raft::receive_snapshot`] is called on network threads, [`Raft::report_unreachable`] and
/// [`Raft::report_snapshot`] also from inside [`send`](crate::Transport::send): none may wait, or call the transport
/// back.
pub trait Raft: Send + Sync + 'static {
    /// Hands a message to raft, which works on it later. It is addressed to this member and its sender was not
    /// removed; nothing else about it has been checked.
    ///
    /// # Errors
    /// It is dropped; the sender hears of it only when it came by POST.
    fn process(&self, message: Message) -> Result<(), MessageRefused>;

    /// Whether a member was removed from the cluster. Its messages are rejected, and it is notified of its removal.
    fn is_id_removed(&self, id: u64) -> bool;

    /// A text that tells this member's log from other logs with the same cluster id. Each request has it in a header.
    fn history(&self) -> Option<String> {
        None
    }

    /// Whether to serve a request of the member `from` with this header. It is empty for etcd. `from` is 0 if the
    /// request does not name its sender.
    fn accepts_history(&self, _from: u64, _history: &str, _peer_urls: &str) -> bool {
        true
    }

    /// A message to `id` was lost.
    fn report_unreachable(&self, id: u64);

    /// All streams with `id` are closed, and each of its URLs refuses connections. Repeated ten times a second.
    fn report_down(&self, id: u64);

    /// `id` has opened a stream for messages. Those in its previous stream may be lost.
    fn report_connected(&self, id: u64);

    /// Reports whether the peer `id` has accepted its snapshot.
    fn report_snapshot(&self, id: u64, sent: bool);

    /// The member `by` says that this one was removed from the cluster for good. May be called many times.
    fn report_removed(&self, by: u64);

    /// Keeps a database that a leader sends, then hands its MsgSnap to raft. The message has a snapshot with
    /// metadata, is addressed to this member, and its sender was not removed.
    ///
    /// The future is dropped if the connection closes, so it must be cancel-safe: partly written data must be harmless.
    ///
    /// # Errors
    /// The leader is told, and will try again.
    fn receive_snapshot(
        &self,
        message: Message,
        database: SnapshotBody,
    ) -> Pin<Box<dyn Future<Output = Result<(), SnapshotRefused>> + Send + '_>>;
}

/// A message that raft does not get.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MessageRefused {
    /// Its sender is no member any more.
    #[error("cannot process message from removed member")]
    Removed,
    /// It is for another member.
    #[error("cannot process message to mismatch member")]
    Mismatch,
    /// The receive queue is full.
    #[error("receiving buffer is full")]
    Full,
    /// The message is not allowed, or raft has stopped.
    #[error("{0}")]
    Other(String),
}

/// A snapshot that was not taken.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotRefused {
    /// The database could not be kept.
    #[error("failed to save KV snapshot ({0})")]
    Save(String),
    /// Raft does not want its message.
    #[error("failed to process raft message ({0})")]
    Process(String),
}

//! The interface through which the transport gives messages to raft.

use std::future::Future;
use std::pin::Pin;

use etched_proto::raftpb::Message;

use crate::SnapshotBody;

/// Receives messages from peers, and delivery reports for sent messages.
///
/// Every method except [`Raft::receive_snapshot`] is called on network threads. [`Raft::report_unreachable`] and
/// [`Raft::report_snapshot`] are also called from inside [`send`](crate::Transport::send). These methods must not block
/// or call back into the transport.
pub trait Raft: Send + Sync + 'static {
    /// Queues a message for raft. The message is addressed to the local member and its sender has not been removed;
    /// nothing else has been checked.
    ///
    /// # Errors
    /// The message is dropped. The sender is told only if the message arrived by POST.
    fn process(&self, message: Message) -> Result<(), MessageRefused>;

    /// Whether a member was removed from the cluster. Its messages are rejected, and it is notified of its removal.
    fn is_id_removed(&self, id: u64) -> bool;

    /// Returns a string that distinguishes the local raft log from other logs with the same cluster id. Every request
    /// carries it in a header.
    fn history(&self) -> Option<String> {
        None
    }

    /// Whether to serve a request from member `from` with this history header. The header is empty if the sender runs
    /// etcd. `from` is 0 if the request does not name its sender.
    fn accepts_history(&self, _from: u64, _history: &str, _peer_urls: &str) -> bool {
        true
    }

    /// A message to `id` was lost.
    fn report_unreachable(&self, id: u64);

    /// Reports that member `id` is down: it has no open streams, and all its URLs refuse connections. Called ten times
    /// a second while this lasts.
    fn report_down(&self, id: u64);

    /// Reports that member `id` has opened a new message stream. Messages queued on its previous stream may have been
    /// lost.
    fn report_connected(&self, id: u64);

    /// Reports whether the peer `id` has accepted its snapshot.
    fn report_snapshot(&self, id: u64, sent: bool);

    /// Member `by` reports that the local member was permanently removed from the cluster. May be called repeatedly.
    fn report_removed(&self, by: u64);

    /// Saves a database sent by a leader, then passes the `MsgSnap` to raft. The message contains snapshot metadata, is
    /// addressed to the local member, and its sender has not been removed.
    ///
    /// The future is dropped if the connection closes, so it must be cancel-safe: partially written data must be
    /// harmless.
    ///
    /// # Errors
    /// The error is reported to the leader, which retries.
    fn receive_snapshot(
        &self,
        message: Message,
        database: SnapshotBody,
    ) -> Pin<Box<dyn Future<Output = Result<(), SnapshotRefused>> + Send + '_>>;
}

/// The reason why a message was not passed to raft.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MessageRefused {
    /// The sender has been removed from the cluster.
    #[error("cannot process message from removed member")]
    Removed,
    /// The message is addressed to another member.
    #[error("cannot process message to mismatch member")]
    Mismatch,
    /// The receive queue is full.
    #[error("receiving buffer is full")]
    Full,
    /// The message is not allowed, or raft has stopped.
    #[error("{0}")]
    Other(String),
}

/// The reason why a snapshot was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotRefused {
    /// The database could not be saved.
    #[error("failed to save KV snapshot ({0})")]
    Save(String),
    /// Raft rejected the snapshot's message.
    #[error("failed to process raft message ({0})")]
    Process(String),
}

//! The events that other threads send to the raft thread, and the callers that wait for its responses.

use bytes::Bytes;
use etched_consensus::ConfChange;
use etched_proto::MemberId;
use etched_proto::raftpb::Message;
use tokio::sync::oneshot;

use etched_apply::fatal::Fatal;
use etched_apply::response::Outcome;

/// A client that waits for the outcome of a proposal, and its network thread.
#[derive(Debug)]
pub struct Waiter {
    pub thread: usize,
    pub sender: oneshot::Sender<Outcome>,
}

/// Input of the raft thread.
#[derive(Debug)]
pub enum Event {
    /// An entry to replicate. `id` is also in its header.
    Propose { id: u64, data: Bytes, waiter: Option<Waiter> },
    /// A client whose entry an earlier run has proposed. It is answered if this run applies the entry.
    Await { id: u64, waiter: Waiter },
    /// A membership change to replicate.
    Reconfigure { change: ConfChange, waiter: Waiter },
    /// Linearizable reads that wait for a read index.
    Read(ReadWaiter),
    /// Lease renewals that wait for a quorum to confirm the leader. They do not wait for apply.
    Renew(RenewalWaiter),
    /// A raft message of another member.
    Message(Box<Message>),
    /// A message to the given peer was lost.
    Unreachable(MemberId),
    /// The given peer's process appears to have exited.
    Down(MemberId),
    /// The given peer opened a new stream.
    Connected(MemberId),
    /// The round-trip time of a large probe to the given peer, or `None` if the probe was rejected.
    Probed(MemberId, Option<std::time::Duration>),
    /// A snapshot transfer to the given peer finished. The flag is true on success.
    SnapshotSent(MemberId, bool),
    /// Transfer leadership to the given member.
    Transfer(MemberId),
    /// Like `Transfer`, but prefers another member if the given one avoids leadership.
    Resign(MemberId),
    /// Requests the last log index of each member. The response is `None` if this member is not the leader.
    Matched(oneshot::Sender<Option<Vec<(MemberId, u64)>>>),
    /// Records up to this revision are visible in the database file.
    Flushed(etched_mvcc::Revision),
    /// All appends up to and including this sequence number are on disk.
    Persisted(u64),
    /// The log thread, the apply thread or a check of the store has failed, so the member must stop.
    Failed(Box<Fatal>),
    /// The compacted records have been removed from the database file, so these clients can get their responses.
    RecordsRemoved(Vec<Waiter>),
    /// The hash of a compaction has been computed, so the compacted records can be removed.
    HashDone,
    /// Something that the raft thread waits for may have happened.
    Wake,
    /// Shut down after a final checkpoint.
    Stop,
}

impl Event {
    /// Creates the event for an unreadable store. The event stops the member, so that it does not continue with bad
    /// data.
    pub(crate) fn unreadable(reason: String) -> Self {
        Self::Failed(Box::new(Fatal::Unreadable(reason)))
    }
}

/// Notified when the reads that a network thread started in one scheduler turn may proceed.
pub(crate) type ReadWaiter = oneshot::Sender<()>;

/// Receives the ids of the leases that unapplied log entries grant or revoke.
pub(crate) type RenewalWaiter = oneshot::Sender<Vec<i64>>;

//! The state of the raft thread, for other threads to read.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize};

/// The state of the raft thread that other threads can read.
#[derive(Debug, Default)]
pub struct RaftStatus {
    /// The current term, which never decreases.
    pub term: AtomicU64,
    /// The leader's ID, or 0 if there is none. Read it through `RaftHandle::leader`.
    pub leader: AtomicU64,
    /// When the last leader was lost, in nanoseconds since the start.
    pub(crate) leaderless_since: AtomicU64,
    /// When the leader was elected, in nanoseconds since the start.
    pub(crate) leader_elected_at: AtomicU64,
    /// Whether the last election was a fast failover: the leader was reported down, so the election did not wait for
    /// the election timeout.
    pub(crate) after_failover: AtomicBool,
    /// The commit index. The raft thread raises it before it passes the entries to apply.
    pub commit: AtomicU64,
    /// The term in which this member is the leader, or 0 if it is not the leader.
    pub(crate) leading_term: AtomicU64,
    /// The applied index. Invariant: `stored <= applied <= commit`, and none of these indexes ever decreases.
    pub applied: AtomicU64,
    /// Readers may see the changes of entries up to this index, although their batch is not finished.
    pub(crate) visible: AtomicU64,
    /// The changes of all entries up to this index have been queued for the flusher.
    pub(crate) handed_to_flusher: AtomicU64,
    /// The database file contains the changes of all entries up to this index.
    pub(crate) stored: AtomicU64,
    /// Bytes of the committed entries that are not applied yet.
    pub(crate) unapplied_bytes: AtomicUsize,
    pub pending: AtomicU64,
    pub(crate) wal_bytes: AtomicU64,
    /// Whether this member is a learner.
    pub is_learner: AtomicBool,
    /// See [`etched_consensus::Node::is_sole_leader`].
    pub(crate) is_sole_leader: AtomicBool,
    /// See `RaftHandle::lacks_wal`.
    pub(crate) lacks_wal: AtomicBool,
    /// Bytes of tombstones that fit into the database file, as of its last commit. The flusher updates this before
    /// `stored`.
    pub(crate) deletion_space: AtomicU64,
    /// Whether this member has proposed the NOSPACE alarm and no such alarm has been applied since.
    pub(crate) nospace_proposed: AtomicBool,
    /// Unix time of the last finished compaction; 0 before any.
    pub(crate) compacted_at: AtomicI64,
    /// Number of physical compactions, requested by local clients, whose old records have not been removed yet.
    pub(crate) removals_awaited: AtomicUsize,
    pub(crate) put_bytes: AtomicU64,
}

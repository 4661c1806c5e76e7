//! raft-rs over etcd's write-ahead log.
//!
//! ```text
//! propose, read_index ──> Node ──> advance ──> messages for peers
//! tick, step(message) ──┘  ^                ├─> committed entries, reads that may be answered (for the caller)
//!                          └── persisted <──┴─> Append ──> Writer: the log and its sync
//! ```
//! [`Node`] owns raft-rs's state machine and the in-memory tail of the log. Callers pass input to its methods, and
//! collect all results from [`Node::advance`] as an [`Output`]. This crate has no threads, no clock and no network.
//! [`Writer`] owns the WAL. The writer may run on another thread while the node continues. A single-member cluster has
//! no other work to do during a write, so it writes synchronously ([`Node::advance_inline`]). The public API exposes no
//! raft-rs types, and all messages use etcd's types.
//!
//! Invariants:
//! 1. An entry appears in [`Output::committed`] only after it is on the local disk (and on a quorum of disks).
//! 2. Entries are returned in index order, and only once. Entries that the database had already applied at startup are
//!    not returned.
//! 3. Before a database checkpoint at index A is made durable, [`Writer::sync_commit`] has persisted a hard state with
//!    commit >= A, so a restart never finds a database that is ahead of its WAL.
//! 4. A message that promises something (a vote, an appended entry) is sent only after the promise is on disk.
//! 5. A membership change appears in [`Output::committed`] only after the commit index on disk covers it, so a
//!    restarted member never reverts to the membership from before that change.
//! 6. Every message from a peer is validated before it reaches raft-rs ([`InvalidMessage`]), and no ReadIndex context
//!    is used twice.

mod check;
mod commits;
mod convert;
mod implied_commit;
mod log;
mod logger;
mod message;
mod node;
mod reads;
mod ready;
mod recover;
mod spilled_entries;
mod writer;

pub use check::InvalidMessage;
pub use convert::{ConfChange, ConfChangeKind, InvalidConfChange};
pub use etched_wal::{Entry, EntryKind};
pub use implied_commit::implied_hard_state;
pub use node::{
    APPEND_LATE, Binding, Config, DISK_STALL_MAX, FlowLimits, InitialState, Node, OFFERED_ROUNDS,
    Output, PeerProgress, Proposed, RESIGN_COOLDOWN_ROUNDS, ROUND_MIN, Role, SoftState,
    WINDOW_ROUNDS,
};
pub use reads::ReadState;
pub use recover::{force_new_cluster, keep_committed};
pub use spilled_entries::Spill;
pub use writer::{Append, Writer, mark_to_open_at};

/// etcd's default for `--snapshot-catchup-entries`.
pub const CATCH_UP_ENTRIES: usize = 5_000;

/// An error after which the node must be dropped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The write-ahead log failed. The state on disk is unknown, and the process must stop.
    #[error(transparent)]
    Wal(#[from] etched_wal::Error),
    /// raft-rs refused its configuration or input.
    #[error("raft: {0}")]
    Raft(#[from] raft::Error),
    /// The store has applied entries that the log does not have.
    #[error(
        "the database has applied index {applied}, but the write-ahead log ends at {last}: the log was replaced or \
         lost its tail"
    )]
    StoreAheadOfLog {
        /// The index of the database's last checkpoint.
        applied: u64,
        /// Last index of the log.
        last: u64,
    },
    /// A committed configuration change does not decode.
    #[error("entry {index} holds a configuration change that does not decode: {reason}")]
    BadConfChange {
        /// Index of the entry.
        index: u64,
        /// What is wrong with it.
        reason: String,
    },
}

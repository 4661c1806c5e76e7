//! raft-rs over etcd's write-ahead log.
//!
//! ```text
//! propose, read_index ──> Node ──> advance ──> messages for peers
//! tick, step(message) ──┘  ^                ├─> committed entries, reads that may be answered (for the caller)
//!                          └── persisted <──┴─> Append ──> Writer: the log and its sync
//! ```
//! [`Node`] owns raft-rs's state machine and the tail of the log in memory. Callers pass input to its functions, and
//! get all results from [`Node::advance`] as an [`Output`]. This crate has no threads, no clock and no network.
//! [`Writer`] owns the log on disk. It may run on another thread, while the node continues. A lone member has no other
//! work during a write, so it writes at once ([`Node::advance_inline`]). No type of raft-rs leaves this crate, and all
//! messages are etcd's.
//!
//! Invariants:
//! 1. An entry is in [`Output::committed`] only after it is on disk here (and on a quorum).
//! 2. Entries are returned in index order, each once, and none up to the index that the store had at the start.
//! 3. Before a checkpoint at index A is made durable, [`Writer::sync_commit`] has put a hard state with
//!    commit >= A on disk, so that a restart never finds a store that is ahead of its log.
//! 4. A message that promises something (a vote, an appended entry) is sent only after the promise is on disk.
//! 5. A membership change is in [`Output::committed`] only when the log's commit index on disk covers it, so a restart
//!    never begins with members from before it.
//! 6. No message from outside reaches raft-rs unchecked ([`InvalidMessage`]), and no context of a read is used twice.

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
mod spill;
mod writer;

pub use check::InvalidMessage;
pub use convert::{ConfChange, ConfChangeKind, InvalidConfChange};
pub use etched_wal::{Entry, EntryKind};
pub use implied_commit::implied_hard_state;
pub use node::{
    Binding, Config, DISK_STALL_MAX, FlowLimits, InitialState, Node, Output, PeerProgress,
    Proposed, Role, SoftState,
};
pub use reads::ReadState;
pub use recover::{force_new_cluster, keep_committed};
pub use spill::Spill;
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
        "the store has applied index {applied}, but the write-ahead log ends at {last}: the log was \
         replaced or lost its tail"
    )]
    StoreAheadOfLog {
        /// Index that the store's checkpoint covers.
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

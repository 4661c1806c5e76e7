//! Errors that end a member while it applies entries.

/// An error after which the member must not continue. The process stops with this line.
#[derive(Debug, thiserror::Error)]
pub enum Fatal {
    /// A committed entry cannot be decoded.
    #[error("entry {index} of the log does not decode: {reason}")]
    BadEntry { index: u64, reason: String },
    /// A committed entry changes something that this version does not know.
    #[error(
        "entry {index} of the log holds request {field}, which this version does not know: a newer one wrote it"
    )]
    UnknownRequest { index: u64, field: u32 },
    /// The store's file failed while an entry was applied.
    #[error("entry {index} of the log cannot be applied: {reason}")]
    Store { index: u64, reason: String },
    /// A check found that the store's file is damaged.
    #[error("the store cannot be read: {0}")]
    Unreadable(String),
    /// The data do not fit those of the other members. The text has the cause.
    #[error("{0}")]
    Unfit(String),
    /// A thread has panicked, in a program that goes on after a panic.
    #[error("the thread {0} panicked")]
    Panic(&'static str),
    /// An error of raft or its log.
    #[error(transparent)]
    Consensus(#[from] etched_consensus::Error),
}

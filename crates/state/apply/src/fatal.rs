//! Errors during apply that stop the member.

/// An error after which the member must not continue. The process exits with this message.
#[derive(Debug, thiserror::Error)]
pub enum Fatal {
    /// A committed entry cannot be decoded.
    #[error("entry {index} of the log does not decode: {reason}")]
    BadEntry { index: u64, reason: String },
    /// A committed entry contains a request that this version does not know.
    #[error(
        "entry {index} of the log holds request {field}, which this version does not know: a newer version wrote it"
    )]
    UnknownRequest { index: u64, field: u32 },
    /// Accessing the database file failed while applying an entry.
    #[error("entry {index} of the log cannot be applied: {reason}")]
    Store { index: u64, reason: String },
    /// A check found that the database file is corrupt.
    #[error("the database cannot be read: {0}")]
    Unreadable(String),
    /// The local data is inconsistent with the other members. The message gives the cause.
    #[error("{0}")]
    Unfit(String),
    /// A thread panicked in a program that does not abort on panic.
    #[error("the thread {0} panicked")]
    Panic(&'static str),
    /// An error from raft or the WAL.
    #[error(transparent)]
    Consensus(#[from] etched_consensus::Error),
}

//! The reasons why keys cannot be read or written.

use std::io;

use bytes::Bytes;
use etched_client::is_too_large;
use tonic::Status;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Cluster(#[from] etched_client::Error),
    #[error("the cluster has compacted this revision")]
    Compacted,
    #[error("the cluster has not reached this revision")]
    FutureRevision,
    #[error("the request is too large for the cluster")]
    TooLarge,
    #[error("a lease ended while its keys were written")]
    NoLease,
    #[error("the cluster did not confirm that it has sent all changes")]
    Unconfirmed,
    #[error("the cluster has compacted revision {0}, at which it was compared: compare again")]
    PreviewCompacted(i64),
    #[error(
        "key \"{}\" was changed after revision {revision} of the cluster: compare again",
        key.escape_ascii()
    )]
    Changed { key: Bytes, revision: i64 },
    #[error(
        "key \"{}\" is too large for a transaction, so writing it could overwrite a concurrent write",
        key.escape_ascii()
    )]
    ValueTooLarge { key: Bytes },
    #[error(
        "key \"{}\" was written without a transaction, and replaced a concurrent write, which revision {revision} still has",
        key.escape_ascii()
    )]
    Overwrote { key: Bytes, revision: i64 },
    #[error("the changes do not fit into one transaction of this cluster")]
    NotAtomic,
    /// A file of keys is invalid. Lines count from 1.
    #[error("line {line}: {reason}")]
    File { line: usize, reason: String },
    /// The caller's source of keys has failed.
    #[error("{0}")]
    Source(String),
    #[error("cannot use a temporary file in {dir}: {0}", dir = std::env::temp_dir().display())]
    Scratch(io::Error),
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        match status.message() {
            "etcdserver: mvcc: required revision has been compacted" => Self::Compacted,
            "etcdserver: mvcc: required revision is a future revision" => Self::FutureRevision,
            "etcdserver: requested lease not found" => Self::NoLease,
            _ if is_too_large(&status) => Self::TooLarge,
            _ => Self::Cluster(status.into()),
        }
    }
}

//! The errors of connections between members.

use std::io;

use http::StatusCode;

use crate::DecodeError;

/// A peer that could not be reached, or did not do what it was asked.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A peer URL is invalid.
    #[error("{0}")]
    Url(String),
    /// The connection could not be made, or broke.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The peer's HTTP cannot be understood, or the connection broke inside it.
    #[error("{}", with_source(.0))]
    Http(#[from] hyper::Error),
    /// No connection, or no response, in time.
    #[error("{0} timed out")]
    Timeout(&'static str),
    /// A stream that cannot be decoded.
    #[error("{0}")]
    Decode(#[from] DecodeError),
    /// The peer's version and this one's have no common cluster version.
    #[error("incompatible version")]
    IncompatibleVersion,
    /// The peer is of another cluster.
    #[error("cluster ID mismatch")]
    ClusterIdMismatch,
    /// The request for the member with this id has reached another one, or a copy with another history.
    #[error("another server than the member {0:x} has its address")]
    OtherMember(u64),
    /// The response names no member, and the stream of the member with this id is not open at its address.
    #[error("the server at this address is not known to be the member {0:x}")]
    Unidentified(u64),
    /// The peer knows this member as removed.
    #[error("the member has been permanently removed from the cluster")]
    Removed,
    /// The peer does not know this member (yet).
    #[error("peer {peer:x} failed to find local node {local:x}")]
    Unknown {
        /// Who was asked.
        peer: u64,
        /// This member.
        local: u64,
    },
    /// Status 412 with an unknown reason.
    #[error("unhandled error {0:?} when precondition failed")]
    Precondition(String),
    /// Any other answer.
    #[error("unexpected http status {0}")]
    Status(StatusCode),
    /// The snapshot is shorter or longer than its announced size.
    #[error("the snapshot has not the size that it should have")]
    Size,
    /// The response to a probe is malformed.
    #[error("the answer to a probe cannot be read")]
    Probe,
}

/// Appends the source of the error, because hyper's own text names only the operation that failed.
fn with_source(error: &hyper::Error) -> String {
    match std::error::Error::source(error) {
        Some(source) => format!("{error}: {source}"),
        None => error.to_string(),
    }
}

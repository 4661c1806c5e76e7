//! The errors of connections between members.

use std::io;

use etched_proto::MemberId;
use http::StatusCode;

use crate::DecodeError;

/// A failure to reach a peer, or a failed request to one.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A peer URL is invalid.
    #[error("{0}")]
    Url(String),
    /// The connection could not be made, or broke.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The peer sent invalid HTTP, or the connection broke in the middle of a message.
    #[error("{}", with_source(.0))]
    Http(#[from] hyper::Error),
    /// The connection or the response timed out.
    #[error("{0} timed out")]
    Timeout(&'static str),
    /// A stream that cannot be decoded.
    #[error("{0}")]
    Decode(#[from] DecodeError),
    /// The peer and the local member support no common cluster version.
    #[error("incompatible version")]
    IncompatibleVersion,
    /// The peer belongs to another cluster.
    #[error("cluster ID mismatch")]
    ClusterIdMismatch,
    /// A request for the member with this id reached a different member, or a copy of that member with a different raft
    /// history.
    #[error("another server than the member {0:x} has its address")]
    OtherMember(u64),
    /// The responder could not be verified as the member with this id. The response carries no member id, and that
    /// member has no raft stream open at the address.
    #[error("the server at this address is not known to be the member {0:x}")]
    Unidentified(u64),
    /// The peer reports that the local member was removed.
    #[error("the member has been permanently removed from the cluster")]
    Removed,
    /// The peer does not know the local member, possibly because the peer has not yet applied the entry that adds the
    /// local member.
    #[error("peer {peer:x} failed to find local node {local:x}")]
    Unknown {
        /// The id of the peer.
        peer: u64,
        /// The id of the local member.
        local: MemberId,
    },
    /// Status 412 with an unknown reason.
    #[error("unhandled error {0:?} when precondition failed")]
    Precondition(String),
    /// Any other HTTP status.
    #[error("unexpected http status {0}")]
    Status(StatusCode),
    /// The snapshot is shorter or longer than its announced size.
    #[error("the snapshot does not have the announced size")]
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

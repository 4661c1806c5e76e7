//! The requests that this crate sends, as a trait, because a command and the console keep their connections and word
//! their errors differently.

use etched_proto::etcdserverpb as pb;

/// An error after which a different request can succeed. The rejected request had no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection {
    /// The revision was compacted.
    Compacted,
    /// The request or its response exceeds a limit.
    TooLarge,
    /// A put names a lease that has ended.
    NoLease,
}

/// A connection to a cluster. It may repeat reads, but must not repeat a write whose outcome is unknown.
pub trait Cluster: Sync {
    type Error: Send;

    /// Classifies an error.
    fn rejection(error: &Self::Error) -> Option<Rejection>;

    /// Reads from the cluster. A response over `bytes_max` is [`Rejection::TooLarge`].
    fn range(
        &self,
        request: pb::RangeRequest,
        bytes_max: usize,
    ) -> impl Future<Output = Result<pb::RangeResponse, Self::Error>> + Send;

    /// Runs a transaction that only reads.
    fn read_txn(
        &self,
        request: pb::TxnRequest,
    ) -> impl Future<Output = Result<pb::TxnResponse, Self::Error>> + Send;

    fn write_txn(
        &self,
        request: pb::TxnRequest,
    ) -> impl Future<Output = Result<pb::TxnResponse, Self::Error>> + Send;

    /// Whether a lease still exists.
    fn has_lease(&self, id: i64) -> impl Future<Output = Result<bool, Self::Error>> + Send;
}

//! The errors of calls on the store.
//!
//! When the store rejects a request, the client receives the message and status code of `etched_apply::error::Error`,
//! not the message defined here.

use crate::record::RecordsError;

/// Why a request was refused or failed.
///
/// A refused write has changed no revision, no record and no lease.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The requested revision is below the compact revision.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// The requested revision is above the current revision.
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    /// `ignore_value` or `ignore_lease` is set for a key that does not exist, or an operation is empty.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// The put refers to a lease that does not exist.
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    /// Validation: a request or a compare has no key.
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    /// Validation: `ignore_value` is set together with a value.
    #[error("etcdserver: value is provided")]
    ValueProvided,
    /// Validation: `ignore_lease` is set together with a lease.
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    /// Validation: the sort order or target is unknown.
    #[error("etcdserver: invalid sort option")]
    InvalidSortOption,
    /// Validation: the transaction has too many operations.
    #[error("etcdserver: too many operations in txn request")]
    TooManyOperations,
    /// Validation: a branch writes a key twice.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    /// Validation: a RangeStream request asks for an order other than key order.
    #[error("RangeStream does not support custom sort orders")]
    StreamSorted,
    /// Validation: a RangeStream request filters by create or mod revision.
    #[error("RangeStream does not support revision filters")]
    StreamFiltered,
    /// An operation in the chosen branch is empty. etcd's API rejects such a request and etcd's apply code panics on
    /// it, so no running cluster has such a log entry. etched rejects the whole transaction.
    #[error("etcdserver: empty operation in txn")]
    EmptyOperation,
    /// The chosen branch sorts by an unknown target. As with [`Error::EmptyOperation`], etcd's API rejects such a
    /// request and etcd's apply code panics on it.
    #[error("etcdserver: unknown sort target in txn")]
    UnknownSortTarget,
    /// The chosen branch deletes a key and then puts it with `ignore_value` or `ignore_lease`. etcd accepts such a
    /// request, because its duplicate key check ignores a deletion whose range end is a single zero byte. etcd then
    /// panics when it applies the entry, and again at every restart. In etched, [`check::txn`](crate::check::txn)
    /// prevents the request from being proposed, and apply rejects the whole transaction.
    #[error("etcdserver: txn deletes a key whose value or lease it then keeps")]
    KeptKeyDeleted,
    /// The store no longer has an index, see [`Reader::release_index`](crate::Reader::release_index).
    #[error("etcdserver: server stopped")]
    Released,
    /// Records cannot be read from the database file. If a write fails with this error, the process must stop, because
    /// a committed entry cannot be applied.
    #[error(transparent)]
    Records(#[from] RecordsError),
}

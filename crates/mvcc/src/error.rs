//! The errors of calls on the store.
//!
//! When the store refuses a request, the client gets the text and the code of `etched_apply::error::Error`, not the
//! text here.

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
    /// The put names a lease that does not exist.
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
    /// An operation of the chosen branch has no content. etcd's API refuses this and its apply panics on it, so no
    /// running cluster has such an entry. Here the whole transaction is refused.
    #[error("etcdserver: empty operation in txn")]
    EmptyOperation,
    /// The chosen branch sorts by a target that does not exist. As with [`Error::EmptyOperation`], etcd's API refuses
    /// this and its apply panics on it.
    #[error("etcdserver: unknown sort target in txn")]
    UnknownSortTarget,
    /// The chosen branch deletes a key and then puts it with `ignore_value` or `ignore_lease`. etcd accepts this,
    /// because its check for duplicate keys ignores a deletion whose range end is one zero byte. Then apply panics,
    /// also at each restart. [`check::txn`](crate::check::txn) refuses to propose this, and apply refuses the whole
    /// transaction.
    #[error("etcdserver: txn deletes a key whose value or lease it then keeps")]
    KeptKeyDeleted,
    /// Records cannot be read from the store's file. If a write meets this error, the process must stop, because a
    /// committed entry cannot be applied.
    #[error(transparent)]
    Records(#[from] RecordsError),
}

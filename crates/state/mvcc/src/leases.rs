//! The calls that the store makes to the lessor while it applies writes.

use bytes::Bytes;

/// The lessor operations that writes need: checking that a lease exists, and attaching and detaching keys.
///
/// The store makes these calls in the same order as etcd, so the lessor ends up in the same state.
pub trait Leases {
    /// Whether a lease with this id has been granted and not revoked.
    fn exists(&self, id: i64) -> bool;

    /// The lease of `key`, or 0 if it has none.
    fn lease_of(&self, key: &[u8]) -> i64;

    /// Attaches `key` to the lease `id`, which is never 0. The lease exists, with one exception: a put with
    /// `ignore_lease` can inherit a lease that has since been revoked. In that case, this call must do nothing.
    fn attach(&mut self, key: &Bytes, id: i64);

    /// Detaches `key` from the lease `id`.
    fn detach(&mut self, key: &[u8], id: i64);
}

//! Guarded writes: transactions that take effect only if none of their keys has changed since it was read.
//!
//! The guard is the key's mod revision, so it does not grow with the value. A value can still be so close to the
//! cluster's request limit that no guard fits beside it. Such a write is [`Outcome::TooLarge`].

use bytes::Bytes;
use etched_proto::etcdserverpb as pb;

use crate::cluster::{Cluster, Rejection};
use crate::compare::Difference;

use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;

/// The most bytes that one write adds to a transaction, besides its value and two copies of its key.
const WRITE_OVERHEAD_BYTES: usize = 64;
/// Room for the request ID and the user name, which the server adds before it checks the size.
const HEADER_BYTES: usize = 512;

/// A put or a deletion of one key.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Write {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The new value, or `None` to delete the key.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub value: Option<Bytes>,
    /// The new lease, which is 0 for none. With `None`, an existing key keeps its lease.
    #[prost(int64, optional, tag = "3")]
    pub lease: Option<i64>,
    /// The mod revision that the key must have, or 0 if it must not exist.
    #[prost(int64, tag = "4")]
    pub expected: i64,
}

/// The result of a transaction. Unless it is `Written`, nothing has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Written {
        revision: i64,
    },
    /// A key does not have the expected mod revision.
    Conflict,
    TooLarge,
    NoLease,
}

/// The cluster's limits for one transaction. No request reveals them.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The server's `--max-txn-ops`.
    pub operations: usize,
    /// The server's `--max-request-bytes`.
    pub bytes: usize,
}

/// The size of a transaction that is being filled.
#[derive(Debug, Default)]
pub(crate) struct Fill {
    operations: usize,
    bytes: usize,
}

impl Default for Limits {
    /// etcd's defaults.
    fn default() -> Self {
        Self { operations: 128, bytes: 1536 << 10 }
    }
}

impl Fill {
    /// Adds a write, and returns whether it begins a new transaction.
    pub(crate) fn add(&mut self, write: &Write, limits: Limits) -> bool {
        let value = write.value.as_ref().map_or(0, Bytes::len);
        let bytes = 2 * write.key.len() + value + WRITE_OVERHEAD_BYTES;
        let is_first = self.operations == 0
            || self.operations >= limits.operations
            || self.bytes + bytes > limits.bytes;
        if is_first {
            *self = Self { operations: 0, bytes: HEADER_BYTES };
        }
        self.operations += 1;
        self.bytes += bytes;
        is_first
    }
}

impl From<Difference> for Write {
    /// The write that leads from the cluster's state `old` to the state `new`.
    fn from(difference: Difference) -> Self {
        Self {
            key: difference.kv().key.clone(),
            expected: difference.old.map_or(0, |kv| kv.mod_revision),
            lease: difference.new.as_ref().map(|kv| kv.lease),
            value: difference.new.map(|kv| kv.value),
        }
    }
}

impl Write {
    fn guard(&self) -> pb::Compare {
        pb::Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: self.key.clone(),
            target_union: Some(TargetUnion::ModRevision(self.expected)),
            ..Default::default()
        }
    }

    /// Returns the put, unless this is a deletion.
    pub(crate) fn put(&self) -> Option<pb::PutRequest> {
        Some(pb::PutRequest {
            key: self.key.clone(),
            value: self.value.clone()?,
            lease: self.lease.unwrap_or(0),
            ignore_lease: self.lease.is_none() && self.expected != 0,
            ..Default::default()
        })
    }

    fn operation(&self) -> pb::RequestOp {
        let delete = || {
            let key = self.key.clone();
            Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
        };
        pb::RequestOp { request: Some(self.put().map_or_else(delete, Request::RequestPut)) }
    }
}

fn transaction(writes: &[Write]) -> pb::TxnRequest {
    pb::TxnRequest {
        compare: writes.iter().map(Write::guard).collect(),
        success: writes.iter().map(Write::operation).collect(),
        failure: Vec::new(),
    }
}

/// Makes all writes in one transaction, or none of them.
///
/// # Errors
/// The cluster's error, after which the outcome may be unknown.
pub async fn write<C: Cluster>(cluster: &C, writes: &[Write]) -> Result<Outcome, C::Error> {
    match cluster.write_txn(transaction(writes)).await {
        Ok(response) if response.succeeded => {
            Ok(Outcome::Written { revision: response.header.unwrap_or_default().revision })
        }
        Ok(_) => Ok(Outcome::Conflict),
        Err(error) => match C::rejection(&error) {
            Some(Rejection::TooLarge) => Ok(Outcome::TooLarge),
            Some(Rejection::NoLease) => Ok(Outcome::NoLease),
            _ => Err(error),
        },
    }
}

/// Makes each write that the cluster accepts, in few transactions, and returns the outcome of each.
///
/// # Errors
/// The cluster's error. Some writes may have been made.
pub async fn write_each<C: Cluster>(
    cluster: &C,
    mut writes: &[Write],
) -> Result<Vec<Outcome>, C::Error> {
    let mut outcomes = Vec::new();
    let mut limits = Limits::default();
    while !writes.is_empty() {
        let mut fill = Fill::default();
        let mut starts = (0..writes.len()).filter(|at| fill.add(&writes[*at], limits));
        let (batch, rest) = writes.split_at(starts.nth(1).unwrap_or(writes.len()));
        let outcome = write(cluster, batch).await?;
        if batch.len() > 1 && !matches!(outcome, Outcome::Written { .. }) {
            limits.operations = batch.len() / 2;
            continue;
        }
        outcomes.extend(std::iter::repeat_n(outcome, batch.len()));
        writes = rest;
    }
    Ok(outcomes)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    #[test]
    fn estimated_size_covers_the_encoded_transaction() {
        for (key, value) in [(1, 0), (200, 200), (3 << 20, 3 << 20)] {
            let write = Write {
                key: vec![1; key].into(),
                value: Some(vec![1; value].into()),
                lease: Some(-1),
                expected: i64::MAX,
            };
            let mut fill = Fill::default();
            fill.add(&write, Limits::default());
            assert!(transaction(&[write]).encoded_len() <= fill.bytes - HEADER_BYTES);
        }
    }

    #[test]
    fn transaction_is_filled_up_to_either_limit() {
        let starts = |count: usize, bytes: usize| {
            let write = Write { value: Some(vec![0; bytes].into()), ..Write::default() };
            let mut fill = Fill::default();
            (0..count).filter(|_| fill.add(&write, Limits::default())).collect::<Vec<_>>()
        };
        assert_eq!(starts(257, 1), [0, 128, 256]);
        assert_eq!(starts(4, 500 << 10), [0, 3]);
        assert_eq!(starts(2, 2 << 20), [0, 1]);
    }
}

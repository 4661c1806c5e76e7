//! The requests used to restore keys into a running cluster.

use bytes::Bytes;
use etched_client::is_too_large;
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::KeyValue;

use super::{ClusterError, Session};
use crate::changes::KeyRange;
use crate::difference::Difference;

use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use pb::response_op::Response;

/// Maximum number of keys per response. etcd limits a response only by key count, and a value can exceed a megabyte.
const PAGE_KEYS: i64 = 100;
/// etcd's response if the lease still exists.
const LEASE_EXISTS: &str = "etcdserver: lease already exists";

/// One page of a range read, sorted by key.
pub(crate) struct Page {
    pub(crate) rows: Vec<KeyValue>,
    /// Where the next page begins, if there is one.
    pub(crate) next: Option<Bytes>,
    /// The revision that was read.
    pub(crate) revision: i64,
}

/// The result of a transaction.
pub(crate) enum TxnOutcome {
    Applied,
    /// Nothing was written, because this key has changed since it was read.
    Conflict(Bytes),
    /// Nothing was written, because the transaction is too large.
    TooLarge,
}

impl Session {
    /// Reads one page of keys, starting at `first`. A `revision` of 0 means the current revision.
    pub(crate) async fn page(
        &self,
        keys: &KeyRange,
        first: Bytes,
        revision: i64,
    ) -> Result<Page, ClusterError> {
        let request = pb::RangeRequest {
            key: first,
            range_end: keys.range_end(),
            revision,
            limit: PAGE_KEYS,
            ..Default::default()
        };
        let outcome = self.channel.kv().range(request).await?.into_inner();
        let last = outcome.kvs.last().filter(|_| outcome.more);
        Ok(Page {
            next: last.map(|kv| [&*kv.key, &[0]].concat().into()),
            rows: outcome.kvs,
            revision: if revision > 0 {
                revision
            } else {
                outcome.header.unwrap_or_default().revision
            },
        })
    }

    /// Writes the new values of all keys in one transaction. With `allows_large_values`, a single key that is too large
    /// for that is written without one.
    pub(crate) async fn apply_differences(
        &self,
        differences: &[Difference],
        allows_large_values: bool,
    ) -> Result<TxnOutcome, ClusterError> {
        let expected_revision =
            |difference: &Difference| difference.old.as_ref().map_or(0, |kv| kv.mod_revision);
        let operation = |request| pb::RequestOp { request: Some(request) };
        let unchanged = differences.iter().map(|difference| pb::Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: difference.kv().key.clone(),
            target_union: Some(TargetUnion::ModRevision(expected_revision(difference))),
            ..Default::default()
        });
        let now = differences.iter().map(|difference| {
            let key = difference.kv().key.clone();
            operation(Request::RequestRange(pb::RangeRequest {
                key,
                keys_only: true,
                ..Default::default()
            }))
        });
        let request = pb::TxnRequest {
            compare: unchanged.collect(),
            success: differences.iter().map(|change| operation(request(change))).collect(),
            failure: now.collect(),
        };
        let outcome = match (self.channel.kv().txn(request).await, differences) {
            (Err(status), [one]) if allows_large_values && is_too_large(&status) => {
                return self.apply_without_txn(one, expected_revision(one)).await;
            }
            (Err(status), _) if is_too_large(&status) => return Ok(TxnOutcome::TooLarge),
            (outcome, _) => outcome?.into_inner(),
        };
        if outcome.succeeded {
            return Ok(TxnOutcome::Applied);
        }
        let mod_revision = |op: &pb::ResponseOp| match &op.response {
            Some(Response::ResponseRange(range)) => {
                range.kvs.first().map_or(0, |kv| kv.mod_revision)
            }
            _ => 0,
        };
        let mut results = differences.iter().zip(&outcome.responses);
        let changed =
            results.find(|(difference, op)| expected_revision(difference) != mod_revision(op));
        let changed = changed.map(|(difference, _)| difference).or(differences.first());
        Ok(changed.map_or(TxnOutcome::Applied, |difference| {
            TxnOutcome::Conflict(difference.kv().key.clone())
        }))
    }

    /// Writes a key whose value is too large to fit in one request together with a comparison. `expected_revision` is the key's
    /// expected mod revision.
    async fn apply_without_txn(
        &self,
        difference: &Difference,
        expected_revision: i64,
    ) -> Result<TxnOutcome, ClusterError> {
        let key = difference.kv().key.clone();
        let mut client = self.channel.kv();
        let now = pb::RangeRequest { key: key.clone(), keys_only: true, ..Default::default() };
        if client.range(now).await?.into_inner().kvs.first().map_or(0, |kv| kv.mod_revision)
            != expected_revision
        {
            return Ok(TxnOutcome::Conflict(key));
        }
        let Request::RequestPut(put) = request(difference) else {
            client.delete_range(pb::DeleteRangeRequest { key, ..Default::default() }).await?;
            return Ok(TxnOutcome::Applied);
        };
        match client.put(put.clone()).await {
            // The value and the lease do not fit in one request, so the lease was originally attached by a separate
            // request. Do the same here.
            Err(status) if is_too_large(&status) && put.lease != 0 => {
                let attach = pb::PutRequest {
                    key,
                    lease: put.lease,
                    ignore_value: true,
                    ..Default::default()
                };
                client.put(pb::PutRequest { lease: 0, ..put }).await?;
                client.put(attach).await?;
            }
            outcome => drop(outcome?),
        }
        Ok(TxnOutcome::Applied)
    }

    /// Grants a lease with this ID, unless it still exists.
    pub(crate) async fn grant(&self, id: i64, ttl: i64) -> Result<(), ClusterError> {
        match self.channel.lease().lease_grant(pb::LeaseGrantRequest { ttl, id }).await {
            Err(status) if status.message() == LEASE_EXISTS => Ok(()),
            granted => Ok(granted.map(drop)?),
        }
    }
}

fn request(difference: &Difference) -> Request {
    let key = difference.kv().key.clone();
    match &difference.new {
        Some(kv) => Request::RequestPut(pb::PutRequest {
            key,
            value: kv.value.clone(),
            lease: kv.lease,
            ..Default::default()
        }),
        None => Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() }),
    }
}

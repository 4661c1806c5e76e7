//! The requests of a restore into a running cluster.

use bytes::Bytes;
use etched_client::is_too_large;
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::KeyValue;

use super::{ClusterError, Session};
use crate::changes::Keys;
use crate::difference::Difference;

use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use pb::response_op::Response;

/// Keys in one response. etcd limits a response only by its number of keys, and a value can have more than a megabyte.
const PAGE_KEYS: i64 = 100;
/// etcd's response if the lease still exists.
const LEASE_EXISTS: &str = "etcdserver: lease already exists";

/// Some keys of the cluster in their order.
pub(crate) struct Page {
    pub(crate) rows: Vec<KeyValue>,
    /// Where the next page begins, if there is one.
    pub(crate) next: Option<Bytes>,
    /// The revision that was read.
    pub(crate) revision: i64,
}

/// The result of a transaction.
pub(crate) enum Changed {
    All,
    /// Nothing has changed, because this key is not as it was read.
    Conflict(Bytes),
    /// Nothing has changed, and the cluster accepts only fewer keys at a time. Never for one key.
    TooLarge,
}

impl Session {
    /// The keys from `first` on at a revision; 0 is the present one.
    pub(crate) async fn page(
        &self,
        keys: &Keys,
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
        let told = self.channel.kv().range(request).await?.into_inner();
        let last = told.kvs.last().filter(|_| told.more);
        Ok(Page {
            next: last.map(|kv| [&*kv.key, &[0]].concat().into()),
            rows: told.kvs,
            revision: if revision > 0 {
                revision
            } else {
                told.header.unwrap_or_default().revision
            },
        })
    }

    /// Gives all keys their new values in one transaction.
    pub(crate) async fn change(&self, differences: &[Difference]) -> Result<Changed, ClusterError> {
        let seen =
            |difference: &Difference| difference.old.as_ref().map_or(0, |kv| kv.mod_revision);
        let operation = |request| pb::RequestOp { request: Some(request) };
        let unchanged = differences.iter().map(|difference| pb::Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: difference.kv().key.clone(),
            target_union: Some(TargetUnion::ModRevision(seen(difference))),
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
        let told = match (self.channel.kv().txn(request).await, differences) {
            (Err(status), [one]) if is_too_large(&status) => {
                return self.change_alone(one, seen(one)).await;
            }
            (Err(status), _) if is_too_large(&status) => return Ok(Changed::TooLarge),
            (told, _) => told?.into_inner(),
        };
        if told.succeeded {
            return Ok(Changed::All);
        }
        let mod_revision = |answer: &pb::ResponseOp| match &answer.response {
            Some(Response::ResponseRange(range)) => {
                range.kvs.first().map_or(0, |kv| kv.mod_revision)
            }
            _ => 0,
        };
        let mut both = differences.iter().zip(&told.responses);
        let changed = both.find(|(difference, answer)| seen(difference) != mod_revision(answer));
        let changed = changed.map(|(difference, _)| difference).or(differences.first());
        Ok(changed
            .map_or(Changed::All, |difference| Changed::Conflict(difference.kv().key.clone())))
    }

    /// Changes a key that leaves no space for a comparison in the same request. `seen` is the revision that it must have.
    async fn change_alone(
        &self,
        difference: &Difference,
        seen: i64,
    ) -> Result<Changed, ClusterError> {
        let (key, mut client) = (difference.kv().key.clone(), self.channel.kv());
        let now = pb::RangeRequest { key: key.clone(), keys_only: true, ..Default::default() };
        if client.range(now).await?.into_inner().kvs.first().map_or(0, |kv| kv.mod_revision) != seen
        {
            return Ok(Changed::Conflict(key));
        }
        let Request::RequestPut(put) = request(difference) else {
            client.delete_range(pb::DeleteRangeRequest { key, ..Default::default() }).await?;
            return Ok(Changed::All);
        };
        match client.put(put.clone()).await {
            // The key got its lease by a request without the value.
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
            told => drop(told?),
        }
        Ok(Changed::All)
    }

    /// Grants a lease again, if it has ended.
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

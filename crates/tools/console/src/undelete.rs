//! Restores deleted keys under a prefix, page by page. These are the keys that existed at a given revision and no
//! longer exist.
//!
//! The preview and the writes compare the same two revisions, so only what the user has seen is written. Existing keys
//! are never changed. A restored key is reattached to its old lease. If that lease has expired, the key stays deleted,
//! because a lock key without a lease would hold the lock forever.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use etched_backup::locks::may_be_lock;
use etched_proto::etcdserverpb as pb;
use etched_proto::keys::prefix_start;
use etched_proto::mvccpb::KeyValue;
use serde::{Deserialize, Serialize};

use crate::change::{compare_mod_revision, put_without_txn};
use crate::cluster::require_leader;
use crate::error::StoreError;
use crate::keys::Key;
use crate::leases;
use crate::scan::{Cursor, Scan, next_key};
use crate::store::Store;

/// Maximum number of puts and bytes per transaction. A larger value gets a separate transaction.
const PUTS_MAX: usize = 100;
const BYTES_MAX: usize = 1 << 20;
/// Maximum number of keys per keys-only read, when checking which keys exist.
const NAMES_MAX: i64 = 2_000;

#[derive(Debug, Deserialize)]
pub(crate) struct Undelete {
    #[serde(flatten)]
    scan: Scan,
    /// The cluster revision that the preview compares against, or 0 when requesting its first page.
    #[serde(default)]
    shown: i64,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct Undeleted {
    /// The keys that would be restored, or that were restored.
    keys: Vec<Key>,
    /// The number of keys skipped because they exist. `without_lease` counts the keys skipped because they were locks
    /// or their lease has expired.
    existing: usize,
    without_lease: usize,
    shown: i64,
    left: i64,
    next: Option<Cursor>,
}

/// Returns the next page of the preview. If `write` is set, also restores the keys on that page.
///
/// # Errors
/// [`StoreError`]. Some of the page's keys may already have been restored.
pub(crate) async fn undelete(
    store: &Store,
    Undelete { scan, shown }: &Undelete,
    write: bool,
) -> Result<Undeleted, StoreError> {
    if scan.revision <= 0 || write && *shown <= 0 {
        return Err(StoreError::BadRequest("the revision must be a positive number"));
    }
    require_leader(store).await?;
    let now = pb::RangeRequest {
        key: prefix_start(&scan.prefix.0),
        count_only: true,
        ..Default::default()
    };
    let shown = match *shown {
        ..=0 => store.range_from_cluster(now).await?.header.unwrap_or_default().revision,
        shown => shown,
    };
    let page = scan.page(store, true).await?;
    let existing = existing_keys(store, &page.kvs, shown).await?;
    let mut result = Undeleted { shown, left: page.left, next: page.next, ..Undeleted::default() };
    let mut missing = Vec::new();
    let mut leases = BTreeMap::from([(0, true)]);
    for kv in page.kvs {
        if existing.contains(&kv.key) {
            result.existing += 1;
            continue;
        }
        if let Entry::Vacant(unknown) = leases.entry(kv.lease) {
            unknown.insert(leases::exists(store, kv.lease).await?);
        }
        // Do not restore locks, because the former holder would not know that it holds the lock again.
        let is_lock = may_be_lock(&kv);
        if leases[&kv.lease] && !is_lock { missing.push(kv) } else { result.without_lease += 1 }
    }
    if write {
        create_all(store, &missing, &mut result).await?;
    } else {
        result.keys = missing.into_iter().map(|kv| Key(kv.key)).collect();
    }
    Ok(result)
}

/// Returns the subset of these keys that exists at a revision.
async fn existing_keys(
    store: &Store,
    kvs: &[KeyValue],
    revision: i64,
) -> Result<BTreeSet<Bytes>, StoreError> {
    let mut found = BTreeSet::new();
    let mut rest = kvs;
    while let (Some(first), Some(last)) = (rest.first(), rest.last()) {
        let request = pb::RangeRequest {
            key: first.key.clone(),
            range_end: next_key(&last.key),
            limit: NAMES_MAX,
            revision,
            keys_only: true,
            ..Default::default()
        };
        let response = store.range_from_cluster(request).await.map_err(|error| match error {
            StoreError::Compacted => {
                StoreError::BadRequest("the preview is too old: open it again")
            }
            error => error,
        })?;
        let end = response.kvs.last().filter(|_| response.more);
        let read = end.map_or(rest.len(), |end| rest.partition_point(|kv| kv.key <= end.key));
        let exists = |key: &Bytes| response.kvs.binary_search_by(|kv| kv.key.cmp(key)).is_ok();
        found.extend(rest[..read].iter().map(|kv| kv.key.clone()).filter(exists));
        rest = &rest[read..];
    }
    Ok(found)
}

async fn create_all(
    store: &Store,
    mut kvs: &[KeyValue],
    result: &mut Undeleted,
) -> Result<(), StoreError> {
    let mut batch_size = PUTS_MAX;
    while !kvs.is_empty() {
        let mut bytes = 0;
        let fits = |kv: &&KeyValue| {
            bytes += 2 * kv.key.len() + kv.value.len();
            bytes <= BYTES_MAX
        };
        let (batch, rest) =
            kvs.split_at(kvs.iter().take(batch_size).take_while(fits).count().max(1));
        match create(store, batch).await {
            Ok(()) => result.keys.extend(batch.iter().map(|kv| Key(kv.key.clone()))),
            Err(StoreError::Conflict | StoreError::TooLarge | StoreError::NoLease)
                if batch.len() > 1 =>
            {
                batch_size = batch.len() / 2;
                continue;
            }
            Err(StoreError::Conflict) => result.existing += 1,
            Err(StoreError::NoLease) => result.without_lease += 1,
            Err(error) => return Err(error),
        }
        kvs = rest;
    }
    Ok(())
}

/// Creates all of these keys atomically. If any of them already exists, no key is created.
async fn create(store: &Store, kvs: &[KeyValue]) -> Result<(), StoreError> {
    let put = |kv: &KeyValue| pb::PutRequest {
        key: kv.key.clone(),
        value: kv.value.clone(),
        lease: kv.lease,
        ..Default::default()
    };
    let operation =
        |kv| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(kv))) };
    let transaction = pb::TxnRequest {
        compare: kvs.iter().map(|kv| compare_mod_revision(&kv.key, 0)).collect(),
        success: kvs.iter().map(operation).collect(),
        failure: Vec::new(),
    };
    let write = store.write(|channel| {
        let transaction = transaction.clone();
        async move { channel.kv().txn(transaction).await }
    });
    match (write.await, kvs) {
        (Err(StoreError::TooLarge), [only]) => put_without_txn(store, put(only), 0).await.map(drop),
        (response, _) => response?.succeeded.then_some(()).ok_or(StoreError::Conflict),
    }
}

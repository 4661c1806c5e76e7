//! Restores deleted keys under a prefix, page by page. These are the keys that existed at a given revision and no
//! longer exist.
//!
//! The preview and the writes compare the same two revisions, so only what the user has seen is written. Existing keys
//! are never changed. A restored key is reattached to its old lease. If that lease has expired, the key stays deleted,
//! because a lock key without a lease would hold the lock forever.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use etched_keys::rules::Rules;
use etched_keys::write::{Outcome, Write, write_each};
use etched_keys::{Cluster as _, Difference, KeyRange, current_revision};
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::KeyValue;
use serde::{Deserialize, Serialize};

use crate::cluster::require_leader;
use crate::error::StoreError;
use crate::keys::Key;
use crate::scan::{Cursor, Scan, next_key};
use crate::store::Store;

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
    /// The number of keys that were not restored, because they are too large for a transaction.
    too_large: usize,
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
    let shown = match *shown {
        ..=0 => current_revision(store, &KeyRange::with_prefix(&scan.prefix.0)).await?.revision,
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
            unknown.insert(store.has_lease(kv.lease).await?);
        }
        let has_lease_ended = !leases[&kv.lease];
        let difference = Difference { old: None, new: Some(kv) };
        match Rules::default().skip(&difference, has_lease_ended) {
            None => missing.push(Write::from(difference)),
            Some(_) => result.without_lease += 1,
        }
    }
    if !write {
        result.keys = missing.into_iter().map(|write| Key(write.key)).collect();
        return Ok(result);
    }
    for (outcome, write) in write_each(store, &missing).await?.into_iter().zip(missing) {
        match outcome {
            Outcome::Written { .. } => result.keys.push(Key(write.key)),
            Outcome::Conflict => result.existing += 1,
            Outcome::NoLease => result.without_lease += 1,
            Outcome::TooLarge => result.too_large += 1,
        }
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

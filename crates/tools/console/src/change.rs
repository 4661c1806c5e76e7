//! Key modifications, available only with `--write`.
//!
//! Each change is a transaction that succeeds only if the key is unchanged since the page displayed it. If a value is
//! too large for a transaction, the comparison and the put are sent as separate requests.

use bytes::Bytes;
use etched_backup::locks::may_be_lock;
use etched_proto::etcdserverpb as pb;
use serde::{Deserialize, Serialize};

use crate::cluster::require_leader;
use crate::difference::{Difference, difference_of_values};
use crate::error::StoreError;
use crate::keys::Key;
use crate::store::Store;
use crate::syntax;
use crate::view::Extent;

use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;

#[derive(Debug, Deserialize)]
pub(crate) struct Change {
    key: Key,
    /// The key's mod revision as displayed by the page, or 0 if the key does not exist.
    seen: i64,
    to: Target,
    /// Whether the preview hides the data of a Secret.
    #[serde(default)]
    masked: bool,
}

#[derive(Debug, Serialize)]
pub(crate) struct Preview {
    #[serde(flatten)]
    difference: Difference,
    /// A warning if the new value has a syntax error.
    warning: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Target {
    /// A new value.
    Text(String),
    /// The value that the key had at this revision.
    Revision(i64),
    Deleted,
}

#[derive(Debug, Serialize)]
pub(crate) struct ChangeResponse {
    revision: i64,
}

/// Returns the value that a change writes, or `None` for a deletion.
async fn value(store: &Store, change: &Change) -> Result<Option<Bytes>, StoreError> {
    if change.key.0.is_empty() {
        return Err(StoreError::BadRequest("a key cannot be empty"));
    }
    Ok(match &change.to {
        Target::Text(text) => Some(Bytes::copy_from_slice(text.as_bytes())),
        Target::Revision(..=0) => {
            return Err(StoreError::BadRequest("the revision must be a positive number"));
        }
        Target::Revision(revision) => {
            let kv = store.get(&change.key.0, *revision).await?;
            let kv = kv.ok_or(StoreError::BadRequest("the key did not exist at that revision"))?;
            if may_be_lock(&kv) {
                return Err(StoreError::BadRequest(match change.seen {
                    0 => {
                        "this key looks like a lock, and no client would release it if it were restored: if it is not a lock, create it as a new key"
                    }
                    _ => {
                        "this key looks like a lock, and restoring it would take the lock from its holder: if it is not a lock, edit its value"
                    }
                }));
            }
            Some(kv.value)
        }
        Target::Deleted => None,
    })
}

/// Previews a change, by comparing the new value with the value that the page last displayed.
///
/// # Errors
/// [`StoreError::Conflict`] or [`StoreError::Exists`] if the key has a different value.
pub(crate) async fn preview(store: &Store, change: &Change) -> Result<Preview, StoreError> {
    let new = value(store, change).await?;
    let old = store.get(&change.key.0, 0).await?;
    if old.as_ref().map_or(0, |kv| kv.mod_revision) != change.seen {
        return Err(if change.seen == 0 { StoreError::Exists } else { StoreError::Conflict });
    }
    let old = old.map(|kv| kv.value);
    let typed = if let Target::Text(text) = &change.to { Some(text) } else { None };
    // A manual edit can also change the managed fields.
    let extent = Extent {
        whole: true,
        managed: typed.is_some(),
        masked: change.masked,
        ..Extent::default()
    }
    .for_key(&change.key.0);
    Ok(Preview {
        difference: difference_of_values(old.as_deref(), new.as_deref(), extent),
        warning: typed.and_then(|text| syntax::warning(&change.key.0, old.as_deref(), text)),
    })
}

/// # Errors
/// [`StoreError::Conflict`] if another client changed the key first.
pub(crate) async fn change(store: &Store, change: &Change) -> Result<ChangeResponse, StoreError> {
    require_leader(store).await?;
    let key = &change.key.0;
    let value = value(store, change).await?;
    let request = match value {
        Some(value) => Request::RequestPut(pb::PutRequest {
            key: key.clone(),
            value,
            // An existing key keeps its lease. A new key has no lease.
            ignore_lease: change.seen != 0,
            ..Default::default()
        }),
        None => Request::RequestDeleteRange(pb::DeleteRangeRequest {
            key: key.clone(),
            ..Default::default()
        }),
    };
    let transaction = pb::TxnRequest {
        compare: vec![compare_mod_revision(key, change.seen)],
        success: vec![pb::RequestOp { request: Some(request.clone()) }],
        failure: Vec::new(),
    };
    let response = store
        .write(|channel| {
            let transaction = transaction.clone();
            async move { channel.kv().txn(transaction).await }
        })
        .await;
    let header = match (response, request) {
        (Err(StoreError::TooLarge), Request::RequestPut(put)) => {
            put_without_txn(store, put, change.seen).await?
        }
        (Ok(response), _) if !response.succeeded => return Err(StoreError::Conflict),
        (response, _) => response?.header,
    };
    Ok(ChangeResponse { revision: header.map_or(0, |header| header.revision) })
}

/// Builds a comparison that holds while the key's mod revision is `expected_revision`. With 0, it holds while the key does not
/// exist.
pub(crate) fn compare_mod_revision(key: &Bytes, expected_revision: i64) -> pb::Compare {
    pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(expected_revision)),
        ..Default::default()
    }
}

/// Puts a value that is too large to fit in one request together with a comparison.
///
/// # Errors
/// [`StoreError::Conflict`] if the key's mod revision is not `expected_revision`.
pub(crate) async fn put_without_txn(
    store: &Store,
    mut put: pb::PutRequest,
    expected_revision: i64,
) -> Result<Option<pb::ResponseHeader>, StoreError> {
    let request = pb::RangeRequest { key: put.key.clone(), ..Default::default() };
    let now = store.range_from_cluster(request).await?.kvs.pop().unwrap_or_default();
    if now.mod_revision != expected_revision {
        return Err(StoreError::Conflict);
    }
    // Setting this field adds two bytes to the request.
    put.ignore_lease = now.lease != 0;
    let write = store.write(|channel| {
        let put = put.clone();
        async move { channel.kv().put(put).await }
    });
    Ok(write.await?.header)
}

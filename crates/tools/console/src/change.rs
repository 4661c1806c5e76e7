//! Key modifications, available only with `--write`.
//!
//! Each change is a transaction that succeeds only if the key is unchanged since the page displayed it.

use bytes::Bytes;
use etched_keys::Cluster as _;
use etched_keys::rules::{Rules, Skip};
use etched_keys::value::difference::{Difference, difference_of_values};
use etched_keys::value::syntax;
use etched_keys::value::view::Extent;
use etched_keys::write::{Outcome, Write, write};
use serde::{Deserialize, Serialize};

use crate::cluster::require_leader;
use crate::error::StoreError;
use crate::keys::Key;
use crate::store::Store;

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

/// Returns the write that makes a change. An existing key keeps its lease.
async fn write_of(store: &Store, change: &Change) -> Result<Write, StoreError> {
    if change.key.0.is_empty() {
        return Err(StoreError::BadRequest("a key cannot be empty"));
    }
    let (value, lease) = match &change.to {
        Target::Text(text) => (Some(Bytes::copy_from_slice(text.as_bytes())), None),
        Target::Revision(revision) => {
            let (value, lease) = earlier_version(store, change, *revision).await?;
            (Some(value), lease)
        }
        Target::Deleted => (None, None),
    };
    Ok(Write { key: change.key.0.clone(), value, lease, expected: change.seen })
}

/// Returns the key's value at a revision, if it may be restored. For a deleted key, also returns its lease.
async fn earlier_version(
    store: &Store,
    change: &Change,
    revision: i64,
) -> Result<(Bytes, Option<i64>), StoreError> {
    if revision <= 0 {
        return Err(StoreError::BadRequest("the revision must be a positive number"));
    }
    let kv = store.get(&change.key.0, revision).await?;
    let kv = kv.ok_or(StoreError::BadRequest("the key did not exist at that revision"))?;
    let value = kv.value.clone();
    let lease = (change.seen == 0).then_some(kv.lease);
    let has_lease_ended = match lease {
        None | Some(0) => false,
        Some(id) => !store.has_lease(id).await?,
    };
    let old = store.get(&change.key.0, 0).await?;
    let rules = Rules { overwrites: true, ..Rules::default() };
    let refusal = match rules.skip(&etched_keys::Difference { old, new: Some(kv) }, has_lease_ended)
    {
        Some(Skip::Lock) if change.seen == 0 => {
            "this key looks like a lock, and no client would release it if it were restored: if it is not a lock, create it as a new key"
        }
        Some(Skip::Lock) => {
            "this key looks like a lock, and restoring it would take the lock from its holder: if it is not a lock, edit its value"
        }
        Some(Skip::EndedLease) => {
            "this key's lease has ended, so its client is gone: to keep the value without a lease, create it as a new key"
        }
        // `Skip::Leased` does not apply, because an existing key is never detached from its lease.
        _ => return Ok((value, lease)),
    };
    Err(StoreError::BadRequest(refusal))
}

/// Previews a change, by comparing the new value with the value that the page last displayed.
///
/// # Errors
/// [`StoreError::Conflict`] or [`StoreError::Exists`] if the key has a different value.
pub(crate) async fn preview(store: &Store, change: &Change) -> Result<Preview, StoreError> {
    // The page offers to write as soon as it has a preview.
    require_leader(store).await?;
    let new = write_of(store, change).await?.value;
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
    match write(store, &[write_of(store, change).await?]).await? {
        Outcome::Written { revision } => Ok(ChangeResponse { revision }),
        Outcome::Conflict => Err(StoreError::Conflict),
        Outcome::TooLarge => Err(StoreError::ValueTooLarge),
        Outcome::NoLease => Err(StoreError::NoLease),
    }
}

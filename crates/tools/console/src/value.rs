//! Reads a key's value at a revision, and diffs its values at two revisions.

use bytes::Bytes;
use etched_keys::value::difference::{Difference, difference_of_values};
use etched_keys::value::view::{Change, Extent, Format, View, last_change, view};
use etched_proto::mvccpb::KeyValue;
use serde::{Deserialize, Serialize};

use crate::error::StoreError;
use crate::keys::Key;
use crate::store::Store;

#[derive(Debug, Deserialize)]
pub(crate) struct Wanted {
    key: Key,
    #[serde(default)]
    revision: i64,
    format: Option<Format>,
    #[serde(default)]
    extent: Extent,
}

/// A key with its value.
#[derive(Debug, Serialize)]
pub(crate) struct ValueResponse {
    create_revision: i64,
    mod_revision: i64,
    version: i64,
    bytes: usize,
    lease: String,
    change: Option<Change>,
    view: View,
}

/// Formats a key's lease ID as etcdctl does. Returns an empty string if the key has no lease.
fn lease(kv: &KeyValue) -> String {
    if kv.lease == 0 { String::new() } else { format!("{:016x}", kv.lease) }
}

/// A key as of a revision, or None if it did not exist then.
///
/// # Errors
/// [`StoreError`].
pub(crate) async fn show(
    store: &Store,
    request: &Wanted,
) -> Result<Option<ValueResponse>, StoreError> {
    let kv = store.get(&request.key.0, request.revision).await?;
    Ok(kv.map(|kv| ValueResponse {
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        bytes: kv.value.len(),
        lease: lease(&kv),
        change: last_change(&kv.value),
        view: view(&kv.value, request.format, request.extent.for_key(&kv.key)),
    }))
}

#[derive(Debug, Deserialize)]
pub(crate) struct Compared {
    key: Key,
    /// The revision of the old value, or `None` if the key was created.
    from: Option<i64>,
    /// The revision of the new value, or `None` if the key was deleted.
    to: Option<i64>,
    /// Whether the data of a Secret is hidden.
    #[serde(default)]
    masked: bool,
}

/// The difference between two states of a key.
///
/// # Errors
/// [`StoreError`].
pub(crate) async fn compare(store: &Store, request: &Compared) -> Result<Difference, StoreError> {
    let new = value(store, &request.key.0, request.to).await?;
    let old = value(store, &request.key.0, request.from).await?;
    let extent = Extent { masked: request.masked, ..Extent::default() }.for_key(&request.key.0);
    Ok(difference_of_values(old.as_deref(), new.as_deref(), extent))
}

async fn value(store: &Store, key: &Bytes, at: Option<i64>) -> Result<Option<Bytes>, StoreError> {
    let Some(at) = at else { return Ok(None) };
    Ok(store.get(key, at).await?.map(|kv| kv.value))
}

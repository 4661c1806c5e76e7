//! Lists leases, their keys, and the locks and elections built on them.
//!
//! An etcd lock or election is a prefix with one key per client, named `NAME/LEASE` and attached to that lease. The
//! oldest key holds the lock, and the others wait in creation order. No RPC lists locks, so they are found by scanning
//! the keys of each lease.
//!
//! Other clients, such as the Python ones, implement a lock as a single leased key without a queue. Nothing marks such
//! a key, so it is recognised by its name or value.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etched_client::Channel;
use etched_keys::locks::{has_lock_word, lock_name};
use etched_proto::etcdserverpb as pb;
use etched_proto::keys::prefix_end;
use etched_proto::mvccpb::KeyValue;
use serde::{Deserialize, Serialize};

use crate::cluster::require_leader;
use crate::error::StoreError;
use crate::keys::Key;
use crate::store::Store;

use pb::range_request::{SortOrder, SortTarget};

/// Maximum number of leases queried per response, and the time budget for querying them.
const QUERIED_MAX: usize = 500;
const TIME_BUDGET: Duration = Duration::from_secs(2);
/// Maximum number of leases per response. The leases that expire first are shown.
const SHOWN_MAX: usize = 50;
/// Maximum number of a lease's keys per response.
const KEYS_MAX: usize = 500;
/// Maximum size of a response that contains a lease's keys or a lock queue.
const RESPONSE_BYTES_MAX: usize = 8 << 20;
/// Maximum number of locks per response, and of clients per lock.
const LOCKS_MAX: usize = 50;
const QUEUE_MAX: i64 = 50;
/// Maximum number of keys under a lock's prefix for which a sorted read is requested. To sort them, the server must
/// read all of the keys.
const SORTED_MAX: i64 = 10_000;
/// Maximum number of bytes shown of a candidate's value.
const VALUE_BYTES_MAX: usize = 200;
/// The prefix that Python clients add to a lock's name.
const PYTHON_PREFIX: &[u8] = b"/locks/";

#[derive(Debug, Serialize)]
pub(crate) struct Leases {
    count: usize,
    /// Number of leases whose TTL was queried.
    asked: usize,
    /// The leases that expire first.
    soonest: Vec<Lease>,
}

#[derive(Debug, Serialize)]
struct Lease {
    id: String,
    seconds: i64,
    granted_seconds: i64,
}

/// Returns a lease's TTL and, if `keys` is set, its keys. Returns `None` if the lease no longer exists.
async fn time_to_live(
    store: &Store,
    id: i64,
    keys: bool,
) -> Result<Option<(Lease, Vec<Bytes>)>, StoreError> {
    let call = |channel: Channel| async move {
        let mut client = channel.lease().max_decoding_message_size(RESPONSE_BYTES_MAX);
        client.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys }).await
    };
    let response = store.read(call).await?;
    let id = format!("{id:016x}");
    let seconds = response.ttl;
    let granted_seconds = response.granted_ttl;
    Ok((seconds >= 0).then_some((Lease { id, seconds, granted_seconds }, response.keys)))
}

async fn ids(store: &Store) -> Result<Vec<i64>, StoreError> {
    let call = |channel: Channel| async move {
        channel.lease().lease_leases(pb::LeaseLeasesRequest {}).await
    };
    Ok(store.read(call).await?.leases.into_iter().map(|lease| lease.id).collect())
}

/// # Errors
/// [`StoreError`].
pub(crate) async fn leases(store: &Store) -> Result<Leases, StoreError> {
    require_leader(store).await?;
    let ids = ids(store).await?;
    let started_at = Instant::now();
    let mut leases = Leases { count: ids.len(), asked: 0, soonest: Vec::new() };
    for id in ids.into_iter().take(QUERIED_MAX).take_while(|_| started_at.elapsed() < TIME_BUDGET) {
        leases.soonest.extend(time_to_live(store, id, false).await?.map(|(lease, _)| lease));
        leases.asked += 1;
    }
    leases.soonest.sort_by(|a, b| (a.seconds, &a.id).cmp(&(b.seconds, &b.id)));
    leases.soonest.truncate(SHOWN_MAX);
    Ok(leases)
}

/// Identifies a lease by its ID, in etcdctl's format.
#[derive(Debug, Deserialize)]
pub(crate) struct Named {
    id: String,
}

impl Named {
    pub(crate) fn id(&self) -> Result<i64, StoreError> {
        let id = u64::from_str_radix(&self.id, 16).map(u64::cast_signed);
        id.map_err(|_| {
            StoreError::BadRequest("a lease ID must consist of up to 16 hexadecimal digits")
        })
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct LeaseKeys {
    #[serde(flatten)]
    lease: Lease,
    /// The number of keys, or `None` if there are too many to read.
    count: Option<usize>,
    /// The first keys of the lease.
    keys: Vec<Key>,
}

/// Returns a lease with its keys, or `None` if there is no such lease.
///
/// # Errors
/// [`StoreError`].
pub(crate) async fn lease(store: &Store, request: &Named) -> Result<Option<LeaseKeys>, StoreError> {
    require_leader(store).await?;
    let (found, is_counted) = match time_to_live(store, request.id()?, true).await {
        Err(StoreError::TooLarge) => (time_to_live(store, request.id()?, false).await?, false),
        found => (found?, true),
    };
    Ok(found.map(|(lease, mut keys)| {
        keys.sort();
        let count = is_counted.then_some(keys.len());
        LeaseKeys { lease, count, keys: keys.into_iter().take(KEYS_MAX).map(Key).collect() }
    }))
}

/// # Errors
/// [`StoreError`].
pub(crate) async fn revoke(store: &Store, target: &Named) -> Result<(), StoreError> {
    require_leader(store).await?;
    let request = pb::LeaseRevokeRequest { id: target.id()? };
    let call = |channel: Channel| async move { channel.lease().lease_revoke(request).await };
    store.write(call).await.map(drop)
}

#[derive(Debug, Deserialize)]
pub(crate) struct Wanted {
    /// The name of the lock to return. If absent, all locks are returned.
    name: Option<Key>,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct Locks {
    locks: Vec<Lock>,
    /// Whether there may be more locks.
    is_cut: bool,
}

#[derive(Debug, Serialize)]
struct Lock {
    name: Key,
    count: i64,
    /// The holder, followed by the first waiters.
    queue: Vec<Waiter>,
}

#[derive(Debug, Serialize)]
struct Waiter {
    key: Key,
    create_revision: i64,
    /// The value that an election candidate has proclaimed.
    value: Key,
    lease: Option<Lease>,
}

/// # Errors
/// [`StoreError`].
pub(crate) async fn locks(store: &Store, request: Wanted) -> Result<Locks, StoreError> {
    require_leader(store).await?;
    let (names, mut is_truncated) = match request.name {
        Some(Key(name)) => ([[PYTHON_PREFIX, &name].concat().into(), name].into(), false),
        None => lock_names(store).await?,
    };
    let mut locks = Vec::new();
    let started_at = Instant::now();
    let mut denied = 0;
    let reads = 2 * names.len();
    for name in names {
        if locks.len() >= LOCKS_MAX || started_at.elapsed() > 2 * TIME_BUDGET {
            is_truncated = true;
            break;
        }
        for found in [single_key_lock(store, name.clone()).await, queued_lock(store, name).await] {
            match found {
                // A user may have permission to read only one kind of lock.
                Err(StoreError::Denied) => denied += 1,
                found => locks.extend(found?),
            }
        }
    }
    if denied > 0 && denied == reads {
        return Err(StoreError::Denied);
    }
    Ok(Locks { is_cut: is_truncated || (denied > 0 && locks.is_empty()), locks })
}

/// Returns the names of the locks found, and whether any leases were skipped.
async fn lock_names(store: &Store) -> Result<(BTreeSet<Bytes>, bool), StoreError> {
    let ids = ids(store).await?;
    let started_at = Instant::now();
    let mut names = BTreeSet::new();
    let mut queried = 0;
    for id in ids.iter().take(QUERIED_MAX).take_while(|_| started_at.elapsed() < TIME_BUDGET) {
        let keys = match time_to_live(store, *id, true).await {
            Err(StoreError::Denied | StoreError::TooLarge) => continue,
            found => found?.map(|(_, keys)| keys).unwrap_or_default(),
        };
        let name =
            |key: &Bytes| lock_name(key, *id).or_else(|| has_lock_word(key).then(|| key.clone()));
        let found = keys.iter().filter_map(name).take(LOCKS_MAX + 1);
        // Copy the name so that it does not keep the whole response in memory.
        names.extend(found.map(|name| Bytes::copy_from_slice(&name)));
        queried += 1;
    }
    Ok((names, queried < ids.len()))
}

/// Reads `key` as a single-key lock. Returns `None` if it is missing, has no lease, or is a lock queue entry.
async fn single_key_lock(store: &Store, key: Bytes) -> Result<Option<Lock>, StoreError> {
    let kv = if key.is_empty() { None } else { store.get(&key, 0).await? };
    let Some(kv) = kv.filter(|kv| kv.lease != 0 && lock_name(&key, kv.lease).is_none()) else {
        return Ok(None);
    };
    let holder = Waiter {
        key: Key(key.clone()),
        create_revision: kv.create_revision,
        value: Key(Bytes::new()),
        lease: time_to_live(store, kv.lease, false).await?.map(|(lease, _)| lease),
    };
    Ok(Some(Lock { name: Key(key), count: 1, queue: vec![holder] }))
}

/// Returns `None` if no client holds or waits for this lock.
async fn queued_lock(store: &Store, name: Bytes) -> Result<Option<Lock>, StoreError> {
    let key: Bytes = [&name[..], b"/"].concat().into();
    let range_end = prefix_end(&key);
    let all = pb::RangeRequest { key, range_end, serializable: true, ..Default::default() };
    let count = store.range(pb::RangeRequest { count_only: true, ..all.clone() }).await?.count;
    if count > SORTED_MAX {
        return Ok(Some(Lock { name: Key(name), count, queue: Vec::new() }));
    }
    let sort_target = SortTarget::Create.into();
    let sort_order = SortOrder::Ascend.into();
    let oldest = pb::RangeRequest { limit: QUEUE_MAX, sort_target, sort_order, ..all };
    let response = store.range_with_limit(oldest, RESPONSE_BYTES_MAX).await?;
    let is_client_key = |kv: &KeyValue| lock_name(&kv.key, kv.lease).is_some();
    if !response.kvs.iter().any(is_client_key) {
        return Ok(None);
    }
    let mut queue = Vec::new();
    for kv in &response.kvs {
        // Any other key under the prefix also blocks the lock, but its value is not shown, because it is not an
        // election candidate's value.
        let value_length = if is_client_key(kv) { kv.value.len().min(VALUE_BYTES_MAX) } else { 0 };
        let lease = if kv.lease == 0 { None } else { time_to_live(store, kv.lease, false).await? };
        queue.push(Waiter {
            key: Key(Bytes::copy_from_slice(&kv.key)),
            create_revision: kv.create_revision,
            value: Key(Bytes::copy_from_slice(&kv.value[..value_length])),
            lease: lease.map(|(lease, _)| lease),
        });
    }
    Ok(Some(Lock { name: Key(name), count: response.count, queue }))
}

//! Lists a key's revisions, newest first: from the cluster down to the compact revision, and then from the backup.
//!
//! A read at a revision returns the latest change at or before it, so the history is walked backwards with one small
//! read per change. A watch from an old revision would also work, but makes the server scan all keys changed since.
//!
//! ```text
//! |.. backup ..| generation 1 | deleted | generation 2 | now
//!                               └── where the key is missing, earlier revisions are probed for it
//! ```
//! Over a long range, the search probes only a sample of revisions, and can miss a short-lived generation of the key.
//! The response indicates this, and the page can then request an exhaustive search.

use bytes::Bytes;
use etched_backup::Millis;
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::KeyValue;
use serde::{Deserialize, Serialize};

use crate::backup::{Backup, BackupError};
use crate::error::StoreError;
use crate::keys::Key;
use crate::store::Store;
use crate::view::{Change, last_change};

/// Maximum number of revisions per response.
const REVISIONS_MAX: usize = 20;
/// The number of revisions that one search probes for an earlier generation of a key.
const PROBES: i64 = 1_000;
/// Number of revisions probed per request. etcd accepts 128 operations in a transaction.
const PROBES_PER_TXN: usize = 100;
/// The revision of a new cluster, which has no keys.
const EMPTY_REVISION: i64 = 1;

#[derive(Debug, Deserialize)]
pub(crate) struct Query {
    key: Key,
    from: Cursor,
    /// Whether every revision is searched for an earlier generation of the key.
    #[serde(default)]
    is_thorough: bool,
}

/// Where a page of the history begins.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Cursor {
    /// The newest revision to return; 0 means the current revision.
    revision: i64,
    in_backup: bool,
}

#[derive(Debug, Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
enum Entry {
    Put {
        revision: i64,
        /// A revision at which this value can be read. It can differ from the revision that wrote the value, which may
        /// be compacted.
        readable_at: i64,
        version: i64,
        bytes: usize,
        change: Option<Change>,
        /// When the backup received the change.
        time: Option<Millis>,
    },
    Deletion {
        revision: i64,
        time: Option<Millis>,
    },
    /// Revisions that are compacted, and not in the backup.
    Gap {
        first: i64,
        last: i64,
    },
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct KeyHistoryPage {
    entries: Vec<Entry>,
    /// Where the next page begins, if there is one.
    next: Option<Cursor>,
    /// Whether the list ends because older revisions are compacted.
    is_compacted: bool,
    /// Whether only a sample of revisions was probed, so that a short-lived generation of the key may be missing.
    is_sampled: bool,
}

impl Entry {
    fn put(kv: &KeyValue, readable_at: i64, time: Option<Millis>) -> Self {
        let revision = kv.mod_revision;
        let version = kv.version;
        let bytes = kv.value.len();
        Self::Put { revision, readable_at, version, bytes, change: last_change(&kv.value), time }
    }
}

/// # Errors
/// [`StoreError`].
pub(crate) async fn history(store: &Store, query: &Query) -> Result<KeyHistoryPage, StoreError> {
    // This request also makes the cluster check the user's permissions.
    let now = store.range_from_cluster(probe(&query.key.0, 0)).await?.header;
    let at = match query.from.revision {
        ..=0 => now.map_or(0, |header| header.revision),
        at => at,
    };
    match &store.backup {
        Some(backup) if query.from.in_backup => {
            Ok(read_from_backup(backup, &query.key.0, at).await?)
        }
        _ => read_from_cluster(store, query, at).await,
    }
}

async fn read_from_cluster(
    store: &Store,
    query: &Query,
    mut at: i64,
) -> Result<KeyHistoryPage, StoreError> {
    let key = &query.key.0;
    let mut history = KeyHistoryPage::default();
    let mut oldest = oldest_revision(store, key, at).await?;
    while at >= oldest && at > EMPTY_REVISION {
        if history.entries.len() >= REVISIONS_MAX {
            history.next = Some(Cursor { revision: at, in_backup: false });
            return Ok(history);
        }
        let request = pb::RangeRequest { count_only: false, ..probe(key, at) };
        if let Some(kv) = store.range_from_cluster(request).await?.kvs.pop() {
            history.entries.push(Entry::put(&kv, kv.mod_revision.max(oldest), None));
            at = kv.mod_revision - 1;
            continue;
        }
        let end = if query.is_thorough { oldest.max(at - PROBES) } else { oldest };
        let (deletion, is_sampled) = last_deletion(store, key, end, at).await?;
        history.is_sampled |= is_sampled;
        if let Some(revision) = deletion {
            history.entries.push(Entry::Deletion { revision, time: None });
            at = revision - 1;
        } else if end > oldest {
            history.next = Some(Cursor { revision: end, in_backup: false });
            return Ok(history);
        } else {
            // The key is missing at the oldest revision. Only the backup knows whether this revision deleted it.
            at = oldest;
            oldest = i64::MAX;
        }
    }
    if at > EMPTY_REVISION {
        history.next = store.backup.as_ref().map(|_| Cursor { revision: at, in_backup: true });
        history.is_compacted = history.next.is_none();
    }
    Ok(history)
}

async fn read_from_backup(
    backup: &Backup,
    key: &Bytes,
    mut at: i64,
) -> Result<KeyHistoryPage, BackupError> {
    let mut history = KeyHistoryPage::default();
    // Whether the key is absent at the revision after `at`, although no deletion was found.
    let mut is_missing = false;
    while at > EMPTY_REVISION {
        if history.entries.len() >= REVISIONS_MAX && !is_missing {
            history.next = Some(Cursor { revision: at, in_backup: true });
            break;
        }
        let changes = match backup.changes(key, at).await {
            Err(BackupError::NoRevision) => {
                return Ok(KeyHistoryPage { is_compacted: true, ..history });
            }
            changes => changes?,
        };
        if changes.last < at {
            history.entries.push(Entry::Gap { first: changes.last + 1, last: at });
            at = changes.last;
            is_missing = false;
        }
        let Some(change) = changes.at(at)? else {
            at = changes.first - 1;
            is_missing = true;
            continue;
        };
        let revision = change.revision;
        let time = change.time;
        if is_missing && change.kv.is_some() {
            history.entries.push(Entry::Deletion { revision: at + 1, time: None });
        }
        history.entries.push(match change.kv {
            Some(kv) => Entry::put(&kv, revision.max(changes.first), time),
            None => Entry::Deletion { revision, time },
        });
        at = revision - 1;
        is_missing = false;
    }
    Ok(history)
}

/// For a key that is absent at revision `from`, searches the revisions after `oldest` for its deletion. Also returns
/// whether the search skipped any later revisions.
async fn last_deletion(
    store: &Store,
    key: &Bytes,
    oldest: i64,
    from: i64,
) -> Result<(Option<i64>, bool), StoreError> {
    let mut missing = from;
    let mut probed = 0;
    for probes in probes(oldest, from).chunks(PROBES_PER_TXN) {
        let mut existing_at = None;
        for (at, exists) in probes.iter().zip(exists(store, key, probes).await?) {
            if exists {
                existing_at = Some(*at);
                break;
            }
            missing = *at;
            probed += 1;
        }
        let Some(mut existing_at) = existing_at else { continue };
        while missing - existing_at > 1 {
            let middle = existing_at.midpoint(missing);
            match *exists(store, key, &[middle]).await? {
                [true] => existing_at = middle,
                _ => (missing, probed) = (middle, probed + 1),
            }
        }
        return Ok((Some(missing), probed < from - missing));
    }
    Ok((None, probed < from - oldest))
}

/// Returns the revisions to probe, from just before `from` down to `oldest`. For a long range, these are only some
/// revisions close to `from`, plus evenly spaced samples.
fn probes(oldest: i64, from: i64) -> Vec<i64> {
    let recent_probes = (0..i64::BITS - 1).map_while(|power| from.checked_sub(1 << power));
    let spread_probes =
        (0..PROBES).map(|part| oldest + (from - oldest).max(PROBES) * part / PROBES);
    let mut probes: Vec<i64> =
        recent_probes.chain(spread_probes).filter(|at| (oldest..from).contains(at)).collect();
    probes.sort_unstable_by(|a, b| b.cmp(a));
    probes.dedup();
    probes
}

/// Builds a count-only request that tests whether a key existed at a revision.
fn probe(key: &Bytes, revision: i64) -> pb::RangeRequest {
    let key = key.clone();
    pb::RangeRequest { key, revision, serializable: true, count_only: true, ..Default::default() }
}

/// Checks in a single request whether the key existed at each of these revisions.
async fn exists(store: &Store, key: &Bytes, at: &[i64]) -> Result<Vec<bool>, StoreError> {
    let operations = at.iter().map(|revision| pb::RequestOp {
        request: Some(pb::request_op::Request::RequestRange(probe(key, *revision))),
    });
    let request = pb::TxnRequest { success: operations.collect(), ..Default::default() };
    let response = store
        .read(|channel| {
            let request = request.clone();
            async move { channel.kv().txn(request).await }
        })
        .await?;
    let count = |response: &pb::ResponseOp| match &response.response {
        Some(pb::response_op::Response::ResponseRange(range)) => range.count,
        _ => 0,
    };
    Ok(response.responses.iter().map(|response| count(response) > 0).collect())
}

/// Finds the oldest uncompacted revision. This uses binary search, because no response contains that revision. If
/// `newest` is compacted too, returns `newest + 1`.
async fn oldest_revision(store: &Store, key: &Bytes, newest: i64) -> Result<i64, StoreError> {
    let mut compacted = 0;
    let mut readable = newest.saturating_add(1);
    while readable - compacted > 1 {
        let middle = i64::midpoint(compacted, readable);
        match store.range_from_cluster(probe(key, middle)).await {
            Err(StoreError::Compacted) => compacted = middle,
            response => {
                response?;
                readable = middle;
            }
        }
    }
    Ok(readable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sampled_revisions_always_include_the_oldest() {
        assert!(probes(7, 7).is_empty());
        assert!(probes(7, 7 + PROBES).into_iter().eq((7..7 + PROBES).rev()));
        let samples = probes(7, 1_000_000);
        assert_eq!((samples.first(), samples.last()), (Some(&999_999), Some(&7)));
    }
}

//! Lists a key's revisions, newest first: from the cluster down to the compact revision, and then from the backup.

use bytes::Bytes;
use etched_backup::Millis;
use etched_keys::EMPTY_REVISION;
use etched_keys::history::{Earlier, PAGE_CHANGES_MAX, RecentChange, recent_changes};
use etched_keys::value::view::{Change, last_change};
use etched_proto::mvccpb::KeyValue;
use serde::{Deserialize, Serialize};

use crate::backup::{Backup, BackupError};
use crate::error::StoreError;
use crate::keys::Key;
use crate::store::Store;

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
    let now = store.revision(&query.key.0).await?;
    let at = if query.from.revision > 0 { query.from.revision } else { now };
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
    at: i64,
) -> Result<KeyHistoryPage, StoreError> {
    let page = recent_changes(store, &query.key.0, at, query.is_thorough).await?;
    let entries = page.changes.into_iter().map(|change| match change {
        RecentChange::Put { kv, readable_at } => Entry::put(&kv, readable_at, None),
        RecentChange::Deletion { revision } => Entry::Deletion { revision, time: None },
    });
    let next = match page.earlier {
        Earlier::Page(revision) => Some(Cursor { revision, in_backup: false }),
        Earlier::Compacted(revision) if store.backup.is_some() => {
            Some(Cursor { revision, in_backup: true })
        }
        Earlier::Compacted(_) | Earlier::Nothing => None,
    };
    let is_compacted = next.is_none() && page.earlier != Earlier::Nothing;
    Ok(KeyHistoryPage {
        entries: entries.collect(),
        next,
        is_compacted,
        is_sampled: page.is_sampled,
    })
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
        if history.entries.len() >= PAGE_CHANGES_MAX && !is_missing {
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

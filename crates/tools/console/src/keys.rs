//! Lists keys as a tree: one level below a prefix, one page at a time.
//!
//! ```text
//! /a/1  /a/2 ... /a/999  /b  /c/1      with the separator "/", below "/":
//!   └ "/a/" is a directory: the next read skips all of its keys ──> /b is a key ──> "/c/" is a directory
//! ```
//! Listing a level therefore costs about one short read per directory, regardless of how many keys the directories
//! contain.

use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use etched_proto::etcdserverpb as pb;
use etched_proto::keys::{UNBOUNDED, prefix_end, prefix_start};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::error::StoreError;
use crate::store::Store;

/// Maximum number of children per response.
const CHILDREN_MAX: usize = 1_000;
const SHORT_CHILDREN_MAX: usize = 128;
/// Bounds on the number of keys per read. The limit is reduced where directories are large, because most keys of such a
/// read are discarded.
const READ_KEYS_MAX: i64 = 1_000;
const READ_KEYS_FIRST: i64 = 64;
const READ_KEYS_MIN: i64 = 8;
/// Maximum number of reads per response.
const READS_MAX: usize = 200;
/// Time limit for building a response that already has several children. Reads can be slow, because for each read etcd
/// counts all keys up to the end of the level.
const PAGE_TIME: Duration = Duration::from_millis(150);
/// Maximum number of nested directories that one response expands automatically. A directory is expanded if it is the
/// only child on its level.
const OPENED_MAX: usize = 16;
/// Maximum number of prefixes counted per response.
const COUNTS_MAX: usize = 100;

/// A key's bytes, serialised as base64.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Key(pub(crate) Bytes);

impl Serialize for Key {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let bytes = BASE64_STANDARD.decode(text).map_err(de::Error::custom)?;
        Ok(Self(bytes.into()))
    }
}

#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Level {
    prefix: Key,
    /// Without a separator, all keys are on one level.
    separator: Key,
    /// The revision to read at; 0 means the current revision.
    #[serde(default)]
    revision: i64,
    /// The key at which the previous page ended.
    from: Option<Key>,
    /// Whether to return only enough children to fill a screen.
    #[serde(default)]
    is_short: bool,
}

impl Level {
    /// Creates a query for the children of `prefix` at the current revision.
    pub(crate) fn new(prefix: Key, separator: Key, from: Option<Key>) -> Self {
        Self { prefix, separator, revision: 0, from, is_short: false }
    }

    fn children_max(&self) -> usize {
        if self.is_short { SHORT_CHILDREN_MAX } else { CHILDREN_MAX }
    }

    async fn read(
        &self,
        store: &Store,
        start: Bytes,
        limit: i64,
    ) -> Result<pb::RangeResponse, StoreError> {
        let request = pb::RangeRequest {
            key: start,
            range_end: prefix_end(&self.prefix.0),
            limit: limit.min(self.children_max() as i64),
            revision: self.revision,
            serializable: true,
            keys_only: true,
            ..Default::default()
        };
        store.range(request).await
    }
}

#[derive(Debug, Serialize, PartialEq, Eq)]
pub(crate) struct Child {
    /// The key, or the common prefix of a directory's keys.
    pub(crate) key: Key,
    pub(crate) is_folder: bool,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct Page {
    /// The nested directories that were expanded automatically, because each was the only child on its level.
    /// `children` belongs to the innermost directory.
    pub(crate) opened: Vec<Key>,
    pub(crate) children: Vec<Child>,
    /// Where the next page begins, if there is one.
    pub(crate) next: Option<Key>,
}

/// Returns the key up to and including the first separator after `prefix_length` bytes, or `None` if there is no such
/// separator.
fn directory_of(key: &Bytes, prefix_length: usize, separator: &[u8]) -> Option<Bytes> {
    let rest = key.get(prefix_length..).filter(|_| !separator.is_empty())?;
    let offset = rest.windows(separator.len()).position(|window| window == separator)?;
    Some(key.slice(..prefix_length + offset + separator.len()))
}

/// Returns one page of a level's children. A directory that is an only child is expanded automatically.
///
/// # Errors
/// [`StoreError`].
pub(crate) async fn children(store: &Store, level: &Level) -> Result<Page, StoreError> {
    if let Some(Key(from)) = &level.from {
        let first = level.read(store, from.clone(), READ_KEYS_MAX).await?;
        return page(store, level, first).await;
    }
    // If a directory is the only child, it contains all keys of this read. The read then also serves as that
    // directory's first read.
    let first = level.read(store, prefix_start(&level.prefix.0), READ_KEYS_FIRST).await?;
    let mut level = level.clone();
    let mut opened = Vec::new();
    loop {
        let page = page(store, &level, first.clone()).await?;
        match &page.children[..] {
            [only] if only.is_folder && page.next.is_none() && opened.len() < OPENED_MAX => {
                level.prefix = only.key.clone();
                opened.push(only.key.clone());
            }
            _ => return Ok(Page { opened, ..page }),
        }
    }
}

/// Builds a page from `response`, issuing further reads as needed.
async fn page(
    store: &Store,
    level: &Level,
    mut response: pb::RangeResponse,
) -> Result<Page, StoreError> {
    let prefix = &level.prefix.0;
    let started_at = Instant::now();
    let mut page = Page::default();
    let mut start = Bytes::new();
    let mut reads = 1;
    loop {
        let before = page.children.len();
        let read = response.kvs.len();
        for kv in response.kvs.into_iter().map(|kv| kv.key) {
            if kv < start {
                continue; // a key of the last directory
            }
            if page.children.len() == level.children_max() {
                page.next = Some(Key(start));
                return Ok(page);
            }
            let directory = directory_of(&kv, prefix.len(), &level.separator.0);
            let child = Child { is_folder: directory.is_some(), key: Key(directory.unwrap_or(kv)) };
            let next_key = child.end();
            page.children.push(child);
            match next_key {
                Some(next_key) => start = next_key,
                None => return Ok(page),
            }
        }
        if !response.more {
            return Ok(page);
        }
        // A short page must fill the screen, so the time limit does not apply to it.
        let is_late =
            !level.is_short && page.children.len() > 1 && started_at.elapsed() > PAGE_TIME;
        if reads == READS_MAX || is_late || page.children.len() == level.children_max() {
            page.next = Some(Key(start));
            return Ok(page);
        }
        let found = page.children.len() - before;
        let limit =
            if found * 2 > read { READ_KEYS_MAX } else { (read as i64 / 4).max(READ_KEYS_MIN) };
        response = level.read(store, start.clone(), limit).await?;
        reads += 1;
    }
}

impl Child {
    /// Returns the first possible key after this key, or after all keys of this directory.
    fn end(&self) -> Option<Bytes> {
        let Key(key) = &self.key;
        if self.is_folder {
            // No key sorts after a prefix that consists only of 0xff bytes.
            Some(prefix_end(key)).filter(|end| *end != UNBOUNDED)
        } else {
            Some([&key[..], &[0]].concat().into())
        }
    }
}

#[derive(Debug, Deserialize)]
pub(crate) struct Watched {
    key: Key,
}

/// The revisions that the page polls to detect a change.
#[derive(Debug, Serialize)]
pub(crate) struct Revisions {
    /// The store's current revision.
    revision: i64,
    /// The key's mod revision, or 0 if it does not exist.
    mod_revision: i64,
}

/// # Errors
/// [`StoreError`].
pub(crate) async fn revisions(store: &Store, watched: &Watched) -> Result<Revisions, StoreError> {
    let key = prefix_start(&watched.key.0);
    let request =
        pb::RangeRequest { key, keys_only: true, serializable: true, ..Default::default() };
    let response = store.range(request).await?;
    let mod_revision = response.kvs.first().map_or(0, |kv| kv.mod_revision);
    Ok(Revisions { revision: response.header.unwrap_or_default().revision, mod_revision })
}

#[derive(Debug, Deserialize)]
pub(crate) struct Counted {
    prefixes: Vec<Key>,
    #[serde(default)]
    revision: i64,
}

/// The number of keys with each prefix.
///
/// # Errors
/// [`StoreError`].
pub(crate) async fn count(store: &Store, query: &Counted) -> Result<Vec<i64>, StoreError> {
    if query.prefixes.len() > COUNTS_MAX {
        return Err(StoreError::BadRequest("too many prefixes in one request"));
    }
    let mut counts = Vec::new();
    for Key(prefix) in &query.prefixes {
        let request = pb::RangeRequest {
            key: prefix_start(prefix),
            range_end: prefix_end(prefix),
            revision: query.revision,
            serializable: true,
            count_only: true,
            ..Default::default()
        };
        counts.push(store.range(request).await?.count);
    }
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_of_key_ends_at_next_separator() {
        let directory = |key: &'static [u8], length, separator: &str| {
            directory_of(&Bytes::from_static(key), length, separator.as_bytes())
        };
        assert_eq!(directory(b"/a/b/c", 1, "/").unwrap(), "/a/");
        assert_eq!(directory(b"/a", 1, "/"), None);
        assert_eq!(directory(b"a::b::c", 0, "::").unwrap(), "a::");
        assert_eq!(directory(b"a/b", 0, ""), None);
    }
}

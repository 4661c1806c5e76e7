//! Finds the revisions at which a prefix that is now empty still had keys.
//!
//! The cluster is asked for the number of keys at a few revisions, at doubling distances from the present. Each count
//! visits every key that the prefix ever had, so the more thorough search is left for prefixes that this one misses.
//! The backup is not searched, because each of its revisions takes a whole snapshot to read.

use bytes::Bytes;
use etched_keys::history::last_deletion;
use etched_keys::{EMPTY_REVISION, oldest_revision};
use etched_proto::etcdserverpb as pb;
use etched_proto::keys::{prefix_end, prefix_start};
use serde::{Deserialize, Serialize};

use crate::error::StoreError;
use crate::keys::Key;
use crate::store::Store;

/// The search for a state with more keys ends once it has found none in this many revisions.
const GAP_REVISIONS_MAX: i64 = 1_000;

#[derive(Debug, Deserialize)]
pub(crate) struct Query {
    prefix: Key,
    /// A revision at which the prefix is empty; 0 means the current revision.
    revision: i64,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct Deletion {
    /// The state just before the last keys were deleted.
    last: Option<Population>,
    /// An earlier state with more keys, if the keys were deleted in several steps.
    fullest: Option<Population>,
    /// Whether there are compacted revisions, which were not searched.
    is_compacted: bool,
}

/// The number of keys that the prefix had at a revision.
#[derive(Debug, Clone, Copy, Serialize)]
struct Population {
    revision: i64,
    keys: i64,
}

struct Prefix<'a> {
    store: &'a Store,
    start: Bytes,
    end: Bytes,
    /// The oldest revision that is not compacted.
    oldest: i64,
}

/// # Errors
/// [`StoreError`].
pub(crate) async fn find(store: &Store, query: &Query) -> Result<Deletion, StoreError> {
    let start = prefix_start(&query.prefix.0);
    let from = if query.revision > 0 { query.revision } else { store.revision(&start).await? };
    let oldest = oldest_revision(store, &start, from).await?;
    let prefix = Prefix { store, start, end: prefix_end(&query.prefix.0), oldest };
    let mut deletion = Deletion { is_compacted: oldest > EMPTY_REVISION, ..Deletion::default() };
    if oldest < from
        && prefix.at(from).await?.keys == 0
        && let Some(last) = prefix.last_with_keys(from).await?
    {
        deletion.last = Some(last);
        deletion.fullest = prefix.fullest_before(last).await?;
    }
    Ok(deletion)
}

impl Prefix<'_> {
    async fn at(&self, revision: i64) -> Result<Population, StoreError> {
        let request = pb::RangeRequest {
            key: self.start.clone(),
            range_end: self.end.clone(),
            revision,
            serializable: true,
            count_only: true,
            ..Default::default()
        };
        Ok(Population { revision, keys: self.store.range_from_cluster(request).await?.count })
    }

    /// Returns revisions at doubling distances before `from`, and then the oldest one.
    fn before(&self, from: i64) -> Vec<i64> {
        let doubling = (0..i64::BITS - 1).map(|power| from - (1 << power));
        doubling.take_while(|at| *at > self.oldest).chain([self.oldest]).collect()
    }

    async fn last_with_keys(&self, from: i64) -> Result<Option<Population>, StoreError> {
        for revision in self.before(from) {
            let found = self.at(revision).await?;
            if found.keys > 0 {
                return self.last_with(1, found, from).await.map(Some);
            }
        }
        match last_deletion(self.store, &self.start, &self.end, self.oldest, from).await? {
            (Some(revision), _) => self.at(revision - 1).await.map(Some),
            (None, _) => Ok(None),
        }
    }

    async fn fullest_before(&self, last: Population) -> Result<Option<Population>, StoreError> {
        let mut fullest = last;
        for revision in self.before(last.revision) {
            let found = self.at(revision).await?;
            if found.keys > fullest.keys {
                fullest = found;
            } else if found.keys == 0 || fullest.revision - revision > GAP_REVISIONS_MAX {
                break;
            }
        }
        if fullest.keys == last.keys {
            return Ok(None);
        }
        self.last_with(fullest.keys, fullest, last.revision).await.map(Some)
    }

    /// Bisects between `found`, which has at least `keys` keys, and the revision `fewer_at`, which does not.
    async fn last_with(
        &self,
        keys: i64,
        mut found: Population,
        mut fewer_at: i64,
    ) -> Result<Population, StoreError> {
        while fewer_at - found.revision > 1 {
            match self.at(found.revision.midpoint(fewer_at)).await? {
                middle if middle.keys >= keys => found = middle,
                middle => fewer_at = middle.revision,
            }
        }
        Ok(found)
    }
}

//! Reads all keys with a prefix, one page per browser request. This lets the user stop at any time, and the console
//! keeps no state between pages.

use bytes::Bytes;
use etched_proto::etcdserverpb as pb;
use etched_proto::keys::{prefix_end, prefix_start};
use etched_proto::mvccpb::KeyValue;
use serde::{Deserialize, Serialize};

use crate::error::StoreError;
use crate::keys::Key;
use crate::store::Store;

/// The number of keys is chosen so that a page has about this many bytes.
const PAGE_BYTES: usize = 2 << 20;
/// Maximum response size. A larger response is discarded without decoding, and requested again with fewer keys.
const PAGE_BYTES_MAX: usize = 8 << 20;
const FIRST_KEYS: i64 = 32;
/// Maximum keys per page with values (matching the Kubernetes API server's lists), and without values.
const VALUES_MAX: i64 = 500;
const NAMES_MAX: i64 = 10_000;

/// The first key of a page, and the maximum number of keys in the page.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Cursor {
    key: Key,
    limit: i64,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Scan {
    pub(crate) prefix: Key,
    /// The revision to read at. With 0, each page is read at the latest revision.
    #[serde(default)]
    pub(crate) revision: i64,
    /// Where the page begins, or `None` for the first page.
    from: Option<Cursor>,
}

pub(crate) struct Page {
    pub(crate) kvs: Vec<KeyValue>,
    /// The number of keys after this page.
    pub(crate) left: i64,
    pub(crate) next: Option<Cursor>,
}

impl Page {
    /// Truncates the page to `count` keys.
    pub(crate) fn truncate(&mut self, count: usize) {
        if let Some(first) = self.kvs.get(count) {
            self.next = Some(Cursor { key: Key(first.key.clone()), limit: count as i64 });
            self.left += (self.kvs.len() - count) as i64;
            self.kvs.truncate(count);
        }
    }
}

/// The first key after `key`.
pub(crate) fn next_key(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

impl Scan {
    /// # Errors
    /// [`StoreError`].
    pub(crate) async fn page(&self, store: &Store, with_values: bool) -> Result<Page, StoreError> {
        let limit_max = if with_values { VALUES_MAX } else { NAMES_MAX };
        let start = prefix_start(&self.prefix.0);
        let mut request = pb::RangeRequest {
            key: self.from.iter().map(|from| from.key.0.clone()).fold(start, Bytes::max),
            range_end: prefix_end(&self.prefix.0),
            limit: self.from.as_ref().map_or(FIRST_KEYS, |from| from.limit.clamp(1, limit_max)),
            revision: self.revision,
            serializable: true,
            keys_only: !with_values,
            ..Default::default()
        };
        let response = loop {
            // A single value may be as large as the cluster allows.
            let bytes_max = if request.limit == 1 { usize::MAX } else { PAGE_BYTES_MAX };
            match store.range_with_limit(request.clone(), bytes_max).await {
                Err(StoreError::TooLarge) if request.limit > 1 => {
                    request.limit = (request.limit / 8).max(1)
                }
                response => break response?,
            }
        };
        let bytes: usize = response.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
        let keys_per_page = (PAGE_BYTES * response.kvs.len() / bytes.max(1)) as i64;
        let limit = keys_per_page.clamp(1, limit_max.min(8 * request.limit));
        let last = response.kvs.last().filter(|_| response.more);
        let next = last.map(|last| Cursor { key: Key(next_key(&last.key)), limit });
        Ok(Page { left: response.count - response.kvs.len() as i64, kvs: response.kvs, next })
    }
}

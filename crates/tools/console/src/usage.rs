//! Estimates database usage by prefix, where no member reports the exact sizes.
//!
//! etcd can count the keys under a prefix but does not report their size. Reading everything would load the
//! cluster, so the size is extrapolated from a few values per prefix.

use etched_proto::etcdserverpb as pb;
use etched_proto::keys::{prefix_end, prefix_start};
use serde::Serialize;

use crate::error::StoreError;
use crate::keys::{Child, Key, Level, children};
use crate::store::Store;

/// Maximum number of prefixes examined per level.
const PREFIXES_MAX: usize = 100;
/// Number of values sampled per prefix.
const SAMPLES: i64 = 8;
/// Maximum number of times that a directory is broken down into its children. This happens if the directory holds
/// nearly all of the bytes, as `/registry/` often does.
const SPLITS_MAX: usize = 4;

#[derive(Debug, Serialize)]
pub(crate) struct Usage {
    /// Sorted with the largest first.
    prefixes: Vec<Prefix>,
    /// Whether some prefixes were not examined.
    is_cut: bool,
}

#[derive(Debug, Serialize)]
struct Prefix {
    key: Key,
    #[serde(skip)]
    is_folder: bool,
    keys: i64,
    /// Total size of the current keys and values. It is extrapolated if there are more keys than samples.
    bytes: i64,
    is_estimate: bool,
}

/// # Errors
/// [`StoreError`].
pub(crate) async fn usage(
    store: &Store,
    prefix: &Key,
    separator: &Key,
) -> Result<Usage, StoreError> {
    let (mut found, is_cut) = list(store, prefix, separator).await?;
    let mut prefixes: Vec<Prefix> = Vec::new();
    for splits in 0.. {
        for child in found {
            prefixes.push(measure(store, child).await?);
        }
        prefixes.sort_by_key(|prefix| std::cmp::Reverse(prefix.bytes));
        let [largest, others @ ..] = &prefixes[..] else { break };
        let rest: i64 = others.iter().map(|prefix| prefix.bytes).sum();
        if splits == SPLITS_MAX || !largest.is_folder || largest.bytes / 4 < rest {
            break;
        }
        let (parts, is_cut) = list(store, &largest.key, separator).await?;
        if is_cut || !parts.iter().any(|part| part.is_folder) {
            break;
        }
        prefixes.remove(0);
        found = parts;
    }
    Ok(Usage { prefixes, is_cut })
}

/// Returns the first children of a prefix, and whether there are more children.
async fn list(
    store: &Store,
    prefix: &Key,
    separator: &Key,
) -> Result<(Vec<Child>, bool), StoreError> {
    let mut page = children(store, &Level::new(prefix.clone(), separator.clone(), None)).await?;
    let prefix = page.opened.last().unwrap_or(prefix).clone();
    let mut found = page.children;
    while page.next.is_some() && found.len() <= PREFIXES_MAX {
        page = children(store, &Level::new(prefix.clone(), separator.clone(), page.next)).await?;
        found.append(&mut page.children);
    }
    let is_cut = found.len() > PREFIXES_MAX;
    found.truncate(PREFIXES_MAX);
    Ok((found, is_cut))
}

async fn measure(store: &Store, Child { key, is_folder }: Child) -> Result<Prefix, StoreError> {
    let range_end = if is_folder { prefix_end(&key.0) } else { Default::default() };
    let request = pb::RangeRequest {
        key: prefix_start(&key.0),
        range_end,
        limit: SAMPLES,
        serializable: true,
        ..Default::default()
    };
    // The count includes the keys beyond the limit.
    let response = store.range(request).await?;
    let size = |kv: &etched_proto::mvccpb::KeyValue| kv.key.len() + kv.value.len();
    let sampled = i64::try_from(response.kvs.iter().map(size).sum::<usize>()).unwrap_or(i64::MAX);
    let samples = i64::try_from(response.kvs.len()).unwrap_or(i64::MAX).max(1);
    let bytes = sampled.saturating_mul(response.count) / samples;
    Ok(Prefix {
        key,
        is_folder,
        keys: response.count,
        bytes,
        is_estimate: response.count > samples,
    })
}

//! Lists one key's latest changes, newest first and page by page.
//!
//! A read at a revision returns the latest change at or before it, so the history is walked backwards with one small
//! read per change. A watch from an old revision makes the server scan all keys that changed since.
//!
//! ```text
//! |.. compacted ..| generation 1 | deleted | generation 2 | now
//!                                  └── where the key is missing, earlier revisions are probed for it
//! ```
//! Over a long range, the search probes only a sample of revisions, and can miss a short-lived generation of the key.
//! The page indicates this, and the caller can then request an exhaustive search.

use bytes::Bytes;
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::KeyValue;

use crate::cluster::Cluster;
use crate::scan::{EMPTY_REVISION, oldest_revision, probe};

/// Maximum number of changes per page.
pub const PAGE_CHANGES_MAX: usize = 20;
/// The number of revisions that one search probes for an earlier generation of a key.
const PROBES: i64 = 1_000;
/// Number of revisions probed per request. etcd accepts 128 operations in a transaction.
const PROBES_PER_TXN: usize = 100;

#[derive(Debug)]
pub enum RecentChange {
    Put {
        kv: KeyValue,
        /// A revision at which this value can be read. The revision that wrote it may be compacted.
        readable_at: i64,
    },
    Deletion {
        revision: i64,
    },
}

/// What precedes a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Earlier {
    /// The page reaches the cluster's first revision.
    Nothing,
    /// The next page begins at this revision.
    Page(i64),
    /// The cluster has compacted the changes up to this revision.
    Compacted(i64),
}

#[derive(Debug)]
pub struct RecentPage {
    pub changes: Vec<RecentChange>,
    pub earlier: Earlier,
    /// Whether only a sample of revisions was probed, so that a short-lived generation of the key may be missing.
    pub is_sampled: bool,
}

/// Returns a key's changes from revision `at` backwards. With `is_thorough`, every revision is searched for an earlier
/// generation of the key.
///
/// # Errors
/// The cluster's error.
pub async fn recent_changes<C: Cluster>(
    cluster: &C,
    key: &Bytes,
    mut at: i64,
    is_thorough: bool,
) -> Result<RecentPage, C::Error> {
    let mut page = RecentPage { changes: Vec::new(), earlier: Earlier::Nothing, is_sampled: false };
    let oldest = oldest_revision(cluster, key, at).await?;
    while at >= oldest && at > EMPTY_REVISION {
        if page.changes.len() >= PAGE_CHANGES_MAX {
            return Ok(RecentPage { earlier: Earlier::Page(at), ..page });
        }
        let request = pb::RangeRequest { count_only: false, ..probe(key, at) };
        if let Some(kv) = cluster.range(request, usize::MAX).await?.kvs.pop() {
            at = kv.mod_revision - 1;
            page.changes.push(RecentChange::Put { readable_at: kv.mod_revision.max(oldest), kv });
            continue;
        }
        let end = if is_thorough { oldest.max(at - PROBES) } else { oldest };
        let (deletion, is_sampled) = last_deletion(cluster, key, &Bytes::new(), end, at).await?;
        page.is_sampled |= is_sampled;
        if let Some(revision) = deletion {
            page.changes.push(RecentChange::Deletion { revision });
            at = revision - 1;
        } else if end > oldest {
            return Ok(RecentPage { earlier: Earlier::Page(end), ..page });
        } else {
            // The key is missing at the oldest revision. Only a backup knows whether this revision deleted it.
            at = oldest;
            break;
        }
    }
    let earlier = if at > EMPTY_REVISION { Earlier::Compacted(at) } else { Earlier::Nothing };
    Ok(RecentPage { earlier, ..page })
}

/// For a range that is empty at revision `from`, searches the revisions after `oldest` for the one that emptied it. Also
/// returns whether the search skipped any later revisions. An empty `range_end` selects a single key.
///
/// # Errors
/// The cluster's error.
pub async fn last_deletion<C: Cluster>(
    cluster: &C,
    key: &Bytes,
    range_end: &Bytes,
    oldest: i64,
    from: i64,
) -> Result<(Option<i64>, bool), C::Error> {
    let mut missing = from;
    let mut probed = 0;
    for probes in probes(oldest, from).chunks(PROBES_PER_TXN) {
        let mut existing_at = None;
        for (at, exists) in probes.iter().zip(exists(cluster, key, range_end, probes).await?) {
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
            match *exists(cluster, key, range_end, &[middle]).await? {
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

/// Checks in a single request whether the range had a key at each of these revisions.
async fn exists<C: Cluster>(
    cluster: &C,
    key: &Bytes,
    range_end: &Bytes,
    at: &[i64],
) -> Result<Vec<bool>, C::Error> {
    let operations = at.iter().map(|revision| pb::RequestOp {
        request: Some(pb::request_op::Request::RequestRange(pb::RangeRequest {
            range_end: range_end.clone(),
            ..probe(key, *revision)
        })),
    });
    let request = pb::TxnRequest { success: operations.collect(), ..Default::default() };
    let response = cluster.read_txn(request).await?;
    let count = |response: &pb::ResponseOp| match &response.response {
        Some(pb::response_op::Response::ResponseRange(range)) => range.count,
        _ => 0,
    };
    Ok(response.responses.iter().map(|response| count(response) > 0).collect())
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

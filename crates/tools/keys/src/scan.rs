//! Reads a range of keys from a cluster at one revision, page by page, and finds the revisions that can be read.

use bytes::Bytes;
use etched_proto::etcdserverpb as pb;
use etched_proto::keys::{UNBOUNDED, prefix_end};
use etched_proto::mvccpb::KeyValue;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::cluster::{Cluster, Rejection};
use crate::compare::Rows;
use crate::connection::Connection;
use crate::error::Error;
use crate::range::KeyRange;

/// The revision of a new cluster, which has no keys.
pub const EMPTY_REVISION: i64 = 1;
/// The number of keys is chosen so that a page has about this many bytes.
const PAGE_BYTES: usize = 2 << 20;
/// A larger response is discarded without decoding, and requested again with fewer keys.
const PAGE_BYTES_MAX: usize = 8 << 20;
const FIRST_PAGE_KEYS: i64 = 16;
/// Maximum number of keys per page. etcd holds a whole response in memory, however large its values are.
const PAGE_KEYS_MAX: i64 = 1_000;

/// Builds a request that tests whether a key existed at a revision.
pub(crate) fn probe(key: &Bytes, revision: i64) -> pb::RangeRequest {
    let key = key.clone();
    pb::RangeRequest { key, revision, serializable: true, count_only: true, ..Default::default() }
}

/// Returns the header of a linearizable read in `keys`, which has the cluster's ID and its current revision.
///
/// # Errors
/// The cluster's error.
pub async fn current_revision<C: Cluster>(
    cluster: &C,
    keys: &KeyRange,
) -> Result<pb::ResponseHeader, C::Error> {
    let request = pb::RangeRequest { serializable: false, ..probe(&keys.range_start(), 0) };
    Ok(cluster.range(request, usize::MAX).await?.header.unwrap_or_default())
}

/// Finds the oldest revision that is not compacted, by binary search, because no response contains it. If `newest` is
/// compacted too, returns `newest + 1`. `key` is any key that the user may read.
///
/// # Errors
/// The cluster's error.
pub async fn oldest_revision<C: Cluster>(
    cluster: &C,
    key: &Bytes,
    newest: i64,
) -> Result<i64, C::Error> {
    let mut compacted = 0;
    let mut readable = newest.saturating_add(1);
    while readable - compacted > 1 {
        let middle = i64::midpoint(compacted, readable);
        match cluster.range(probe(key, middle), usize::MAX).await {
            Ok(_) => readable = middle,
            Err(error) if C::rejection(&error) == Some(Rejection::Compacted) => compacted = middle,
            Err(error) => return Err(error),
        }
    }
    Ok(readable)
}

/// Counts the keys at a revision.
///
/// # Errors
/// [`Error::Compacted`], [`Error::FutureRevision`], [`Error::Cluster`].
pub async fn count(cluster: &Connection, keys: &KeyRange, revision: i64) -> Result<u64, Error> {
    let request = pb::RangeRequest { count_only: true, ..first_request(keys, revision) };
    Ok(cluster.range(request, usize::MAX).await?.count.unsigned_abs())
}

/// Streams the keys as they were at `revision`, which must be positive.
pub fn scan<'a>(cluster: &'a Connection, keys: &KeyRange, revision: i64) -> Rows<'a> {
    assert!(revision > 0, "all pages must be read at the same revision");
    let first = (Some(first_request(keys, revision)), keys.range_end());
    let pages = stream::try_unfold(first, move |(request, end)| async move {
        let Some(mut request) = request else { return Ok::<_, Error>(None) };
        let response = read_page(cluster, &mut request).await?;
        let next = next_request(request, &response, &end);
        Ok(Some((stream::iter(response.kvs).map(Ok), (next, end))))
    });
    pages.try_flatten().boxed_local()
}

fn first_request(keys: &KeyRange, revision: i64) -> pb::RangeRequest {
    pb::RangeRequest {
        key: keys.range_start(),
        range_end: keys.range_end(),
        revision,
        limit: FIRST_PAGE_KEYS,
        ..Default::default()
    }
}

/// Reads a page, and lowers the request's limit until the response is small enough.
async fn read_page(
    cluster: &Connection,
    request: &mut pb::RangeRequest,
) -> Result<pb::RangeResponse, Error> {
    loop {
        // A single value may be as large as the cluster allows.
        let bytes_max = if request.limit == 1 { usize::MAX } else { PAGE_BYTES_MAX };
        match cluster.range(request.clone(), bytes_max).await {
            Err(Error::TooLarge) if request.limit > 1 => request.limit = (request.limit / 8).max(1),
            response => return response,
        }
    }
}

/// Returns the request for the page after `response`, in a scan that ends at `end`.
fn next_request(
    request: pb::RangeRequest,
    response: &pb::RangeResponse,
    end: &Bytes,
) -> Option<pb::RangeRequest> {
    let (Some(first), Some(last), true) =
        (response.kvs.first(), response.kvs.last(), response.more)
    else {
        let key = request.range_end.clone();
        return (key != *end).then(|| pb::RangeRequest { key, range_end: end.clone(), ..request });
    };
    let bytes: usize = response.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
    let fitting = (PAGE_BYTES * response.kvs.len() / bytes.max(1)) as i64;
    Some(pb::RangeRequest {
        key: [&last.key[..], &[0]].concat().into(),
        range_end: nearby_end(first, last, end),
        limit: fitting.clamp(1, PAGE_KEYS_MAX.min(4 * request.limit)),
        ..request
    })
}

/// Guesses an end that lies some pages after the page from `first` to `last`. For each page, etcd counts all keys up to
/// the end of the request, so a scan that always asks up to `end` takes quadratic time.
fn nearby_end(first: &KeyValue, last: &KeyValue, end: &Bytes) -> Bytes {
    let shared = first.key.iter().zip(&last.key).take_while(|(a, b)| a == b).count();
    let nearby = prefix_end(&last.key[..shared.saturating_sub(1)]);
    let is_nearer = nearby != UNBOUNDED && (*end == UNBOUNDED || nearby < *end);
    if is_nearer { nearby } else { end.clone() }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn pages_cover_each_key_of_the_range_once(
            stored in prop::collection::btree_set(prop::collection::vec(byte(), 1..6), 0..300),
            prefix in prop::collection::vec(byte(), 0..3),
            limit in 1..5_i64,
        ) {
            let keys = KeyRange::with_prefix(&prefix);
            let mut next = Some(pb::RangeRequest { limit, ..first_request(&keys, 1) });
            let mut found = Vec::new();
            while let Some(request) = next {
                let is_before_end =
                    |key: &&Vec<u8>| request.range_end == UNBOUNDED || key[..] < request.range_end[..];
                let mut rest = stored.range(request.key.to_vec()..).take_while(is_before_end);
                let kv = |key: &Vec<u8>| KeyValue { key: key.clone().into(), ..Default::default() };
                let kvs = rest.by_ref().take(limit as usize).map(kv).collect();
                let response = pb::RangeResponse { kvs, more: rest.next().is_some(), ..Default::default() };
                found.extend(response.kvs.iter().map(|kv| kv.key.to_vec()));
                next = next_request(request, &response, &keys.range_end());
            }
            let expected: Vec<_> = stored.into_iter().filter(|key| key.starts_with(&prefix)).collect();
            prop_assert_eq!(found, expected);
        }
    }

    fn byte() -> impl Strategy<Value = u8> {
        prop::sample::select(&[0, 1, 254, 255][..])
    }
}

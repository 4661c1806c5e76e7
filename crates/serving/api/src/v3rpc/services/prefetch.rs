//! Prefetches the previous values that a write needs before the write is proposed. This is done only while the page
//! cache is cold.
//!
//! Otherwise apply would block on the disk, which would delay all other writes. Prefetching only fills caches, so it
//! never changes the result of a write.

use std::sync::Arc;
use std::time::Duration;

use etched_member::state::blocking::{self, IfRefused};
use etched_mvcc::Revision;
use etched_proto::etcdserverpb as pb;
use pb::compare::CompareTarget;
use pb::request_op::Request as Op;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::state::Api;

/// Maximum number of blocking threads per network thread.
pub const BLOCKING_THREADS: usize = 32;
/// Maximum time to wait for a prefetch. After this time, the write is proposed anyway.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Limits concurrent prefetches for writes across the process, even while the disk hangs. Further writes wait for a
/// permit.
static FOR_WRITES: Semaphore = Semaphore::const_new(16);
/// A separate limit for Gets, so that a flood of them cannot delay writes.
static FOR_RANGES: Semaphore = Semaphore::const_new(8);

pub(crate) async fn run(api: &Api, request: &pb::TxnRequest) {
    let mut keys = Vec::new();
    collect_keys(request, &|key| api.member.hub.wants_previous(key), &mut keys);
    let current = api.member.reader.current_revision();
    let revisions: Vec<Revision> =
        keys.iter().filter_map(|key| api.member.reader.stored_revision(key, current)).collect();
    if !revisions.is_empty() {
        let reader = api.member.reader.clone();
        run_limited(&FOR_WRITES, move || reader.prefetch(&revisions)).await;
    }
}

/// Prefetches the record for a single-key range, which would otherwise block one of the read pool's few threads on the
/// disk.
pub(crate) async fn for_range(api: &Arc<Api>, request: &pb::RangeRequest) {
    let reader = &api.member.reader;
    if request.range_end.is_empty()
        && !(request.count_only || request.keys_only)
        && reader.is_cold()
        && let Some(revision) = reader.stored_revision(&request.key, request.revision)
    {
        let api = Arc::clone(api);
        let read = move || {
            let started = Instant::now();
            api.member.reader.prefetch(&[revision]);
            api.slow_reads.record_with_cache(started, || true);
        };
        run_limited(&FOR_RANGES, read).await;
    }
}

async fn run_limited(permits: &'static Semaphore, read: impl FnOnce() + Send + 'static) {
    let prefetch = async {
        let permit = permits.acquire().await;
        let task = blocking::run(IfRefused::Skip, move || {
            read();
            drop(permit);
        });
        task.await;
    };
    let _ = tokio::time::timeout(WAIT_MAX, prefetch).await;
}

/// Collects the keys to prefetch. Skips the failure branch, which rarely runs, and all but the first key of a range.
fn collect_keys<'a>(
    txn: &'a pb::TxnRequest,
    is_watched: &dyn Fn(&[u8]) -> bool,
    keys: &mut Vec<&'a [u8]>,
) {
    let record_targets = [CompareTarget::Value as i32, CompareTarget::Lease as i32];
    let compares = txn.compare.iter().filter(|compare| record_targets.contains(&compare.target));
    keys.extend(compares.map(|compare| &compare.key[..]));
    for op in &txn.success {
        match &op.request {
            Some(Op::RequestPut(put))
                if put.prev_kv || put.ignore_value || put.ignore_lease || is_watched(&put.key) =>
            {
                keys.push(&put.key)
            }
            Some(Op::RequestDeleteRange(delete)) if delete.prev_kv || is_watched(&delete.key) => {
                keys.push(&delete.key)
            }
            Some(Op::RequestRange(range)) if !range.count_only && !range.keys_only => {
                keys.push(&range.key)
            }
            Some(Op::RequestTxn(nested)) => collect_keys(nested, is_watched, keys),
            _ => {}
        }
    }
}

//! Estimates the size of a transaction's response without running the transaction.
//!
//! Only the branch that would run is measured, and keys are excluded once the branch has deleted or overwritten them.
//! Values written by the transaction are excluded too, so the estimate is a lower bound.

use bytes::Bytes;
use etched_proto::etcdserverpb::{RangeRequest, TxnRequest};

use crate::compare::Threads;
use crate::error::Error;
use crate::index::KeyRange;
use crate::intervals::Intervals;
use crate::range::needed_bytes;
use crate::shared::{Core, Snapshot};
use crate::txn::{Branch, Op};

/// See [`Reader::txn_response_bytes`](crate::Reader::txn_response_bytes).
pub(crate) fn txn_response_bytes(
    core: &Core,
    snapshot: &Snapshot,
    request: &TxnRequest,
) -> Result<usize, Error> {
    let mut bytes = 0;
    let mut changed = Intervals::default();
    let mut puts = 0;
    let mut fails = false;
    Branch::choose(core, snapshot, request, Threads::One)?.try_for_each(&mut |op| {
        let now = |range: &RangeRequest| {
            needed_bytes(&snapshot.tree, range, snapshot.current, |key| changed.contains(key), puts)
        };
        let previous = |wanted: bool, key: &Bytes, range_end: Bytes| match wanted {
            true => now(&RangeRequest { key: key.clone(), range_end, ..Default::default() }),
            false => 0,
        };
        let readable = snapshot.compact_revision..=snapshot.current;
        match op {
            Op::Range(range) if range.revision > 0 && !readable.contains(&range.revision) => {
                fails = true
            }
            Op::Range(range) if range.count_only => {}
            Op::Range(range) if range.revision <= 0 => bytes += now(range),
            Op::Range(range) => {
                bytes += needed_bytes(&snapshot.tree, range, range.revision, |_| false, 0)
            }
            Op::Put(put) => {
                bytes += previous(put.prev_kv, &put.key, Bytes::new());
                changed.insert_key(&put.key);
                puts += 1;
            }
            Op::Delete(delete) => {
                bytes += previous(delete.prev_kv, &delete.key, delete.range_end.clone());
                match KeyRange::new(&delete.key, &delete.range_end) {
                    KeyRange::One(key) => changed.insert_key(key),
                    KeyRange::Range { from, until } => changed.insert(from, until),
                }
            }
            Op::Txn(_) | Op::Empty => {}
        }
        Ok(())
    })?;
    Ok(if fails { 0 } else { bytes })
}

//! Estimates the size of a transaction's response without running the transaction.
//!
//! Only the branch that would run is measured, and keys are excluded once the branch has deleted or overwritten them.
//! A key that the branch has put counts for each later range that covers it, regardless of limits and filters.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use etched_proto::etcdserverpb::{RangeRequest, TxnRequest};

use crate::compare::Threads;
use crate::error::Error;
use crate::index::KeyRange;
use crate::intervals::Intervals;
use crate::range::needed_lens;
use crate::shared::{Core, Snapshot};
use crate::txn::{Branch, Op};

/// The records that a response needs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ResponseSize {
    /// Their number.
    pub records: usize,
    /// Their total size.
    pub bytes: usize,
}

impl ResponseSize {
    fn add(&mut self, lens: &[usize]) {
        self.records += lens.len();
        self.bytes += lens.iter().sum::<usize>();
    }
}

/// See [`Reader::txn_response_size`](crate::Reader::txn_response_size).
pub(crate) fn txn_response_size(
    core: &Core,
    snapshot: &Snapshot,
    request: &TxnRequest,
    bytes_max: usize,
) -> Result<ResponseSize, Error> {
    let mut size = ResponseSize::default();
    let mut changed = Intervals::default();
    let mut puts = BTreeMap::new();
    let mut fails = false;
    Branch::choose(core, snapshot, request, Threads::One)?.try_for_each(&mut |op| {
        let now = |range: &RangeRequest| {
            let is_changed = |key: &[u8]| changed.contains(key);
            needed_lens(&snapshot.tree, range, snapshot.current, is_changed, puts.len())
        };
        let previous = |wanted: bool, key: &Bytes, range_end: Bytes| match wanted {
            true => now(&RangeRequest { key: key.clone(), range_end, ..Default::default() }),
            false => Vec::new(),
        };
        let readable = snapshot.compact_revision..=snapshot.current;
        match op {
            Op::Range(range) if range.revision > 0 && !readable.contains(&range.revision) => {
                fails = true
            }
            _ if size.bytes > bytes_max => {}
            Op::Range(range) if range.count_only => {}
            Op::Range(range) if range.revision <= 0 => {
                size.add(&now(range));
                size.add(&put_lens(&puts, range));
            }
            Op::Range(range) => {
                size.add(&needed_lens(&snapshot.tree, range, range.revision, |_| false, 0));
            }
            Op::Put(put) => {
                size.add(&previous(put.prev_kv, &put.key, Bytes::new()));
                let kept = previous(put.ignore_value, &put.key, Bytes::new());
                let value = put.value.len() + kept.iter().sum::<usize>();
                changed.insert_key(&put.key);
                puts.insert(put.key.clone(), value);
            }
            Op::Delete(delete) => {
                size.add(&previous(delete.prev_kv, &delete.key, delete.range_end.clone()));
                match KeyRange::new(&delete.key, &delete.range_end) {
                    KeyRange::One(key) => changed.insert_key(key),
                    KeyRange::Range { from, until } => changed.insert(from, until),
                }
            }
            Op::Txn(_) | Op::Empty => {}
        }
        Ok(())
    })?;
    Ok(if fails { ResponseSize::default() } else { size })
}

/// Returns the size of each key and value in `range` that the transaction has put. `puts` has the size of each value.
fn put_lens(puts: &BTreeMap<Bytes, usize>, range: &RangeRequest) -> Vec<usize> {
    let bounds = match KeyRange::new(&range.key, &range.range_end) {
        KeyRange::One(key) => (Bound::Included(key), Bound::Included(key)),
        KeyRange::Range { from, until: None } => (Bound::Included(from), Bound::Unbounded),
        KeyRange::Range { from, until: Some(until) } => {
            (Bound::Included(from), Bound::Excluded(until.max(from)))
        }
    };
    let covered = puts.range::<[u8], _>(bounds);
    covered.map(|(key, value)| key.len() + if range.keys_only { 0 } else { *value }).collect()
}

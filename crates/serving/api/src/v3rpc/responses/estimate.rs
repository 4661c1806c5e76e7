//! Estimates how much data a request reads and returns. Only the key index is consulted, and no records are read.
//!
//! The store may change before the request runs, and it is not known which branch of a transaction will run. An
//! estimate therefore affects only when a request runs, never its result.

use bytes::Bytes;
use etched_mvcc::{RangeMeasurement, Reader};
use etched_proto::etcdserverpb as pb;
use pb::compare::CompareTarget;
use pb::range_request::SortTarget;
use pb::request_op::Request as Op;

use super::reply::RESPONSE_BYTES_MAX;

/// The cost of visiting a key in the index. Work is measured in bytes.
const VISIT_COST: usize = 32;
/// The cost of deleting a key.
pub(crate) const DELETE_COST: usize = 512;
/// Bytes of memory for each key of a response, in addition to its record.
pub(crate) const KEY_BYTES: usize = 64;
/// A quick estimate samples this many keys, and extrapolates from them.
const QUICK_KEYS: usize = 512;
/// A quick estimate examines this many ranges. Each further range counts as [`UNKNOWN_COST`].
const QUICK_RANGES: usize = 512;
const UNKNOWN_COST: usize = 64 << 10;

/// The estimated cost of a request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Estimate {
    /// The request's work, in bytes read or their equivalent.
    pub(crate) work: usize,
    /// The size of the response in bytes.
    pub(crate) response_bytes: usize,
    /// Whether `response_bytes` is only approximate, because a quick estimate did not examine all keys.
    pub(crate) is_rough: bool,
    /// How many values the response can have at most. This depends only on the request.
    pub(crate) values_max: u16,
}

impl Estimate {
    fn combine(self, other: Self, merge: fn(usize, usize) -> usize) -> Self {
        Self {
            work: merge(self.work, other.work),
            response_bytes: merge(self.response_bytes, other.response_bytes),
            is_rough: self.is_rough || other.is_rough,
            values_max: saturating_u16(merge(self.values_max.into(), other.values_max.into())),
        }
    }

    fn plus(self, other: Self) -> Self {
        self.combine(other, usize::saturating_add)
    }
}

/// The sizes of the records that a transaction has put so far. Its later reads may return them.
#[derive(Debug, Clone, Copy, Default)]
struct Written {
    total: usize,
    largest: usize,
}

impl Written {
    fn add(&mut self, put: &pb::PutRequest) {
        let bytes = put.key.len() + put.value.len() + KEY_BYTES;
        self.total += bytes;
        self.largest = self.largest.max(bytes);
    }

    /// The most that these records add to the response to `range`.
    fn returned_by(self, range: &pb::RangeRequest) -> Estimate {
        let response_bytes = match (range.count_only, range.range_end.is_empty()) {
            (true, _) => 0,
            (false, true) => self.largest,
            (false, false) => self.total,
        };
        Estimate { response_bytes, ..Estimate::default() }
    }
}

/// Makes the estimate for one request.
pub(crate) struct Estimator<'a> {
    reader: &'a Reader,
    /// How many more keys and ranges may be examined, or `None` for no limit.
    budget: Option<(usize, usize)>,
}

impl<'a> Estimator<'a> {
    /// Creates an estimator for the network thread. Its running time does not depend on the size of the store.
    pub(crate) const fn quick(reader: &'a Reader) -> Self {
        Self { reader, budget: Some((QUICK_KEYS, QUICK_RANGES)) }
    }

    /// Creates an estimator that examines every key, for use on the read pool.
    pub(crate) const fn exact(reader: &'a Reader) -> Self {
        Self { reader, budget: None }
    }

    pub(crate) fn txn(&mut self, txn: &pb::TxnRequest) -> Estimate {
        self.txn_after(txn, &mut Written::default())
    }

    fn txn_after(&mut self, txn: &pb::TxnRequest, written: &mut Written) -> Estimate {
        let mut on_failure = *written;
        let success = self.branch(&txn.success, written);
        let larger = success.combine(self.branch(&txn.failure, &mut on_failure), usize::max);
        written.total = written.total.max(on_failure.total);
        written.largest = written.largest.max(on_failure.largest);
        txn.compare.iter().fold(larger, |sum, compare| sum.plus(self.compare(compare)))
    }

    fn branch(&mut self, ops: &[pb::RequestOp], written: &mut Written) -> Estimate {
        let mut sum = Estimate::default();
        for op in ops {
            sum = sum.plus(match &op.request {
                Some(Op::RequestRange(range)) => self.range(range).plus(written.returned_by(range)),
                Some(Op::RequestPut(put)) => {
                    written.add(put);
                    self.put(put)
                }
                Some(Op::RequestDeleteRange(delete)) => self.delete(delete),
                Some(Op::RequestTxn(txn)) => self.txn_after(txn, written),
                None => Estimate::default(),
            });
            // A larger estimate would change nothing, and would only delay the refusal.
            if sum.response_bytes > RESPONSE_BYTES_MAX {
                break;
            }
        }
        sum
    }

    pub(crate) fn put(&mut self, put: &pb::PutRequest) -> Estimate {
        if !put.prev_kv && !put.ignore_value && !put.ignore_lease {
            return Estimate::default();
        }
        let previous = self.range(&key_range(&put.key, &Bytes::new()));
        if put.prev_kv { previous } else { Estimate { work: previous.work, ..Estimate::default() } }
    }

    pub(crate) fn delete(&mut self, delete: &pb::DeleteRangeRequest) -> Estimate {
        let work = self.count(&delete.key, &delete.range_end).saturating_mul(DELETE_COST);
        let deletion = Estimate { work, ..Estimate::default() };
        match delete.prev_kv {
            true => deletion.plus(self.range(&key_range(&delete.key, &delete.range_end))),
            false => deletion,
        }
    }

    fn compare(&mut self, compare: &pb::Compare) -> Estimate {
        let record_targets = [CompareTarget::Value as i32, CompareTarget::Lease as i32];
        let work = match record_targets.contains(&compare.target) {
            true => self.range(&key_range(&compare.key, &compare.range_end)).work,
            false => self.count(&compare.key, &compare.range_end) * VISIT_COST,
        };
        Estimate { work, ..Estimate::default() }
    }

    pub(crate) fn range(&mut self, range: &pb::RangeRequest) -> Estimate {
        if range.count_only {
            return Estimate::default();
        }
        // Sorting by value reads all records. For other sort orders, the first keys serve as a sample of the returned
        // keys.
        let by_value = range.sort_target == SortTarget::Value as i32;
        let limit = usize::try_from(range.limit).ok().filter(|limit| *limit > 0 && !by_value);
        let limit = limit.unwrap_or(usize::MAX);
        let keys_only = range.keys_only && !by_value;
        let values_max = match (keys_only, range.range_end.is_empty()) {
            (true, _) => 0,
            (false, true) => 1,
            (false, false) => saturating_u16(limit),
        };
        if !self.consume_range_budget() {
            return Estimate {
                work: UNKNOWN_COST,
                is_rough: true,
                values_max,
                ..Estimate::default()
            };
        }
        let plain = pb::RangeRequest { keys_only, ..key_range(&range.key, &range.range_end) };
        let in_key_order = pb::RangeRequest {
            sort_order: 0,
            sort_target: 0,
            limit: 0,
            keys_only,
            ..range.clone()
        };
        // A read at an old revision or with filters may take a long time even if it returns only a few keys.
        let is_plain = pb::RangeRequest { serializable: false, ..in_key_order.clone() } == plain;
        let (request, scan_limit) = match self.budget {
            Some((keys, _)) if !range.range_end.is_empty() => (plain, limit.min(keys.max(1))),
            _ => (in_key_order, limit),
        };
        let is_guess = self.budget.is_some() && !is_plain && !range.range_end.is_empty();
        let RangeMeasurement { count, bytes } = self.measure(request, scan_limit);
        let measured = count.min(scan_limit);
        let returned = count.min(limit);
        let bytes = (bytes as u128 * returned as u128 / measured.max(1) as u128) as usize;
        let is_sorted = range.sort_order != 0 || range.sort_target != 0;
        let visited = if is_sorted || !is_plain { count } else { returned };
        Estimate {
            work: bytes.saturating_add(visited * VISIT_COST),
            // `returned` includes keys that a filter drops, so cap the per-key overhead at four times the record bytes.
            // No record is smaller than a quarter of that overhead.
            response_bytes: bytes
                .saturating_add((returned * KEY_BYTES).min(bytes.saturating_mul(4))),
            is_rough: is_guess || measured < returned,
            values_max,
        }
    }

    /// Returns the number of keys in a range, and the size of the first `limit` of them. Both are zero for a request
    /// that will fail.
    fn measure(&mut self, request: pb::RangeRequest, limit: usize) -> RangeMeasurement {
        let request = pb::RangeRequest { limit: i64::try_from(limit).unwrap_or(0), ..request };
        let measured = self.reader.measure(&request).unwrap_or_default();
        if let Some((keys, _)) = &mut self.budget {
            *keys = keys.saturating_sub(measured.count.min(limit));
        }
        measured
    }

    fn count(&mut self, key: &[u8], range_end: &[u8]) -> usize {
        match range_end.is_empty() {
            true => 1,
            false if self.consume_range_budget() => self.reader.count(key, range_end),
            false => UNKNOWN_COST / DELETE_COST,
        }
    }

    fn consume_range_budget(&mut self) -> bool {
        let Some((_, ranges)) = &mut self.budget else { return true };
        *ranges = ranges.saturating_sub(1);
        *ranges > 0
    }
}

fn saturating_u16(count: usize) -> u16 {
    u16::try_from(count).unwrap_or(u16::MAX)
}

fn key_range(key: &Bytes, range_end: &Bytes) -> pb::RangeRequest {
    pb::RangeRequest { key: key.clone(), range_end: range_end.clone(), ..Default::default() }
}

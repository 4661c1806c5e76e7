//! The quotas of prefixes, and whether a write fits into them.
//!
//! ```text
//! apply ── the key that holds the quotas has changed ──> Table <── check ── network threads, before a proposal
//! ```
//! Apply only reports what it has written, and enforces nothing, so the replicated state stays etcd's.
//!
//! Measuring a prefix takes the lock of the key index. A prefix cannot grow faster than the whole store, so one
//! measurement admits writes until the store has received as many bytes as the quota had left.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use etched_mvcc::{Reader, Revision};
use etched_proto::etcdserverpb::request_op::Request;
use etched_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use etched_proto::etchedpb::{Quota, QuotaUsage, Size};
use etched_proto::mvccpb::KeyValue;
use etched_proto::quotas;
use parking_lot::RwLock;
use prost::Message as _;
use rustc_hash::FxHashMap;

/// The quotas that this member has applied.
pub struct Quotas {
    reader: Reader,
    table: RwLock<Arc<Table>>,
    /// Whether the key holds quotas, even unreadable ones.
    are_stored: AtomicBool,
    /// The bytes of all records that this run has applied.
    written: AtomicU64,
}

#[derive(Default)]
struct Table {
    /// The change of the key from which the table was read.
    revision: Option<Revision>,
    is_unreadable: bool,
    /// In the order of their prefixes.
    limits: Vec<Limit>,
}

struct Limit {
    quota: Quota,
    /// The position of the longest other prefix with which this one begins.
    outer: Option<usize>,
    /// The prefix is within its quota as long as [`Quotas::written`] does not exceed this.
    fits_until: AtomicU64,
}

/// The bytes that a write adds to each limit, by its position.
type Charges = FxHashMap<usize, u64>;

/// A write does not fit into a quota.
#[derive(Debug, PartialEq, Eq)]
pub struct Exceeded {
    pub used: Size,
    pub limit_bytes: u64,
    pub added_bytes: u64,
}

impl Quotas {
    pub(crate) fn new(reader: Reader) -> Self {
        let quotas = Self {
            reader,
            table: RwLock::default(),
            are_stored: AtomicBool::new(false),
            written: AtomicU64::new(0),
        };
        quotas.on_applied(0);
        quotas
    }

    /// Called by apply after it has added records of `bytes`, and before it responds.
    pub(crate) fn on_applied(&self, bytes: usize) {
        self.written.fetch_add(bytes as u64, Ordering::Release);
        let revision = self.reader.last_put(&quotas::KEY);
        if revision == self.table.read().revision {
            return;
        }
        // A member that cannot read its database stops, and the next run reads the key again.
        let Ok(record) = self.reader.kv_at(&quotas::KEY, self.reader.current_revision()) else {
            return;
        };
        let value = record.and_then(|record| KeyValue::decode(record).ok()).map(|kv| kv.value);
        let list =
            value.filter(|value| quotas::is_marked(value)).map(|value| quotas::decode(&value));
        let are_stored = list.is_some();
        let is_unreadable = matches!(list, Some(Err(_)));
        if is_unreadable {
            tracing::warn!("ignoring the stored quotas, which cannot be read");
        }
        let mut table = Table { revision, is_unreadable, limits: Vec::new() };
        list.and_then(Result::ok).into_iter().flatten().for_each(|quota| table.push(quota));
        *self.table.write() = Arc::new(table);
        self.are_stored.store(are_stored, Ordering::Release);
    }

    /// Whether the reserved key holds quotas. This takes no lock.
    pub fn are_stored(&self) -> bool {
        self.are_stored.load(Ordering::Acquire)
    }

    /// Whether the stored quotas cannot be read, so that none is enforced.
    pub fn are_unreadable(&self) -> bool {
        self.table.read().is_unreadable
    }

    /// Measures each quota whose prefix `is_wanted`.
    pub fn usage(&self, is_wanted: impl Fn(&Bytes) -> bool) -> Vec<QuotaUsage> {
        let table = Arc::clone(&self.table.read());
        let wanted = table.limits.iter().filter(|limit| is_wanted(&limit.quota.prefix));
        let measure = |Limit { quota, .. }: &Limit| QuotaUsage {
            used: Some(self.reader.prefix_size(&quota.prefix)),
            limit_bytes: quota.limit_bytes,
        };
        wanted.map(measure).collect()
    }

    /// Checks that the puts of a transaction fit into their quotas, whichever branches run.
    ///
    /// # Errors
    /// One of the quotas that the transaction may exceed.
    pub fn check(&self, txn: &TxnRequest) -> Result<(), Exceeded> {
        let table = Arc::clone(&self.table.read());
        let written = self.written.load(Ordering::Acquire);
        for (position, added_bytes) in self.txn_charges(&table, txn) {
            let Limit { quota, fits_until, .. } = &table.limits[position];
            if written + added_bytes <= fits_until.load(Ordering::Relaxed) {
                continue;
            }
            let used = self.reader.prefix_size(&quota.prefix);
            let left = quota.limit_bytes.saturating_sub(used.current_bytes + used.history_bytes);
            if added_bytes > left {
                return Err(Exceeded { used, limit_bytes: quota.limit_bytes, added_bytes });
            }
            fits_until.store(written.saturating_add(left), Ordering::Relaxed);
        }
        Ok(())
    }

    fn txn_charges(&self, table: &Table, txn: &TxnRequest) -> Charges {
        let mut charges = self.branch_charges(table, &txn.success);
        for (position, bytes) in self.branch_charges(table, &txn.failure) {
            let charge = charges.entry(position).or_default();
            *charge = bytes.max(*charge);
        }
        charges
    }

    fn branch_charges(&self, table: &Table, ops: &[RequestOp]) -> Charges {
        let mut charges = Charges::default();
        let mut add =
            |(position, bytes): (usize, u64)| *charges.entry(position).or_default() += bytes;
        for op in ops {
            match &op.request {
                // No quota can prevent its own change.
                Some(Request::RequestPut(put)) if put.key != quotas::KEY => {
                    table.covering(&put.key).for_each(|limit| add((limit, self.put_bytes(put))));
                }
                Some(Request::RequestTxn(txn)) => {
                    self.txn_charges(table, txn).into_iter().for_each(&mut add);
                }
                _ => {}
            }
        }
        charges
    }

    fn put_bytes(&self, put: &PutRequest) -> u64 {
        let bytes = match put.ignore_value {
            true => self.reader.current_bytes(&put.key),
            false => put.key.len() + put.value.len(),
        };
        bytes as u64
    }
}

impl Table {
    /// Adds a quota whose prefix is greater than all others.
    fn push(&mut self, quota: Quota) {
        let outer = self.covering(&quota.prefix).next();
        self.limits.push(Limit { quota, outer, fits_until: AtomicU64::new(0) });
    }

    /// The positions of the limits that apply to `key`, the longest prefix first.
    fn covering(&self, key: &[u8]) -> impl Iterator<Item = usize> {
        // Each prefix of the key is also a prefix of the last entry that does not follow the key.
        let last = self.limits.partition_point(|limit| limit.quota.prefix <= key).checked_sub(1);
        std::iter::successors(last, |position| self.limits[*position].outer)
            .filter(move |position| key.starts_with(&self.limits[*position].quota.prefix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_covered_by_exactly_its_prefixes() {
        // All words of up to four letters, in order.
        let mut words: Vec<Vec<u8>> = (1..=4_u32)
            .flat_map(|length| (0..1_u32 << length).map(move |bits| (length, bits)))
            .map(|(length, bits)| (0..length).map(|at| b"ab"[(bits >> at & 1) as usize]).collect())
            .collect();
        words.sort();
        for step in 1..6 {
            let mut table = Table::default();
            for word in words.iter().step_by(step) {
                table.push(Quota { prefix: word.clone().into(), limit_bytes: 0 });
            }
            for key in &words {
                let is_prefix = |at: &usize| key.starts_with(&table.limits[*at].quota.prefix);
                let expected: Vec<_> = (0..table.limits.len()).rev().filter(is_prefix).collect();
                assert_eq!(table.covering(key).collect::<Vec<_>>(), expected);
            }
        }
    }
}

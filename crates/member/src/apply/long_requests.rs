//! Detects requests that may be slow to apply, so that the responses to earlier requests can be sent first.

use etched_apply::raft_request::Request;
use etched_proto::etcdserverpb::TxnRequest;
use etched_proto::etcdserverpb::request_op::Request as Op;

use super::Apply;

/// A range with more keys than this counts as expensive. The limit is low, because even a few large values can make a
/// request slow.
const KEYS_MAX: usize = 16;

impl Apply {
    /// Whether `request` reads or deletes many keys.
    pub(super) fn is_expensive(&self, request: &Request) -> bool {
        match request {
            Request::DeleteRange(delete) => self.has_many_keys(&delete.key, &delete.range_end),
            Request::Txn(txn) => self.is_expensive_txn(txn),
            _ => false,
        }
    }

    fn is_expensive_txn(&self, txn: &TxnRequest) -> bool {
        txn.compare.iter().any(|compare| self.has_many_keys(&compare.key, &compare.range_end))
            || txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
                Some(Op::RequestRange(range)) => self.has_many_keys(&range.key, &range.range_end),
                Some(Op::RequestDeleteRange(delete)) => {
                    self.has_many_keys(&delete.key, &delete.range_end)
                }
                Some(Op::RequestTxn(txn)) => self.is_expensive_txn(txn),
                Some(Op::RequestPut(_)) | None => false,
            })
    }

    fn has_many_keys(&self, key: &[u8], range_end: &[u8]) -> bool {
        !range_end.is_empty() && self.member.reader.count(key, range_end) > KEYS_MAX
    }
}

//! Estimates the bytes that a request adds. `Space::check_quota` in `etched_member` compares them with the quota.

use etched_proto::etcdserverpb as pb;

use pb::request_op::Request;

use crate::raft_request;

/// Quota cost of a lease, in bytes.
pub const LEASE_COST: u64 = 64;
/// Quota cost of a record in addition to its key and value, in bytes.
const RECORD_COST: u64 = 256;

/// Returns an upper bound on the bytes that a put adds.
pub fn put_cost(put: &pb::PutRequest) -> u64 {
    RECORD_COST + (put.key.len() + put.value.len()) as u64
}

/// Returns an upper bound on the bytes that a transaction adds: the cost of its larger branch, computed recursively.
pub fn txn_cost(txn: &pb::TxnRequest) -> u64 {
    branch_cost(&txn.success).max(branch_cost(&txn.failure))
}

/// Whether a request may add data. Deletions do not count as adding data, because they must succeed when the database
/// is full.
pub fn adds_data(request: &raft_request::Request) -> bool {
    use raft_request::Request;
    match request {
        Request::Put(_) | Request::LeaseGrant(_) => true,
        Request::Txn(txn) => txn_cost(txn) > 0,
        _ => false,
    }
}

fn branch_cost(ops: &[pb::RequestOp]) -> u64 {
    ops.iter()
        .map(|op| match &op.request {
            Some(Request::RequestPut(put)) => put_cost(put),
            Some(Request::RequestTxn(txn)) => txn_cost(txn),
            _ => 0,
        })
        .sum()
}

/// Calls `visit` for each deletion in a transaction, including both branches and nested transactions. Stops at the
/// first error.
///
/// # Errors
/// The error of `visit`.
pub fn visit_deletions<E>(
    txn: &pb::TxnRequest,
    visit: &mut impl FnMut(&pb::DeleteRangeRequest) -> Result<(), E>,
) -> Result<(), E> {
    txn.success.iter().chain(&txn.failure).try_for_each(|op| match &op.request {
        Some(Request::RequestDeleteRange(deletion)) => visit(deletion),
        Some(Request::RequestTxn(nested)) => visit_deletions(nested, visit),
        _ => Ok(()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(value: &'static [u8]) -> pb::RequestOp {
        let put = pb::PutRequest { key: "k".into(), value: value.into(), ..Default::default() };
        pb::RequestOp { request: Some(Request::RequestPut(put)) }
    }

    #[test]
    fn txn_cost_includes_nested_puts() {
        let nested = pb::TxnRequest { failure: vec![put(b"")], ..Default::default() };
        let nested = pb::RequestOp { request: Some(Request::RequestTxn(nested)) };
        let txn = pb::TxnRequest { success: vec![nested, put(b"")], ..Default::default() };
        assert_eq!(txn_cost(&txn), 2 * 257);
    }

    #[test]
    fn txn_cost_uses_the_costlier_branch() {
        let txn = pb::TxnRequest {
            success: vec![put(b"1234")],
            failure: vec![put(b""), put(b"")],
            ..Default::default()
        };
        assert_eq!(txn_cost(&txn), 2 * 257);
    }
}

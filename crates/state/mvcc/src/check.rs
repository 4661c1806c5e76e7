//! Rejects invalid requests before they are proposed. All checks are pure functions of the request.
//!
//! Apply does not repeat these checks. Like etcd, it accepts every entry in the log. The checks run in the same order
//! as in etcd, because the order determines which error is returned for a request with several mistakes.

use std::collections::BTreeSet;

use etched_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use etched_proto::etcdserverpb::request_op::Request;
use etched_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

use crate::error::Error;
use crate::intervals::Intervals;
use crate::range::{has_revision_filters, is_key_order};
use crate::txn::needs_previous_record;

/// Checks a Range request.
///
/// # Errors
/// [`Error::EmptyKey`], [`Error::InvalidSortOption`].
pub fn range(request: &RangeRequest) -> Result<(), Error> {
    require_key(&request.key)?;
    let known = SortOrder::try_from(request.sort_order).is_ok()
        && SortTarget::try_from(request.sort_target).is_ok();
    if known { Ok(()) } else { Err(Error::InvalidSortOption) }
}

/// Checks a RangeStream request.
///
/// # Errors
/// The errors of [`range`], plus [`Error::StreamSorted`] and [`Error::StreamFiltered`].
pub fn range_stream(request: &RangeRequest) -> Result<(), Error> {
    range(request)?;
    // As in etcd, any sort target is accepted without an order.
    if request.sort_order != SortOrder::None as i32 && !is_key_order(request) {
        return Err(Error::StreamSorted);
    }
    if has_revision_filters(request) { Err(Error::StreamFiltered) } else { Ok(()) }
}

/// Checks a Put request.
///
/// # Errors
/// [`Error::EmptyKey`], [`Error::ValueProvided`], [`Error::LeaseProvided`].
pub fn put(request: &PutRequest) -> Result<(), Error> {
    require_key(&request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(Error::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 { Err(Error::LeaseProvided) } else { Ok(()) }
}

/// Checks a DeleteRange request.
///
/// # Errors
/// [`Error::EmptyKey`].
pub fn delete_range(request: &DeleteRangeRequest) -> Result<(), Error> {
    require_key(&request.key)
}

/// Checks a Txn request and its nested transactions.
///
/// `max_ops` limits the length of the longest of the `compare`, `success` and `failure` lists. The limit for a nested
/// transaction is `max_ops` minus that length.
///
/// # Errors
/// [`Error::TooManyOperations`], [`Error::EmptyKey`], the errors of each operation, [`Error::KeyNotFound`] for an empty
/// operation, and [`Error::DuplicateKey`]. One check has no counterpart in etcd: [`Error::KeyNotFound`] for a put with
/// `ignore_value` or `ignore_lease` whose key is deleted earlier in the same transaction. etcd would crash on such a
/// transaction (see [`Error::KeptKeyDeleted`]), but returns this same error if the key does not exist at all.
pub fn txn(request: &TxnRequest, max_ops: usize) -> Result<(), Error> {
    check_structure(request, max_ops)?;
    check_duplicate_keys(&request.success)?;
    check_duplicate_keys(&request.failure)?;
    check_ignore_after_delete(&request.success, None)?;
    check_ignore_after_delete(&request.failure, None)?;
    Ok(())
}

/// Whether the transaction can be served without a raft proposal: every operation of both branches is a plain range.
pub fn is_read_only(request: &TxnRequest) -> bool {
    all_ranges(request, |_| true)
}

/// Whether a read-only transaction may skip the linearizable read: it contains ranges, and all are serializable.
///
/// A compare has no serializable flag. etcd treats a transaction without operations as serializable, so in etcd a check
/// such as "do I still hold the lock?" can return a stale result.
pub fn is_serializable(request: &TxnRequest) -> bool {
    let has_ranges = !request.success.is_empty() || !request.failure.is_empty();
    has_ranges && all_ranges(request, |range| range.serializable)
}

fn all_ranges(request: &TxnRequest, matches: impl Fn(&RangeRequest) -> bool) -> bool {
    request.success.iter().chain(&request.failure).all(|op| match &op.request {
        Some(Request::RequestRange(range)) => matches(range),
        _ => false,
    })
}

fn require_key(key: &[u8]) -> Result<(), Error> {
    if key.is_empty() { Err(Error::EmptyKey) } else { Ok(()) }
}

fn check_structure(request: &TxnRequest, max_ops: usize) -> Result<(), Error> {
    let ops = request.compare.len().max(request.success.len()).max(request.failure.len());
    let left = max_ops.checked_sub(ops).ok_or(Error::TooManyOperations)?;
    request.compare.iter().try_for_each(|compare| require_key(&compare.key))?;
    request.success.iter().chain(&request.failure).try_for_each(|op| match &op.request {
        Some(Request::RequestRange(request)) => range(request),
        Some(Request::RequestPut(request)) => put(request),
        Some(Request::RequestDeleteRange(request)) => delete_range(request),
        Some(Request::RequestTxn(request)) => check_structure(request, left),
        None => Err(Error::KeyNotFound),
    })
}

/// The keys that a branch writes. Used to check the enclosing branches for duplicates.
#[derive(Default)]
struct WriteSet<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Intervals,
}

/// Rejects a branch that writes a key twice, but only in the cases that etcd detects.
///
/// At each nesting level, etcd checks deletions first, then nested transactions, then puts. It therefore accepts a
/// nested put whose key is covered by a later nested deletion. It also compares `range_end` literally, so an open-ended
/// deletion (`\0`) covers nothing.
fn check_duplicate_keys(ops: &[RequestOp]) -> Result<WriteSet<'_>, Error> {
    let mut written = WriteSet::default();
    for op in ops {
        if let Some(Request::RequestDeleteRange(delete)) = &op.request {
            match &delete.range_end[..] {
                [] => written.deletes.insert_key(&delete.key),
                end => written.deletes.insert(&delete.key, Some(end)),
            }
        }
    }
    for op in ops {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            let success = check_duplicate_keys(&nested.success)?;
            let failure = check_duplicate_keys(&nested.failure)?;
            // A key that both branches put counts once, because only one branch runs.
            let puts: BTreeSet<&[u8]> = success.puts.union(&failure.puts).copied().collect();
            puts.into_iter().try_for_each(|key| written.put(key))?;
            for (from, until) in success.deletes.iter().chain(failure.deletes.iter()) {
                written.deletes.insert(from, until);
            }
        }
    }
    for op in ops {
        if let Some(Request::RequestPut(put)) = &op.request {
            written.put(&put.key)?;
        }
    }
    Ok(written)
}

impl<'a> WriteSet<'a> {
    fn put(&mut self, key: &'a [u8]) -> Result<(), Error> {
        if self.deletes.contains(key) || !self.puts.insert(key) {
            return Err(Error::DuplicateKey);
        }
        Ok(())
    }
}

/// Rejects a put with `ignore_value` or `ignore_lease` if the transaction may already have deleted its key.
///
/// Once [`check_duplicate_keys`] has passed, only a deletion without an upper bound can have deleted the key, and no
/// put in between can have recreated it. `deleted` is the lowest start key of such deletions so far. Returns its
/// updated value.
fn check_ignore_after_delete<'a>(
    ops: &'a [RequestOp],
    mut deleted: Option<&'a [u8]>,
) -> Result<Option<&'a [u8]>, Error> {
    let lower = |a: Option<&'a [u8]>, b: Option<&'a [u8]>| match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (a, b) => a.or(b),
    };
    for op in ops {
        match &op.request {
            Some(Request::RequestDeleteRange(delete)) if delete.range_end[..] == [0] => {
                deleted = lower(deleted, Some(&delete.key));
            }
            Some(Request::RequestPut(put))
                if needs_previous_record(put)
                    && deleted.is_some_and(|lowest| &put.key[..] >= lowest) =>
            {
                return Err(Error::KeyNotFound);
            }
            Some(Request::RequestTxn(nested)) => {
                let success = check_ignore_after_delete(&nested.success, deleted)?;
                let failure = check_ignore_after_delete(&nested.failure, deleted)?;
                deleted = lower(success, failure);
            }
            _ => {}
        }
    }
    Ok(deleted)
}

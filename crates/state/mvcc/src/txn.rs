//! Transactions. The compares choose a branch, the checks accept or reject that branch as a whole, and then the branch
//! runs.
//!
//! ```text
//! request ──compares──> Branch ──checks──> prefetch ──> run (under the lock, memory only) ──> OpResult ──> response
//!           state before the txn           old records   index and memory table change        records fetched
//! ```
//! While the branch runs, it collects only the revisions that the response needs. The records are read afterwards,
//! which is safe because a record never changes. A put with `ignore_value` or `ignore_lease` needs the previous record
//! while it runs, so such records are read beforehand.

use etched_proto::etcdserverpb::request_op::Request;
use etched_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest,
};
use etched_proto::raw::{
    RawDeleteRangeResponse, RawPutResponse, RawRangeResponse, RawResponseOp, RawTxnResponse,
};

use crate::compare::{self, Threads};
use crate::error::Error;
use crate::index::{KeyRange, Tree};
use crate::intervals::Intervals;
use crate::leases::Leases;
use crate::range::{self, Selection};
use crate::record::Revision;
use crate::shared::{Core, Snapshot};

/// Maximum number of keys that a small transaction may visit. Each key may need a disk read.
const SMALL_KEYS_MAX: usize = crate::limit(16, 4);

/// The operations selected by a transaction's compares, with nested transactions resolved as well.
#[derive(Debug)]
pub(crate) struct Branch<'a> {
    pub(crate) succeeded: bool,
    pub(crate) ops: Vec<Op<'a>>,
}

#[derive(Debug)]
pub(crate) enum Op<'a> {
    Range(&'a RangeRequest),
    Put(&'a PutRequest),
    Delete(&'a DeleteRangeRequest),
    Txn(Branch<'a>),
    /// An operation without content.
    Empty,
}

/// The result of an operation, before its records are read. `revision` goes into the response header.
#[derive(Debug)]
pub(crate) enum OpResult<'a> {
    Range { request: &'a RangeRequest, keys: PendingRange, revision: i64 },
    Put { prev: Option<Revision>, revision: i64 },
    Delete { deleted: i64, prev: Vec<Revision>, revision: i64 },
    Txn { succeeded: bool, parts: Vec<Self> },
}

/// The keys of a range inside a transaction.
#[derive(Debug)]
pub(crate) enum PendingRange {
    Selected(Selection),
    /// There are too many keys to select under the lock. They are selected later, from this tree and at this revision.
    Deferred(Tree, i64),
}

impl<'a> Branch<'a> {
    /// Evaluates the compares on the state before the transaction, and chooses the branches.
    pub(crate) fn choose(
        core: &Core,
        snapshot: &Snapshot,
        request: &'a TxnRequest,
        threads: Threads,
    ) -> Result<Self, Error> {
        let mut succeeded = true;
        for compare in &request.compare {
            succeeded = compare::evaluate(core, snapshot, compare, threads)?;
            if !succeeded {
                break;
            }
        }
        let ops = if succeeded { &request.success } else { &request.failure };
        let op = |op: &'a RequestOp| {
            Ok(match &op.request {
                Some(Request::RequestRange(request)) => Op::Range(request),
                Some(Request::RequestPut(request)) => Op::Put(request),
                Some(Request::RequestDeleteRange(request)) => Op::Delete(request),
                Some(Request::RequestTxn(request)) => {
                    Op::Txn(Self::choose(core, snapshot, request, threads)?)
                }
                None => Op::Empty,
            })
        };
        Ok(Self { succeeded, ops: ops.iter().map(op).collect::<Result<_, Error>>()? })
    }

    /// Calls `visit` for each operation in the order in which they run.
    pub(crate) fn try_for_each(
        &self,
        visit: &mut impl FnMut(&Op<'a>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.ops.iter().try_for_each(|op| match op {
            Op::Txn(branch) => branch.try_for_each(visit),
            op => visit(op),
        })
    }

    /// Rejects the branch if etcd would refuse it, or if etcd would panic. Uses the state before the transaction.
    pub(crate) fn check(&self, snapshot: &Snapshot, leases: &dyn Leases) -> Result<(), Error> {
        self.try_for_each(&mut |op| match op {
            Op::Range(request) => check_revision(snapshot, request.revision),
            Op::Put(request) => check_put(&snapshot.tree, request, leases),
            _ => Ok(()),
        })?;
        self.try_for_each(&mut |op| match op {
            Op::Range(request) => range::check_target(request),
            Op::Empty => Err(Error::EmptyOperation),
            _ => Ok(()),
        })?;
        self.check_ignore_after_delete()
    }

    /// Rejects a put with `ignore_value` or `ignore_lease` if an earlier operation in this branch deletes its key.
    fn check_ignore_after_delete(&self) -> Result<(), Error> {
        let mut deleted = Intervals::default();
        self.try_for_each(&mut |op| {
            match op {
                Op::Delete(request) => match KeyRange::new(&request.key, &request.range_end) {
                    KeyRange::One(key) => deleted.insert_key(key),
                    KeyRange::Range { from, until } => deleted.insert(from, until),
                },
                Op::Put(request)
                    if needs_previous_record(request) && deleted.contains(&request.key) =>
                {
                    return Err(Error::KeptKeyDeleted);
                }
                Op::Put(request) => deleted.remove_key(&request.key),
                _ => {}
            }
            Ok(())
        })
    }
}

/// Returns whether the put needs the key's current record, because it sets `ignore_value` or `ignore_lease`.
pub(crate) fn needs_previous_record(request: &PutRequest) -> bool {
    request.ignore_value || request.ignore_lease
}

/// Checks that the put's lease exists. If the put sets `ignore_value` or `ignore_lease`, also checks that the key
/// exists.
pub(crate) fn check_put(
    tree: &Tree,
    request: &PutRequest,
    leases: &dyn Leases,
) -> Result<(), Error> {
    check_lease(request, leases)?;
    if needs_previous_record(request) && tree.at(&request.key, crate::index::LATEST).is_none() {
        return Err(Error::KeyNotFound);
    }
    Ok(())
}

/// Checks that the lease of a put exists.
pub(crate) fn check_lease(request: &PutRequest, leases: &dyn Leases) -> Result<(), Error> {
    let known = request.lease == 0 || leases.exists(request.lease);
    if known { Ok(()) } else { Err(Error::LeaseNotFound) }
}

/// Checks the revision of a range inside a transaction. The rule differs from that of a plain range: a negative
/// revision counts as compacted, except -1 before the first compaction.
fn check_revision(snapshot: &Snapshot, revision: i64) -> Result<(), Error> {
    match revision {
        0 => Ok(()),
        revision if revision > snapshot.current => Err(Error::FutureRevision),
        revision if revision < snapshot.compact_revision => Err(Error::Compacted),
        _ => Ok(()),
    }
}

/// Returns whether a read-only transaction is cheap in both branches, and needs at most `bytes_max` bytes of records.
pub(crate) fn is_small(snapshot: &Snapshot, request: &TxnRequest, bytes_max: usize) -> bool {
    let tree = &snapshot.tree;
    let current = snapshot.current;
    let mut keys = 0;
    let mut bytes = 0;
    let mut fits = |range: &RangeRequest| {
        let revision = range_revision(range.revision, current);
        if check_revision(snapshot, range.revision).is_err()
            || !range::is_small(tree, range, revision, current)
        {
            return false;
        }
        if !range.count_only {
            let size = range::measure(tree, range, revision);
            keys += size.count;
            bytes += size.bytes;
        }
        keys <= SMALL_KEYS_MAX && bytes <= bytes_max
    };
    let compared = |compare: &Compare| RangeRequest {
        key: compare.key.clone(),
        range_end: compare.range_end.clone(),
        keys_only: !compare::reads_records(compare),
        ..RangeRequest::default()
    };
    let mut ops = request.success.iter().chain(&request.failure);
    request.compare.iter().all(|compare| fits(&compared(compare)))
        && ops.all(|op| matches!(&op.request, Some(Request::RequestRange(range)) if fits(range)))
}

/// Serves a transaction that only reads.
pub(crate) fn read_only(
    core: &Core,
    snapshot: &Snapshot,
    request: &TxnRequest,
) -> Result<RawTxnResponse, Error> {
    let branch = Branch::choose(core, snapshot, request, Threads::One)?;
    branch.try_for_each(&mut |op| match op {
        Op::Range(request) => check_revision(snapshot, request.revision),
        _ => Err(Error::EmptyOperation),
    })?;
    read_only_response(core, snapshot, &branch)
}

fn read_only_response(
    core: &Core,
    snapshot: &Snapshot,
    branch: &Branch<'_>,
) -> Result<RawTxnResponse, Error> {
    let response = |op: &Op<'_>| match op {
        Op::Range(request) => {
            range::check_target(request)?;
            let revision = range_revision(request.revision, snapshot.current);
            let selection = range::select(&snapshot.tree, request, revision, true);
            let op_response = core.range_response(request, selection)?;
            Ok(RawResponseOp::Range(RawRangeResponse {
                header: header(snapshot.current),
                ..op_response
            }))
        }
        Op::Txn(branch) => nested(read_only_response(core, snapshot, branch)?),
        _ => Err(Error::EmptyOperation),
    };
    let responses = branch.ops.iter().map(response).collect::<Result<_, Error>>()?;
    Ok(RawTxnResponse { header: None, succeeded: branch.succeeded, responses })
}

/// Builds the responses for an executed branch.
pub(crate) fn build_responses(
    core: &Core,
    parts: Vec<OpResult<'_>>,
) -> Result<Vec<RawResponseOp>, Error> {
    parts.into_iter().map(|part| build_op_response(core, part)).collect()
}

fn build_op_response(core: &Core, part: OpResult<'_>) -> Result<RawResponseOp, Error> {
    let records = |revisions: &[Revision]| -> Result<Vec<_>, Error> {
        Ok(core.fetch(revisions)?.into_iter().map(|record| record.bytes).collect())
    };
    match part {
        OpResult::Range { request, keys, revision } => {
            let selection = match keys {
                PendingRange::Selected(selection) => selection,
                PendingRange::Deferred(tree, at) => range::select(&tree, request, at, true),
            };
            let op_response = core.range_response(request, selection)?;
            Ok(RawResponseOp::Range(RawRangeResponse { header: header(revision), ..op_response }))
        }
        OpResult::Put { prev, revision } => {
            let prev_kv = records(prev.as_slice())?.pop();
            Ok(RawResponseOp::Put(RawPutResponse { header: header(revision), prev_kv }))
        }
        OpResult::Delete { deleted, prev, revision } => {
            let prev_kvs = records(&prev)?;
            let op_response =
                RawDeleteRangeResponse { header: header(revision), deleted, prev_kvs };
            Ok(RawResponseOp::DeleteRange(op_response))
        }
        OpResult::Txn { succeeded, parts } => nested(RawTxnResponse {
            header: None,
            succeeded,
            responses: build_responses(core, parts)?,
        }),
    }
}

/// A nested transaction is answered with an empty header.
fn nested(op_response: RawTxnResponse) -> Result<RawResponseOp, Error> {
    Ok(RawResponseOp::Txn(RawTxnResponse {
        header: Some(ResponseHeader::default()),
        ..op_response
    }))
}

/// Returns the header for an operation's response, in which only the revision is set.
#[expect(clippy::unnecessary_wraps, reason = "the field is optional")]
fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}

/// The revision that a range inside a transaction reads, after [`check_revision`].
pub(crate) fn range_revision(requested: i64, current: i64) -> i64 {
    if requested > 0 { requested } else { current }
}

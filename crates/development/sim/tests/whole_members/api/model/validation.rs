//! The requests that a member must reject in every state, and the error for each.

use bytes::Bytes;
use etched_apply::error::Error;
use etched_proto::etcdserverpb as pb;
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request;

use super::Command;
use super::keys::{Span, requests};

/// `operations_max` is the value of `--max-txn-ops`.
pub(crate) fn validate(command: &Command, operations_max: usize) -> Result<(), Error> {
    let Command::Keys(request) = command else { return Ok(()) };
    check_fields(request, operations_max)?;
    let Request::RequestTxn(txn) = request else { return Ok(()) };
    Writes::of(&txn.success)?;
    Writes::of(&txn.failure)?;
    let reuses = |branch| reuses_deleted_key(branch, &mut Vec::new());
    require(!reuses(&txn.success) && !reuses(&txn.failure), Error::KeyNotFound)
}

fn check_fields(request: &Request, operations_max: usize) -> Result<(), Error> {
    match request {
        Request::RequestRange(range) => {
            require(!range.key.is_empty(), Error::EmptyKey)?;
            require(SortOrder::try_from(range.sort_order).is_ok(), Error::InvalidSortOption)?;
            require(SortTarget::try_from(range.sort_target).is_ok(), Error::InvalidSortOption)
        }
        Request::RequestPut(put) => {
            require(!put.key.is_empty(), Error::EmptyKey)?;
            require(!put.ignore_value || put.value.is_empty(), Error::ValueProvided)?;
            require(!put.ignore_lease || put.lease == 0, Error::LeaseProvided)
        }
        Request::RequestDeleteRange(delete) => require(!delete.key.is_empty(), Error::EmptyKey),
        Request::RequestTxn(txn) => {
            let longest = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
            require(longest <= operations_max, Error::TooManyOps)?;
            require(txn.compare.iter().all(|compare| !compare.key.is_empty()), Error::EmptyKey)?;
            for operation in txn.success.iter().chain(&txn.failure) {
                let request = operation.request.as_ref().ok_or(Error::KeyNotFound)?;
                check_fields(request, operations_max - longest)?;
            }
            Ok(())
        }
    }
}

/// The writes of a branch that etcd's search for duplicate keys knows about.
#[derive(Default)]
struct Writes {
    puts: Vec<Bytes>,
    deletions: Vec<Span>,
}

impl Writes {
    /// etcd looks at deletions, then at nested transactions, and then at puts. It ignores deletions without an end.
    fn of(branch: &[pb::RequestOp]) -> Result<Self, Error> {
        let mut writes = Self::default();
        let mut ordered: Vec<&Request> = requests(branch).collect();
        ordered.sort_by_key(|request| match request {
            Request::RequestDeleteRange(_) | Request::RequestRange(_) => 0,
            Request::RequestTxn(_) => 1,
            Request::RequestPut(_) => 2,
        });
        for request in ordered {
            match request {
                Request::RequestDeleteRange(delete) if delete.range_end[..] != [0] => {
                    writes.deletions.push(Span::new(&delete.key, &delete.range_end));
                }
                Request::RequestTxn(txn) => {
                    writes.add_either(Self::of(&txn.success)?, Self::of(&txn.failure)?)?;
                }
                Request::RequestPut(put) => writes.add_put(&put.key)?,
                Request::RequestDeleteRange(_) | Request::RequestRange(_) => {}
            }
        }
        Ok(writes)
    }

    /// Adds two branches of which only one runs.
    fn add_either(&mut self, success: Self, failure: Self) -> Result<(), Error> {
        for key in
            success.puts.iter().chain(failure.puts.iter().filter(|key| !success.puts.contains(key)))
        {
            self.add_put(key)?;
        }
        self.deletions.extend(success.deletions.into_iter().chain(failure.deletions));
        Ok(())
    }

    fn add_put(&mut self, key: &Bytes) -> Result<(), Error> {
        let is_written =
            self.puts.contains(key) || self.deletions.iter().any(|span| span.contains(key));
        self.puts.push(key.clone());
        require(!is_written, Error::DuplicateKey)
    }
}

/// Whether a put may need the value or the lease of a key that was `deleted` before it. etcd crashes on that.
fn reuses_deleted_key(branch: &[pb::RequestOp], deleted: &mut Vec<Span>) -> bool {
    requests(branch).any(|request| match request {
        Request::RequestRange(_) => false,
        Request::RequestPut(put) => {
            (put.ignore_value || put.ignore_lease)
                && deleted.iter().any(|span| span.contains(&put.key))
        }
        Request::RequestDeleteRange(delete) => {
            deleted.push(Span::new(&delete.key, &delete.range_end));
            false
        }
        Request::RequestTxn(txn) => {
            let mut deleted_on_failure = deleted.clone();
            let reuses = reuses_deleted_key(&txn.success, deleted)
                || reuses_deleted_key(&txn.failure, &mut deleted_on_failure);
            deleted.append(&mut deleted_on_failure);
            reuses
        }
    })
}

pub(super) const fn require(condition: bool, error: Error) -> Result<(), Error> {
    if condition { Ok(()) } else { Err(error) }
}

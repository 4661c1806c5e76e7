//! Keeps serializable reads from going back in time when they reach a lagging member.
//!
//! The proxy tracks the highest revision that it has returned, called the mark. If a linearizable read returns a
//! revision below the mark, the cluster was restored from a backup, and the mark is reset. That read's revision cannot
//! serve as the new mark, because concurrent calls may have returned later revisions. All reads are therefore made
//! linearizable until a read that began after the reset has completed.

use std::cell::Cell;

use bytes::Bytes;
use etched_net::grpc::Method;
use etched_proto::etcdserverpb::{RangeRequest, ResponseHeader};
use prost::Message;
use tonic::Status;

use super::message::decode;

/// Number of attempts per endpoint to get a recent enough response, as in etcd.
const ATTEMPTS: usize = 5;

/// The newest revision that a client has seen.
#[derive(Debug, Default)]
pub(super) struct RevisionOrdering(Cell<Mark>);

/// The minimum revision that the response to a request must have.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Mark {
    revision: i64,
    resets: u64,
    /// Whether a response from before the last reset may have had a higher revision than `revision`.
    is_incomplete: bool,
}

impl Mark {
    /// Whether the high-water mark is unreliable, so that only a linearizable read guarantees ordering.
    pub(super) fn is_unknown(self) -> bool {
        self.revision == 0 || self.is_incomplete
    }
}

/// Decodes only the response header, which is the first field of every response that is subject to ordering.
#[derive(Clone, PartialEq, Message)]
struct HeaderOnly {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
}

impl RevisionOrdering {
    /// Whether the responses of this method are subject to ordering.
    pub(super) fn applies_to(method: Method) -> bool {
        matches!(method, Method::Range | Method::Put | Method::DeleteRange | Method::Txn)
    }

    /// Returns the current mark. The response to a request that begins now must not be older.
    pub(super) fn newest(&self) -> Mark {
        self.0.get()
    }

    /// Whether the client may receive this response to a request that began at the mark `start`. An accepted response
    /// advances the mark.
    ///
    /// # Errors
    /// A message cannot be decoded.
    pub(super) fn accept(
        &self,
        method: Method,
        request: &Bytes,
        response: &Bytes,
        start: Mark,
    ) -> Result<bool, Status> {
        let revision = decode::<HeaderOnly>(response)?.header.unwrap_or_default().revision;
        let mut mark = self.0.get();
        // Writes are always ordered by the cluster, and must not be sent twice.
        if method == Method::Range {
            let is_older = revision < start.revision;
            if is_older && decode::<RangeRequest>(request)?.serializable {
                return Ok(false);
            }
            if mark.resets == start.resets {
                mark.is_incomplete = is_older;
                if is_older {
                    mark.revision = 0;
                    mark.resets += 1;
                }
            }
        }
        self.0.set(Mark { revision: mark.revision.max(revision), ..mark });
        Ok(true)
    }

    /// Checks whether to retry after `attempts` stale responses.
    ///
    /// # Errors
    /// The retry limit for this number of endpoints is exceeded.
    pub(super) fn check_attempts(attempts: usize, endpoints: usize) -> Result<(), Status> {
        if attempts <= ATTEMPTS * endpoints {
            return Ok(());
        }
        Err(Status::unknown(
            "etcdclient: no cluster members have a revision higher than the previously received revision",
        ))
    }
}

/// Makes a range request linearizable. This is needed for the proxy's first read, because clients may already have seen
/// later revisions through another endpoint.
///
/// # Errors
/// The request cannot be decoded.
pub(super) fn linearizable(request: &Bytes) -> Result<Bytes, Status> {
    let request = decode::<RangeRequest>(request)?;
    Ok(RangeRequest { serializable: false, ..request }.encode_to_vec().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serializable_read_is_rejected_if_older_than_the_newest_known_revision() {
        let ordering = RevisionOrdering::default();
        let accept = |method, serializable, revision, start| {
            let request = RangeRequest { serializable, ..Default::default() }.encode_to_vec();
            let header = Some(ResponseHeader { revision, ..Default::default() });
            let response = HeaderOnly { header }.encode_to_vec();
            ordering.accept(method, &request.into(), &response.into(), start).unwrap()
        };
        assert!(accept(Method::Put, false, 50, ordering.newest()));
        let before = ordering.newest();
        assert!(!accept(Method::Range, true, 3, before));
        assert!(accept(Method::Txn, false, 4, before));
        for _ in 0..2 {
            assert!(accept(Method::Range, false, 3, before));
            assert!(ordering.newest().is_unknown());
        }
        assert!(accept(Method::Range, false, 4, ordering.newest()));
        assert!(accept(Method::Range, false, 2, before));
        assert!(!ordering.newest().is_unknown());
        assert!(!accept(Method::Range, true, 3, ordering.newest()));
        assert!(accept(Method::Range, true, 4, ordering.newest()));
    }
}

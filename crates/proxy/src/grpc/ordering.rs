//! Keeps serializable reads from going back in time when they reach a member that lags behind.

use std::cell::Cell;

use bytes::Bytes;
use etched_net::grpc::Method;
use etched_proto::etcdserverpb::{RangeRequest, ResponseHeader};
use prost::Message;
use tonic::Status;

use super::message::decode;

/// How often each endpoint is asked for a newer response; etcd's.
const ATTEMPTS: usize = 5;

/// The newest revision that a client has seen.
#[derive(Debug, Default)]
pub(super) struct RevisionOrdering(Cell<i64>);

/// The header, which is the first field of all these responses.
#[derive(Clone, PartialEq, Message)]
struct HeaderOnly {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
}

impl RevisionOrdering {
    /// Whether the responses of this method have an order.
    pub(super) fn applies_to(method: Method) -> bool {
        matches!(method, Method::Range | Method::Put | Method::DeleteRange | Method::Txn)
    }

    /// The newest revision now. A response to a request that begins now must not be older.
    pub(super) fn newest(&self) -> i64 {
        self.0.get()
    }

    /// Whether this response is at least as new as `newest`. If so, it counts for later requests.
    ///
    /// # Errors
    /// It cannot be decoded.
    pub(super) fn accept(&self, response: &Bytes, newest: i64) -> Result<bool, Status> {
        let revision = decode::<HeaderOnly>(response)?.header.unwrap_or_default().revision;
        self.0.set(self.0.get().max(revision));
        Ok(revision >= newest)
    }

    /// The error when `attempts` answers were too old.
    ///
    /// # Errors
    /// There are enough attempts for this number of endpoints.
    pub(super) fn check_attempts(attempts: usize, endpoints: usize) -> Result<(), Status> {
        if attempts <= ATTEMPTS * endpoints {
            return Ok(());
        }
        Err(Status::unknown(
            "etcdclient: no cluster members have a revision higher than the previously received revision",
        ))
    }
}

/// Makes a range request linearizable. The proxy's first read needs this, because clients may have read elsewhere.
///
/// # Errors
/// It cannot be decoded.
pub(super) fn linearizable(request: &Bytes) -> Result<Bytes, Status> {
    let request = decode::<RangeRequest>(request)?;
    Ok(RangeRequest { serializable: false, ..request }.encode_to_vec().into())
}

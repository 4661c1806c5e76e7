//! Estimates the memory that a call holds, for the [connection budget](etched_net::budget). A request is measured in
//! its encoded form, so a refusal builds nothing.

use etched_apply::error::Error;
use etched_net::grpc::Method;
use etched_proto::etcdserverpb as pb;
use etched_proto::txn::Counts;
use etched_settings::Config;
use tonic::Status;

use super::{malformed, rewrite_like_etcd};
use crate::state::memory::SMALL_BYTES;

/// The limit for a request with a list of peer URLs, which takes many times its size once it is decoded.
const PEER_URLS_BYTES_MAX: usize = 64 << 10;
/// A Txn with more elements than this is checked against `--max-txn-ops` before it is decoded. A smaller one is checked
/// afterwards, because one with several mistakes must fail with the same error as in etcd.
const ELEMENTS_DECODED_MAX: usize = 4096;
/// Maximum bytes of events that are queued for a lock or an election. Further events are read from the store later.
pub(crate) const KEY_WATCH_OUTBOX_BYTES: usize = 4 << 10;

/// Returns the memory of a call in addition to its HTTP request and its message. The sizes are measured.
pub(crate) const fn by_call(method: Method) -> usize {
    match method {
        Method::Watch => 4 << 10,
        Method::LeaseKeepAlive => 6 << 10,
        Method::Lock | Method::Campaign | Method::RangeStream => 12 << 10,
        // If the client does not read, the outbox fills up behind the response that was last taken from it.
        Method::Observe => (12 << 10) + 2 * KEY_WATCH_OUTBOX_BYTES,
        Method::Snapshot => 20 << 10,
        _ => 1 << 10,
    }
}

/// Returns the memory that the only message of a call needs. The bytes of a large message itself have another budget.
///
/// # Errors
/// The message has too many elements for any budget.
pub(super) fn by_message(config: &Config, method: Method, body: &[u8]) -> Result<usize, Status> {
    let objects = match method {
        Method::Txn => decoded_txn(config, body)?,
        // The name becomes part of many keys, ranges, watchers and records.
        Method::Lock | Method::Campaign | Method::Observe => 24 * body.len(),
        Method::MemberAdd | Method::MemberUpdate if body.len() > PEER_URLS_BYTES_MAX => {
            return Err(Error::RequestTooLarge.into());
        }
        Method::MemberAdd | Method::MemberUpdate => 32 * body.len(),
        Method::Put | Method::Range | Method::DeleteRange => 0,
        // The generated servers copy a message, and then its fields.
        _ => 2 * body.len(),
    };
    Ok(objects + body.len().min(SMALL_BYTES))
}

fn decoded_txn(config: &Config, body: &[u8]) -> Result<usize, Status> {
    let mut counts = Counts::of(body);
    if !counts.is_complete {
        // Go's rules may let the decoder read further.
        counts = Counts::of(&rewrite_like_etcd(Method::Txn, body).map_err(malformed)?);
    }
    if counts.elements > ELEMENTS_DECODED_MAX && counts.longest_list > config.max_txn_ops {
        return Err(Error::TooManyOps.into());
    }
    // An element is decoded by the call and by apply, and has a response. A short list has room for four.
    Ok((3 * counts.elements + 4 * counts.nested) * size_of::<pb::RequestOp>())
}

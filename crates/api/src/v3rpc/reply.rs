//! Encodes the answer of a handler, and refuses one that is too large for gRPC.

use etched_proto::raw::Wire;
use tonic::Status;

use etched_net::grpc::{Framed, frame};

/// Largest message that etcd sends.
pub(super) const ANSWER_BYTES_MAX: usize = i32::MAX as usize;

/// Encodes the answer of a handler.
pub(super) fn reply(message: &impl Wire) -> Result<Framed, Status> {
    check_length(message.wire_len())?;
    Ok(frame(message))
}

pub(super) fn check_length(length: usize) -> Result<(), Status> {
    if length > ANSWER_BYTES_MAX {
        return Err(Status::resource_exhausted(format!(
            "grpc: trying to send message larger than max ({length} vs. {ANSWER_BYTES_MAX})"
        )));
    }
    Ok(())
}

/// The result for an answer that does not belong to its request. That is a bug in apply, and the outcome is unknown.
pub(super) fn mismatch() -> Result<Framed, Status> {
    debug_assert!(false, "apply answered another request");
    Err(Status::internal("etched: the answer does not belong to the request"))
}

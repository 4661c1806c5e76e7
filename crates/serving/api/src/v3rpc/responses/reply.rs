//! Encodes handler responses, and builds the statuses that several services share.

use etched_apply::error::Error;
use etched_proto::raw::Wire;
use tonic::Status;

use etched_net::grpc::{Framed, frame};

/// Largest message that etcd sends.
pub(crate) const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;

/// The result of a method of a generated trait.
pub(crate) type Reply<T> = tonic::Result<tonic::Response<T>>;

/// Encodes the response of a handler.
pub(crate) fn respond(message: &impl Wire) -> Result<Framed, Status> {
    check_length(message.wire_len())?;
    Ok(frame(message))
}

pub(crate) fn check_length(length: usize) -> Result<(), Status> {
    if length > RESPONSE_BYTES_MAX {
        return Err(Status::resource_exhausted(format!(
            "grpc: trying to send message larger than max ({length} vs. {RESPONSE_BYTES_MAX})"
        )));
    }
    Ok(())
}

/// The status for an apply result of the wrong type for its request. This indicates a bug in apply, and the request's
/// outcome is unknown.
pub(crate) fn mismatch() -> Status {
    debug_assert!(false, "the apply response does not match the request");
    Status::internal("etched: the response type does not match the request")
}

/// The status of a failed read. If the store cannot be read, this also logs the error.
pub(crate) fn read_error(error: etched_mvcc::Error) -> Status {
    if let Some(client_error) = Error::from_mvcc(&error) {
        return client_error.into();
    }
    tracing::error!(error = %error, "the database cannot be read");
    Status::data_loss(error.to_string())
}

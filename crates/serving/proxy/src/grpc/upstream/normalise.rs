//! Re-encodes requests that can read a range, as etcd's proxy does.
//!
//! etcd before 3.7.5 treats a present but empty range end as the end of the key space, yet checks permission only for
//! the first key. The canonical encoding omits such a field. DeleteRange needs no re-encoding, because etcd re-encodes
//! it for its raft log.

use bytes::Bytes;
use etched_net::grpc::{self, Method, PREFIX_LEN};
use etched_proto::as_go::{self, Malformed};
use etched_proto::etcdserverpb::RangeRequest;
use etched_proto::schema::Schema;
use etched_proto::txn;
use prost::{DecodeError, Message};
use tonic::Status;

/// Returns the request frame to send to the server.
///
/// # Errors
/// The request cannot be decoded. The status matches what an etched server would return.
pub(super) fn normalise(path: &str, frame: Bytes) -> Result<Bytes, Status> {
    let message = frame.slice(PREFIX_LEN..);
    let encoded = match Method::from_path(path) {
        Ok(Method::Txn) if txn::depth(&message) > txn::DEPTH_MAX => {
            return Err(Status::invalid_argument("etcdserver: too many operations in txn request"));
        }
        Ok(Method::Txn) => reencode(Method::Txn, &message, txn::decode),
        Ok(Method::Range | Method::RangeStream) => {
            reencode(Method::Range, &message, RangeRequest::decode)
        }
        _ => Ok(frame),
    };
    encoded.map_err(|error| Status::internal(format!("grpc: error unmarshalling request: {error}")))
}

fn reencode<M: Message>(
    method: Method,
    message: &Bytes,
    decode: fn(Bytes) -> Result<M, DecodeError>,
) -> Result<Bytes, Malformed> {
    let request = decode(message.clone()).or_else(|_| {
        let descriptor = Schema::get().method(method.path()).ok_or(Malformed::Wire)?;
        decode(as_go::rewrite(descriptor.input, message)?).map_err(|_| Malformed::Wire)
    })?;
    Ok(grpc::frame(&request).into_bytes())
}

//! Encodes requests that can read a range again, as etcd's proxy does.
//!
//! etcd before 3.7.5 takes a range end that is present but empty for the end of all keys, and checks the permission for
//! the first key only. The usual encoding leaves such a field out. DeleteRange needs nothing, because etcd encodes it
//! again for its log.

use bytes::Bytes;
use etched_net::grpc::{self, Method, PREFIX_LEN};
use etched_proto::as_go::{self, Malformed};
use etched_proto::etcdserverpb::RangeRequest;
use etched_proto::schema::Schema;
use etched_proto::txn;
use prost::{DecodeError, Message};
use tonic::Status;

/// The frame of a request as the server gets it.
///
/// # Errors
/// The request cannot be decoded. The status is the one that a server of etched gives.
pub(super) fn normalise(path: &str, frame: Bytes) -> Result<Bytes, Status> {
    let message = frame.slice(PREFIX_LEN..);
    let encoded = match Method::from_path(path) {
        Ok(Method::Txn) if txn::depth(&message) > txn::DEPTH_MAX => {
            return Err(Status::invalid_argument("etcdserver: too many operations in txn request"));
        }
        Ok(Method::Txn) => encode_again(Method::Txn, &message, txn::decode),
        Ok(Method::Range | Method::RangeStream) => {
            encode_again(Method::Range, &message, RangeRequest::decode)
        }
        _ => Ok(frame),
    };
    encoded.map_err(|error| Status::internal(format!("grpc: error unmarshalling request: {error}")))
}

fn encode_again<M: Message>(
    method: Method,
    message: &Bytes,
    decode: fn(Bytes) -> Result<M, DecodeError>,
) -> Result<Bytes, Malformed> {
    let request = decode(message.clone()).or_else(|_| {
        let known = Schema::get().method(method.path()).ok_or(Malformed::Wire)?;
        decode(as_go::rewrite(known.input, message)?).map_err(|_| Malformed::Wire)
    })?;
    Ok(grpc::frame(&request).into_bytes())
}

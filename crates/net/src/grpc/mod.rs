//! gRPC framing, statuses and the method table.
//!
//! All calls pass through this code, also those that tonic's generated services serve. It has etcd's texts for bad
//! input, and can send a message in parts (`docs/decisions/0001-own-grpc-framing.md`).

mod body;
mod encoding;
mod frame;
mod headers;
mod method;
mod metrics;
mod request_body;
mod stream;

pub use body::{Body, ChunkSource};
use encoding::start_headers;
pub use encoding::{Encoding, deadline_exceeded, trailers};
pub use frame::{
    Framed, GzipMessage, MessageReader, PREFIX_LEN, ReceiveProgress, frame, gzip, push_frame,
    too_large,
};
pub use headers::{GrpcHeaders, find_invalid_base64, format_timeout};
pub use method::{METHODS, Method, MethodKind};
pub use metrics::MethodCounters;
pub use request_body::GrpcRequestBody;
pub use stream::{gzip_chunk, stream};

use stream::PrefixedSource;

use http::Response;
use http::header::{CONTENT_TYPE, HeaderValue};
use tokio::time::Instant;
use tonic::Status;

/// A health check with this header gets "no leader" from a member that cannot serve, whatever the cause. etcd ignores it.
pub const FITNESS_PROBE: &str = "etched-fitness-probe";
/// A member repeats this header of a watch request, to say that no progress response overtakes an event. The gRPC proxy
/// sets it. Its progress requests are not always those of a client, so they open no progress window.
pub const ORDERED_PROGRESS: &str = "etched-ordered-progress";

/// A response that is only a status.
pub fn error(status: &Status) -> Response<Body> {
    let mut response = Response::new(Body::Empty);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.extend(trailers(status));
    response
}

/// A successful response of one message. The later parts of a large message end at `deadline`.
pub fn unary(message: Framed, encoding: Encoding, deadline: Option<Instant>) -> Response<Body> {
    let mut response = match message.into_parts() {
        (whole, None) => Response::new(Body::unary(whole)),
        (first, Some(rest)) => {
            stream(PrefixedSource::new(first, rest), Encoding::Identity, deadline)
        }
    };
    start_headers(&mut response, encoding);
    response
}

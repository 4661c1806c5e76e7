//! gRPC framing, statuses and the method table.
//!
//! All calls pass through this code, including those served by tonic's generated services. It returns etcd's error
//! messages for bad input, and can send a message in chunks (`docs/decisions/0001-own-grpc-framing.md`).

mod body;
mod encoding;
mod frame;
mod gzip;
mod headers;
mod method;
mod metrics;
mod pacer;
mod prefix;
mod request_body;
mod splitter;
mod stream;

pub use body::{Body, ChunkSource};
pub use encoding::{Encoding, deadline_exceeded, trailers};
use encoding::{ok_trailers, start_headers};
pub use frame::{
    Framed, GzipMessage, MessageReader, ReceiveProgress, frame, gzip, push_frame, too_large,
};
pub use headers::{GrpcHeaders, find_invalid_base64, format_timeout};
pub use method::{METHODS, Method, MethodKind};
pub use metrics::MethodCounters;
pub use pacer::{Pacer, take_turn};
pub use prefix::{MessagePosition, PREFIX_LEN, Prefix, split_message, with_prefix};
pub use request_body::GrpcRequestBody;
pub use splitter::Splitter;
pub use stream::stream;

use stream::PrefixedSource;

use http::Response;
use http::header::{CONTENT_TYPE, HeaderValue};
use tokio::time::Instant;
use tonic::Status;

/// A request header for health checks. If it is set, a member that cannot serve requests, for whatever reason, responds
/// with "no leader". etcd ignores this header.
pub const FITNESS_PROBE: &str = "etched-fitness-probe";
/// A header that the gRPC proxy sets on a watch request. A member echoes the header to guarantee that no progress
/// response overtakes an event. The header also disables the extra notifications that normally follow a progress
/// request (the progress window), because the proxy sends progress requests for its own purposes too.
pub const ORDERED_PROGRESS: &str = "etched-ordered-progress";

/// Builds a trailers-only response, which carries a status and no message.
pub fn error(status: &Status) -> Response<Body> {
    let mut response = Response::new(Body::Empty);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.extend(trailers(status));
    response
}

/// Builds a successful response with one message. Sending a chunked message stops at `deadline`.
pub fn unary(message: Framed, encoding: Encoding, deadline: Option<Instant>) -> Response<Body> {
    let mut response = match message.into_parts() {
        (bytes, None) => Response::new(Body::unary(bytes)),
        (first, Some(rest)) => {
            stream(PrefixedSource::new(first, rest), Encoding::Identity, deadline)
        }
    };
    start_headers(&mut response, encoding);
    response
}

//! Writes the headers and trailers of gRPC responses. [`Encoding`] names the compression of a call.

use http::Response;
use http::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tonic::Status;

use crate::grpc::Body;

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// The compression of a call's requests and responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    /// No compression.
    Identity,
    /// `grpc-encoding: gzip`.
    Gzip,
}

pub(super) fn start_headers(response: &mut Response<Body>, encoding: Encoding) {
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    if encoding == Encoding::Gzip {
        headers.insert("grpc-encoding", HeaderValue::from_static("gzip"));
    }
}

/// The status of a call whose `grpc-timeout` has passed.
pub fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// The trailers that end a stream with `status`.
pub fn trailers(status: &Status) -> HeaderMap {
    let text = HeaderValue::try_from(percent_encode(status.message()));
    let text = text.expect("percent-encoded text is a valid header value");
    trailers_with(HeaderValue::from(status.code() as i32), text)
}

/// The trailers of a successful call.
pub(super) fn ok_trailers() -> HeaderMap {
    trailers_with(HeaderValue::from_static("0"), HeaderValue::from_static(""))
}

/// As in etcd, the message follows the code even if it is empty. The Erlang client eetcd matches on exactly this list.
fn trailers_with(code: HeaderValue, message: HeaderValue) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(2);
    trailers.insert(GRPC_STATUS, code);
    trailers.insert(GRPC_MESSAGE, message);
    trailers
}

/// Writes the percent sign and everything that is not printable ASCII as `%XX`.
fn percent_encode(message: &str) -> String {
    const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
    utf8_percent_encode(message, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_message_header_is_percent_encoded() {
        assert_eq!(percent_encode("etcdserver: a b"), "etcdserver: a b");
        assert_eq!(percent_encode("100%\r\nx: \u{e9}"), "100%25%0D%0Ax: %C3%A9");
    }
}

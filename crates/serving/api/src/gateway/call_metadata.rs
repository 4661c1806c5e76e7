//! Extracts a call's gRPC metadata and timeout from the headers of an HTTP request.

use std::time::Duration;

use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use http::{Method, Request};
use tokio::time::Instant;
use tonic::Status;

use etched_net::grpc::{self, find_invalid_base64};

/// A header with this prefix becomes gRPC metadata, with the prefix removed.
const METADATA: &str = "grpc-metadata-";
const TIMEOUT: &str = "grpc-timeout";

/// Metadata that belongs to gRPC itself: a client cannot set it.
const RESERVED: [&str; 8] = [
    "content-type",
    "user-agent",
    "grpc-message-type",
    "grpc-encoding",
    "grpc-message",
    "grpc-status",
    TIMEOUT,
    "te",
];

/// The metadata and deadline of a call.
#[derive(Debug)]
pub(super) struct CallMetadata {
    metadata: HeaderMap,
    /// The client's deadline, measured from the arrival of the headers rather than the end of the body.
    deadline: Option<Instant>,
    /// Whether the timeout was negative.
    is_expired: bool,
}

impl CallMetadata {
    /// Reads the headers of a request.
    ///
    /// # Errors
    /// InvalidArgument for an invalid timeout or invalid binary metadata.
    pub(super) fn new(headers: &HeaderMap) -> Result<Self, Status> {
        let mut call = Self { metadata: HeaderMap::new(), deadline: None, is_expired: false };
        if let Some(text) = headers.get(TIMEOUT).filter(|text| !text.is_empty()) {
            call.set_timeout(text)?;
        }
        for (name, value) in headers {
            if name == AUTHORIZATION {
                call.metadata.append(AUTHORIZATION, value.clone());
            } else if let Some(key) = name.as_str().strip_prefix(METADATA) {
                call.add(name, key, value)?;
            }
        }
        Ok(call)
    }

    fn add(&mut self, name: &HeaderName, key: &str, value: &HeaderValue) -> Result<(), Status> {
        let is_key_byte =
            |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
        let is_printable = |byte: &u8| matches!(byte, b' '..=b'~');
        let Ok(key) = HeaderName::try_from(key) else { return Ok(()) };
        if RESERVED.contains(&key.as_str()) || !key.as_str().bytes().all(is_key_byte) {
            return Ok(());
        }
        if key.as_str().ends_with("-bin") {
            if let Some(offset) = find_invalid_base64(value.as_bytes()) {
                return Err(Status::invalid_argument(format!(
                    "invalid binary header {}: illegal base64 data at input byte {offset}",
                    canonical(name.as_str())
                )));
            }
        } else if !value.as_bytes().iter().all(is_printable) {
            return Ok(());
        }
        self.metadata.append(key, value.clone());
        Ok(())
    }

    fn set_timeout(&mut self, text: &HeaderValue) -> Result<(), Status> {
        let invalid = || {
            let text = String::from_utf8_lossy(text.as_bytes());
            Status::invalid_argument(format!("invalid grpc-timeout: {text}"))
        };
        let (count, unit) = text.to_str().ok().and_then(parse_timeout).ok_or_else(invalid)?;
        // Zero means no timeout. A negative timeout expires immediately.
        self.is_expired = count < 0;
        if let Ok(count) = u64::try_from(count)
            && count > 0
        {
            let timeout = Duration::from_nanos(unit.saturating_mul(count));
            self.deadline = Instant::now().checked_add(timeout);
        }
        Ok(())
    }

    /// Builds the gRPC request for the method `full_name`.
    ///
    /// # Errors
    /// Returns DeadlineExceeded if the client's deadline has passed.
    pub(super) fn into_request(
        self,
        full_name: &str,
        body: grpc::GrpcRequestBody,
    ) -> Result<Request<grpc::GrpcRequestBody>, Status> {
        let mut headers = self.metadata;
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        let remaining =
            self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        if self.is_expired || remaining == Some(Duration::ZERO) {
            return Err(grpc::deadline_exceeded());
        }
        if let Some(remaining) = remaining {
            let text = HeaderValue::from_str(&grpc::format_timeout(remaining))
                .expect("a formatted timeout is a valid header value");
            headers.insert(TIMEOUT, text);
        }
        let request = Request::builder().method(Method::POST).uri(format!("/{full_name}"));
        let mut request = request.body(body).expect("a method name is a valid URI path");
        *request.headers_mut() = headers;
        Ok(request)
    }
}

/// Parses a timeout into a count and the length of its unit in nanoseconds. Unlike gRPC itself, this accepts a sign and
/// longer numbers.
fn parse_timeout(text: &str) -> Option<(i64, u64)> {
    let (end, unit) = text.char_indices().next_back()?;
    let unit = match unit {
        'H' => 3_600_000_000_000,
        'M' => 60_000_000_000,
        'S' => 1_000_000_000,
        'm' => 1_000_000,
        'u' => 1_000,
        'n' => 1,
        _ => return None,
    };
    Some((text[..end].parse().ok()?, unit))
}

/// Returns a header name in Go's canonical capitalisation.
fn canonical(name: &str) -> String {
    let capitalize = |word: &str| {
        let (first, rest) = word.split_at(word.len().min(1));
        first.to_ascii_uppercase() + rest
    };
    name.split('-').map(capitalize).collect::<Vec<_>>().join("-")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(fields: &[(&'static str, &'static str)]) -> Result<CallMetadata, String> {
        let mut headers = HeaderMap::new();
        for (name, value) in fields {
            headers.append(*name, HeaderValue::from_static(value));
        }
        CallMetadata::new(&headers).map_err(|status| status.message().to_owned())
    }

    #[test]
    fn metadata_prefix_is_stripped_and_authorization_is_forwarded() {
        let head = head(&[
            ("authorization", "Bearer t"),
            ("token", "nobody's"),
            ("grpc-metadata-token", "t"),
            ("grpc-metadata-hasleader", "true"),
            ("grpc-metadata-x-bin", "AAE"),
        ]);
        let metadata = head.expect("the headers are valid").metadata;
        let mut names: Vec<_> = metadata.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        assert_eq!(names, ["authorization", "hasleader", "token", "x-bin"]);
        assert_eq!(metadata["token"], "t");
    }

    #[test]
    fn reserved_and_invalid_metadata_keys_are_ignored() {
        let fields = [
            ("grpc-metadata-grpc-encoding", "gzip"),
            ("grpc-metadata-content-type", "text/plain"),
            ("grpc-metadata-grpc-timeout", "1n"),
            ("grpc-metadata-a*b", "c"),
            ("grpc-metadata-", "c"),
        ];
        assert!(head(&fields).expect("invalid keys are ignored").metadata.is_empty());
    }

    #[test]
    fn grpc_timeout_needs_a_number_and_unit_and_zero_disables_it() {
        for bad in ["5x", "5", "S", "1.5S", "99999999999999999999S"] {
            assert_eq!(
                head(&[("grpc-timeout", bad)]).expect_err("the timeout is invalid"),
                format!("invalid grpc-timeout: {bad}")
            );
        }
        assert_eq!(
            head(&[("grpc-timeout", "0S")]).expect("a zero timeout is valid").deadline,
            None
        );
        assert!(
            head(&[("grpc-timeout", "+123456789012S")]).is_ok_and(|head| head.deadline.is_some())
        );
        assert!(head(&[("grpc-timeout", "-1S")]).is_ok_and(|head| head.is_expired));
    }

    #[test]
    fn binary_metadata_must_be_base64() {
        let error = head(&[("grpc-metadata-x-bin", "!")]).expect_err("the value is not base64");
        assert_eq!(
            error,
            "invalid binary header Grpc-Metadata-X-Bin: illegal base64 data at input byte 0"
        );
    }

    /// Each input line is a `name: value` header. Lines that are not valid HTTP headers are ignored.
    #[test]
    fn fuzzed_heads_of_the_gateway_become_requests_or_an_error() {
        let seeds = [
            "grpc-timeout: 20m\ngrpc-metadata-token: abc.17\nauthorization: Bearer t",
            "grpc-timeout: -1S\ngrpc-metadata-x-bin: AAE\ngrpc-metadata-te: x",
        ];
        let words =
            ["\ngrpc-timeout: ", "\ngrpc-metadata-", "-bin: ", "H", "n", "9223372036854775807"];
        let target = etched_fuzz::Target::new(env!("CARGO_MANIFEST_DIR"), "gateway-heads");
        target.seeds(seeds).dictionary(&words).bytes_max(512).run(|input| {
            let mut headers = HeaderMap::new();
            for line in input.split(|byte| *byte == b'\n') {
                let Some(colon) = line.iter().position(|byte| *byte == b':') else { continue };
                let name = HeaderName::from_bytes(&line[..colon]);
                let value = HeaderValue::from_bytes(line[colon + 1..].trim_ascii());
                if let (Ok(name), Ok(value)) = (name, value) {
                    headers.append(name, value);
                }
            }
            let body = grpc::GrpcRequestBody::Gateway(Box::pin(EmptyBody));
            let request = CallMetadata::new(&headers)
                .and_then(|head| head.into_request("etcdserverpb.KV/Range", body));
            match request {
                Ok(request) => etched_fuzz::shape(&[1, request.headers().len()]),
                Err(status) => etched_fuzz::outcome(status.message()),
            }
        });
    }

    struct EmptyBody;

    impl grpc::ChunkSource for EmptyBody {
        fn poll_chunk(
            self: std::pin::Pin<&mut Self>,
            _: &mut std::task::Context<'_>,
        ) -> std::task::Poll<Option<Result<bytes::Bytes, Status>>> {
            std::task::Poll::Ready(None)
        }
    }
}

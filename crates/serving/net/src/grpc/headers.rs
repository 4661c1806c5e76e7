//! Checks the headers of a gRPC request, with the order of checks and the error texts of etcd's gRPC library.

use std::time::Duration;

use http::header::HeaderValue;
use http::{Method, Request, Response, StatusCode};
use tonic::Status;

use super::{Body, Encoding, error};
use crate::http2::spelling;

/// The request headers that this server uses, collected in one pass. They are validated later, in etcd's order, because
/// only the first error is returned.
pub struct GrpcHeaders<'a> {
    method: &'a Method,
    content_type: &'a [u8],
    timeout: Result<Option<Duration>, InvalidTimeout>,
    bad_binary: Option<String>,
    encoding: Option<&'a HeaderValue>,
    /// `client-api-version`.
    pub client_version: Option<&'a HeaderValue>,
    /// The value of the `token` header or one of its aliases.
    token: Option<&'a HeaderValue>,
    authorization: Option<&'a HeaderValue>,
    /// Whether the request has an authority or a `host` header.
    has_host: bool,
    /// Whether the request comes from the JSON gateway.
    pub through_gateway: bool,
    /// Whether the client wants the call to fail if the member has no leader.
    pub requires_leader: bool,
}

impl<'a> GrpcHeaders<'a> {
    /// Reads the headers of `request`. If a header is repeated, the first value wins, except for timeouts, where the
    /// last one does.
    pub fn new<B>(request: &'a Request<B>) -> Self {
        let mut head = Self {
            method: request.method(),
            content_type: b"",
            timeout: Ok(None),
            bad_binary: None,
            encoding: None,
            client_version: None,
            token: None,
            authorization: None,
            has_host: request.uri().authority().is_some(),
            through_gateway: false,
            requires_leader: false,
        };
        let mut has_content_type = false;
        let mut has_leader_header = false;
        for (name, value) in request.headers() {
            match name.as_str() {
                "content-type" if !std::mem::replace(&mut has_content_type, true) => {
                    head.content_type = value.as_bytes();
                }
                "grpc-timeout" => head.read_timeout(value),
                "grpc-encoding" => head.encoding = head.encoding.or(Some(value)),
                "client-api-version" => head.client_version = head.client_version.or(Some(value)),
                "token" => head.token = head.token.or(Some(value)),
                "authorization" => head.authorization = head.authorization.or(Some(value)),
                "host" => head.has_host = true,
                "grpcgateway-accept" => head.through_gateway = true,
                "hasleader" if !std::mem::replace(&mut has_leader_header, true) => {
                    head.requires_leader = value.as_bytes() == b"true";
                }
                name if name.ends_with("-bin") => head.check_binary_header(name, value),
                _ => {}
            }
        }
        head
    }

    fn read_timeout(&mut self, value: &HeaderValue) {
        if self.timeout.is_ok() {
            let parsed = parse_timeout(&String::from_utf8_lossy(value.as_bytes()));
            self.timeout = parsed.map(Some);
        }
    }

    fn check_binary_header(&mut self, name: &str, value: &HeaderValue) {
        if let (None, Some(offset)) = (&self.bad_binary, find_invalid_base64(value.as_bytes())) {
            let text = String::from_utf8_lossy(value.as_bytes());
            self.bad_binary = Some(format!(
                "malformed binary metadata {text:?} in header {name:?}: illegal base64 data at input \
                 byte {offset}"
            ));
        }
    }

    /// Returns the error response for a request that is rejected before routing. If `needs_host` is set, the request
    /// must specify a host. etcd's gRPC library requires a host on connections that serve only gRPC.
    pub fn rejection(&self, needs_host: bool) -> Option<Response<Body>> {
        let (code, status) = self.check(needs_host).err()?;
        let mut response = error(&status);
        *response.status_mut() = code;
        Some(response)
    }

    fn check(&self, needs_host: bool) -> Result<(), (StatusCode, Status)> {
        if subtype(self.content_type).is_none() {
            let text = String::from_utf8_lossy(self.content_type);
            let status =
                Status::invalid_argument(format!("invalid gRPC request content-type {text:?}"));
            return Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, status));
        }
        let malformed = |text: &String| Err((StatusCode::BAD_REQUEST, Status::internal(text)));
        if let Err(reason) = &self.timeout {
            return malformed(&format!("malformed grpc-timeout: {reason}"));
        }
        if let Some(text) = &self.bad_binary {
            return malformed(text);
        }
        if needs_host && !self.has_host {
            return malformed(&"no host or :authority header present".to_owned());
        }
        if self.method != Method::POST {
            let text = format!(
                "Received a HEADERS frame with :method {:?} which should be POST",
                spelling::unescape_method(self.method)
            );
            return Err((StatusCode::METHOD_NOT_ALLOWED, Status::internal(text)));
        }
        Ok(())
    }

    /// Returns the call's timeout, if it has one. Meaningful only if [`Self::rejection`] returned None.
    pub fn call_timeout(&self) -> Option<Duration> {
        self.timeout.as_ref().ok().copied().flatten()
    }

    /// The header with the client's token.
    pub fn token(&self) -> Option<&'a HeaderValue> {
        self.token.or(self.authorization)
    }

    /// The request's compression.
    ///
    /// # Errors
    /// gRPC's status for an unknown compression.
    pub fn encoding(&self) -> Result<Encoding, Status> {
        match self.encoding.map(HeaderValue::as_bytes) {
            None | Some(b"identity" | b"") => Ok(Encoding::Identity),
            Some(b"gzip") => Ok(Encoding::Gzip),
            Some(other) => Err(Status::unimplemented(format!(
                "grpc: Decompressor is not installed for grpc-encoding {:?}",
                String::from_utf8_lossy(other)
            ))),
        }
    }

    /// Returns the response's content type, which echoes the request's subtype. Returns None if the request has no
    /// subtype.
    pub fn response_content_type(&self) -> Option<HeaderValue> {
        let subtype = subtype(self.content_type).filter(|tail| !tail.is_empty())?;
        HeaderValue::from_bytes(&[b"application/grpc+", subtype].concat()).ok()
    }
}

/// Returns the subtype that follows `application/grpc`, or None if the content type is not gRPC.
fn subtype(content_type: &[u8]) -> Option<&[u8]> {
    let tail = content_type.strip_prefix(b"application/grpc")?;
    match tail.first() {
        None => Some(tail),
        Some(b'+' | b';') => Some(&tail[1..]),
        Some(_) => None,
    }
}

/// Why a `grpc-timeout` value is invalid. Each variant holds the offending text.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum InvalidTimeout {
    #[error("transport: timeout string is too short: {0:?}")]
    TooShort(String),
    #[error("transport: timeout string is too long: {0:?}")]
    TooLong(String),
    #[error("transport: timeout unit is not recognized: {0:?}")]
    UnknownUnit(String),
    #[error("strconv.ParseUint: parsing {0:?}: invalid syntax")]
    NotANumber(String),
}

/// Parses a timeout: up to eight digits and a unit.
fn parse_timeout(text: &str) -> Result<Duration, InvalidTimeout> {
    if text.len() < 2 {
        return Err(InvalidTimeout::TooShort(text.to_owned()));
    }
    if text.len() > 9 {
        return Err(InvalidTimeout::TooLong(text.to_owned()));
    }
    let (digits, unit) = match text.char_indices().next_back() {
        Some((end, 'H')) => (&text[..end], Duration::from_secs(3600)),
        Some((end, 'M')) => (&text[..end], Duration::from_secs(60)),
        Some((end, 'S')) => (&text[..end], Duration::from_secs(1)),
        Some((end, 'm')) => (&text[..end], Duration::from_millis(1)),
        Some((end, 'u')) => (&text[..end], Duration::from_micros(1)),
        Some((end, 'n')) => (&text[..end], Duration::from_nanos(1)),
        _ => return Err(InvalidTimeout::UnknownUnit(text.to_owned())),
    };
    let digits_only = digits.bytes().all(|byte| byte.is_ascii_digit());
    match digits.parse::<u32>() {
        Ok(count) if digits_only => Ok(unit.saturating_mul(count)),
        _ => Err(InvalidTimeout::NotANumber(digits.to_owned())),
    }
}

/// Formats a `grpc-timeout` value, rounding up to fit into eight digits.
pub fn format_timeout(timeout: Duration) -> String {
    const COUNT_MAX: u128 = 99_999_999;
    let units =
        [(1, 'n'), (1_000, 'u'), (1_000_000, 'm'), (1_000_000_000, 'S'), (60_000_000_000, 'M')];
    let nanos = timeout.as_nanos();
    let fits = |(unit, _): &(u128, char)| nanos.div_ceil(*unit) <= COUNT_MAX;
    let (unit, letter) = units.into_iter().find(fits).unwrap_or((3_600_000_000_000, 'H'));
    format!("{}{letter}", nanos.div_ceil(unit).min(COUNT_MAX))
}

/// The position of the first byte that is not valid base64. Padding is optional.
pub fn find_invalid_base64(value: &[u8]) -> Option<usize> {
    let padded = value.len().is_multiple_of(4);
    let end = match value {
        [.., b'=', b'='] if padded => value.len() - 2,
        [.., b'='] if padded => value.len() - 1,
        _ => value.len(),
    };
    let is_invalid = |byte: &u8| !(byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/'));
    value[..end].iter().position(is_invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(method: Method, fields: &[(&'static str, &'static str)]) -> Request<()> {
        let mut request = Request::new(());
        *request.method_mut() = method;
        let grpc = [("content-type", "application/grpc")];
        let fields = if fields.iter().any(|(name, _)| *name == "content-type") {
            fields.to_vec()
        } else {
            [&grpc, fields].concat()
        };
        for (name, value) in fields {
            request.headers_mut().append(name, HeaderValue::from_static(value));
        }
        request
    }

    fn refused(fields: &[(&'static str, &'static str)]) -> Option<(u16, String)> {
        let (code, status) = GrpcHeaders::new(&request(Method::POST, fields)).check(false).err()?;
        Some((code.as_u16(), status.message().to_owned()))
    }

    #[test]
    fn typical_headers_are_accepted() {
        assert_eq!(
            refused(&[("grpc-timeout", "10S"), ("x-trace-bin", "AAE="), ("y-bin", "AAE")]),
            None
        );
        assert_eq!(refused(&[("content-type", "application/grpc+proto")]), None);
    }

    #[test]
    fn grpc_timeout_is_at_most_eight_digits_and_a_unit() {
        let reason =
            |value| refused(&[("grpc-timeout", value)]).expect("the timeout is rejected").1;
        assert!(reason("100").ends_with("transport: timeout unit is not recognized: \"100\""));
        assert!(reason("abcS").ends_with("strconv.ParseUint: parsing \"abc\": invalid syntax"));
        assert!(reason("123456789S").ends_with("timeout string is too long: \"123456789S\""));
        assert!(reason("-1S").ends_with("parsing \"-1\": invalid syntax"));
        assert!(reason("+1S").ends_with("parsing \"+1\": invalid syntax"));
        assert_eq!(parse_timeout("0n"), Ok(Duration::ZERO));
        assert_eq!(parse_timeout("20m"), Ok(Duration::from_millis(20)));
        assert_eq!(parse_timeout("99999999H"), Ok(Duration::from_secs(99_999_999 * 3600)));
        assert!(reason("S").ends_with("timeout string is too short: \"S\""));
    }

    #[test]
    fn formatted_timeout_is_rounded_up() {
        for (nanos, text) in [(1, "1n"), (99_999_999, "99999999n"), (100_000_001, "100001u")] {
            assert_eq!(format_timeout(Duration::from_nanos(nanos)), text);
        }
        assert_eq!(format_timeout(Duration::from_secs(100_000)), "100000S");
        assert_eq!(format_timeout(Duration::MAX), "99999999H");
    }

    #[test]
    fn binary_metadata_must_be_base64() {
        let expected = "malformed binary metadata \"!!!\" in header \"x-foo-bin\": illegal base64 \
                        data at input byte 0";
        assert_eq!(refused(&[("x-foo-bin", "!!!")]), Some((400, expected.to_owned())));
        assert_eq!(find_invalid_base64(b"AA=A"), Some(2));
    }

    #[test]
    fn only_post_with_a_grpc_content_type_is_accepted() {
        let get = request(Method::GET, &[]);
        let code = GrpcHeaders::new(&get).check(false).expect_err("the timeout is rejected").0;
        assert_eq!(code, StatusCode::METHOD_NOT_ALLOWED);
        assert_eq!(refused(&[("content-type", "application/grpcx")]).map(|r| r.0), Some(415));
        let response_type = |value| {
            let request = request(Method::POST, &[("content-type", value)]);
            GrpcHeaders::new(&request).response_content_type()
        };
        let echoed = response_type("application/grpc;charset=utf-8");
        assert_eq!(echoed, Some(HeaderValue::from_static("application/grpc+charset=utf-8")));
        assert_eq!(response_type("application/grpc"), None);
    }

    #[test]
    fn first_repeated_header_wins_except_for_grpc_timeout() {
        let request = request(
            Method::POST,
            &[
                ("grpc-timeout", "1S"),
                ("hasleader", "true"),
                ("grpc-encoding", "gzip"),
                ("grpc-timeout", "2S"),
                ("hasleader", "false"),
                ("grpc-encoding", "br"),
            ],
        );
        let head = GrpcHeaders::new(&request);
        assert_eq!(head.call_timeout(), Some(Duration::from_secs(2)));
        assert_eq!(head.encoding().ok(), Some(Encoding::Gzip));
        assert!(head.requires_leader);
    }
}

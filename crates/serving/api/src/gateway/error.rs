//! Converts the status of a gRPC call to an HTTP status and a JSON error.
//!
//! An error object contains `code` and `message`, as in etcd 3.7, followed by the fields that only etcd 3.4 and 3.5
//! send. Clients such as Patroni 4.0 rely on the older fields to recognise errors.

use etched_proto::json::{Escape, push_string};
use http::header::{CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE};
use http::{Response, StatusCode};
use tonic::{Code, Status};

use etched_net::grpc::Body;

/// Builds the HTTP error response for `status`.
pub(super) fn response(status: &Status) -> Response<Body> {
    let mut response = Response::new(Body::text(unary_error(status)));
    *response.status_mut() = http_code(status.code());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if status.code() == Code::Unauthenticated
        && let Ok(message) = HeaderValue::from_str(status.message())
    {
        response.headers_mut().insert(WWW_AUTHENTICATE, message);
    }
    response
}

fn unary_error(status: &Status) -> Vec<u8> {
    let mut out = open_object(status, Escape::Plain);
    if !status.message().is_empty() {
        out.extend_from_slice(b",\"error\":");
        push_string(status.message(), Escape::Plain, &mut out);
    }
    out.push(b'}');
    out
}

/// Returns the JSON object for the status that ends a stream.
pub(super) fn stream_error(status: &Status) -> Vec<u8> {
    let grpc = status.code() as i32;
    let http = http_code(status.code());
    let reason = http.canonical_reason().unwrap_or("Client Closed Request");
    let http = http.as_u16();
    let legacy_fields =
        format!(r#","grpc_code":{grpc},"http_code":{http},"http_status":"{reason}"}}"#);
    [open_object(status, Escape::Html), legacy_fields.into_bytes()].concat()
}

/// Encodes the error fields that etcd 3.7 sends, and leaves the JSON object open for more fields.
fn open_object(status: &Status, escape: Escape) -> Vec<u8> {
    let mut out = format!("{{\"code\":{}", status.code() as i32).into_bytes();
    if !status.message().is_empty() {
        out.extend_from_slice(b",\"message\":");
        push_string(status.message(), escape, &mut out);
    }
    out
}

/// The HTTP status for a gRPC code. FailedPrecondition does not become 412, because that status has another meaning in
/// HTTP.
pub(super) fn http_code(code: Code) -> StatusCode {
    /// nginx's status code for a client that has disconnected.
    const CLIENT_CLOSED_REQUEST: u16 = 499;
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => {
            StatusCode::from_u16(CLIENT_CLOSED_REQUEST).expect("499 is a valid status code")
        }
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_status_maps_to_a_json_body_and_http_status() {
        let status = Status::new(Code::OutOfRange, "a \"<b>\"");
        let text = String::from_utf8(unary_error(&status)).expect("JSON is valid UTF-8");
        assert_eq!(text, r#"{"code":11,"message":"a \"<b>\"","error":"a \"<b>\""}"#);
        assert_eq!(response(&status).status(), StatusCode::BAD_REQUEST);
        assert_eq!(http_code(Code::Cancelled).as_u16(), 499);
    }

    #[test]
    fn unauthenticated_error_sets_www_authenticate() {
        let response = response(&Status::unauthenticated("etcdserver: invalid auth token"));
        assert_eq!(response.status(), StatusCode::UNAUTHORIZED);
        assert_eq!(response.headers()[WWW_AUTHENTICATE], "etcdserver: invalid auth token");
    }
}

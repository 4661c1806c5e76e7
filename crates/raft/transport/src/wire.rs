//! The headers of peer requests, and the interpretation of error responses.

use etched_proto::raftpb::{Message, MessageType};
use http::header::{CONTENT_TYPE, HOST, HeaderMap, HeaderName, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;

use crate::Error;
use crate::local::{Hex, LocalMember, hex};
use crate::request_body::RequestBody;
use crate::url::PeerUrl;
use crate::version::Version;

pub(crate) const CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
pub(crate) const SERVER_FROM: HeaderName = HeaderName::from_static("x-server-from");
pub(crate) const SERVER_VERSION: HeaderName = HeaderName::from_static("x-server-version");
pub(crate) const MIN_CLUSTER_VERSION: HeaderName = HeaderName::from_static("x-min-cluster-version");
pub(crate) const PEER_URLS: HeaderName = HeaderName::from_static("x-peerurls");
pub(crate) const RAFT_TO: HeaderName = HeaderName::from_static("x-raft-to");
/// The header that announces which snapshot format a member accepts in addition to etcd's database file. etcd neither
/// sends nor reads this header.
pub(crate) const ACCEPTS: HeaderName = HeaderName::from_static("x-etched-takes");
/// See [`Raft::history`](crate::Raft::history).
pub(crate) const HISTORY: HeaderName = HeaderName::from_static("x-etched-history");
/// Identifies this release's row format for snapshots. A different format must use a different name.
pub(crate) const ROWS: &str = "rows-1";

/// Maximum number of bytes read from an error response. The body is a single sentence.
const RESPONSE_BYTES_MAX: usize = 4 << 10;

/// The oldest supported peer version. etcd 3.4 panics on the entry that publishes the local member's name, and panics
/// again after every restart. To prevent that, every request carries this minimum version, which makes etcd 3.4 reject
/// the request.
const MIN_CLUSTER: &str = "3.5.0";
const MIN: Version = Version { major: 3, minor: 5 };
/// The version assumed for a peer that sends no version header.
const DEFAULT_VERSION: Version = Version { major: 2, minor: 0 };

/// Rejection messages that peers match on. See [`error_from_response`].
pub(crate) const INCOMPATIBLE: &str = "incompatible version";
pub(crate) const MISMATCH: &str = "cluster ID mismatch";

/// Checks that a sender belongs to this cluster and has a compatible version.
///
/// # Errors
/// The text of the response to the sender.
pub(crate) fn check(local: &LocalMember, headers: &HeaderMap) -> Result<(), &'static str> {
    let from = header_str(headers, &SERVER_FROM);
    let server = version(headers, &SERVER_VERSION);
    let min_cluster = version(headers, &MIN_CLUSTER_VERSION);
    let compatible = server.is_some_and(|server| server >= MIN)
        && min_cluster.is_some_and(|min_cluster| min_cluster <= local.version);
    if !compatible {
        tracing::warn!(
            "local-member-id" = %Hex(local.config.id),
            "local-member-server-version" = local.config.version,
            "local-member-server-minimum-cluster-version" = MIN_CLUSTER,
            "remote-peer-server-name" = from,
            "remote-peer-server-version" = header_str(headers, &SERVER_VERSION),
            "remote-peer-server-minimum-cluster-version" = header_str(headers, &MIN_CLUSTER_VERSION),
            "failed version compatibility check"
        );
        return Err(INCOMPATIBLE);
    }
    if headers.get(&CLUSTER_ID) != Some(&local.headers.cluster_id) {
        tracing::warn!(
            "local-member-id" = %Hex(local.config.id),
            "local-member-cluster-id" = %Hex(local.config.cluster_id),
            "local-member-server-version" = local.config.version,
            "local-member-server-minimum-cluster-version" = MIN_CLUSTER,
            "remote-peer-server-name" = from,
            "remote-peer-server-version" = header_str(headers, &SERVER_VERSION),
            "remote-peer-server-minimum-cluster-version" = header_str(headers, &MIN_CLUSTER_VERSION),
            "remote-peer-cluster-id" = header_str(headers, &CLUSTER_ID),
            "request cluster ID mismatch"
        );
        // A request without a cluster id does not come from a member of any cluster.
        if parse_id(header_str(headers, &CLUSTER_ID)).is_some() {
            local.metrics.count_other_cluster_request();
        }
        return Err(MISMATCH);
    }
    let sender = parse_id(from).unwrap_or_default();
    let history = header_str(headers, &HISTORY);
    if !local.raft.accepts_history(sender, history, header_str(headers, &PEER_URLS)) {
        return Err("the sender has another history than this member");
    }
    Ok(())
}

/// Parses the version in a header. Returns the default version if the header is missing, and None if it is invalid.
fn version(headers: &HeaderMap, name: &HeaderName) -> Option<Version> {
    match header_str(headers, name) {
        "" => Some(DEFAULT_VERSION),
        version => Version::parse(version),
    }
}

/// A header's text; empty when there is none.
pub(crate) fn header_str<'a>(headers: &'a HeaderMap, name: &HeaderName) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Parses an id as etcd does, accepting only hexadecimal digits.
pub(crate) fn parse_id(text: &str) -> Option<u64> {
    let digits = text.bytes().all(|byte| byte.is_ascii_hexdigit());
    digits.then(|| u64::from_str_radix(text, 16).ok()).flatten()
}

/// Builds the GET request that opens a stream from `peer`.
pub(crate) fn get(
    local: &LocalMember,
    url: &PeerUrl,
    path: &str,
    peer: u64,
) -> Request<RequestBody> {
    let mut request = request(local, url, Method::GET, path, RequestBody::Empty);
    request.headers_mut().insert(RAFT_TO, hex(peer));
    request.headers_mut().insert(ACCEPTS, HeaderValue::from_static(ROWS));
    request
}

/// Builds a POST request that carries a raft message or a snapshot.
pub(crate) fn post(
    local: &LocalMember,
    url: &PeerUrl,
    path: &str,
    kind: &'static str,
    body: RequestBody,
) -> Request<RequestBody> {
    let mut request = request(local, url, Method::POST, path, body);
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    request.headers_mut().insert(ACCEPTS, HeaderValue::from_static(ROWS));
    request
}

fn request(
    local: &LocalMember,
    url: &PeerUrl,
    method: Method,
    path: &str,
    body: RequestBody,
) -> Request<RequestBody> {
    let mut request = Request::new(body);
    *request.method_mut() = method;
    *request.uri_mut() = path.parse().expect("the transport's paths are valid URIs");
    let headers = request.headers_mut();
    headers.insert(HOST, url.authority.clone());
    headers.insert(SERVER_FROM, local.headers.id.clone());
    headers.insert(SERVER_VERSION, local.headers.version.clone());
    headers.insert(MIN_CLUSTER_VERSION, HeaderValue::from_static(MIN_CLUSTER));
    headers.insert(CLUSTER_ID, local.headers.cluster_id.clone());
    if let Some(Ok(history)) = local.raft.history().map(HeaderValue::try_from) {
        headers.insert(HISTORY, history);
    }
    if let Some(urls) = &local.headers.urls {
        headers.insert(PEER_URLS, urls.clone());
    }
    request
}

/// Converts a peer's unsuccessful response to an error.
pub(crate) async fn error_from_response(
    local: &LocalMember,
    peer: u64,
    response: Response<Incoming>,
) -> Error {
    let status = response.status();
    // A proxy between the members can return these status codes too, but its response has no cluster id header.
    let is_same_cluster = response.headers().get(CLUSTER_ID) == Some(&local.headers.cluster_id);
    match status {
        StatusCode::GONE | StatusCode::FORBIDDEN if is_same_cluster => Error::Removed,
        StatusCode::NOT_FOUND => Error::Unknown { peer, local: local.config.id },
        StatusCode::PRECONDITION_FAILED => {
            let remote_cluster_id = header_str(response.headers(), &CLUSTER_ID).to_owned();
            let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
            let body = body.map(|body| body.to_bytes()).unwrap_or_default();
            precondition_error(
                local,
                peer,
                &remote_cluster_id,
                String::from_utf8_lossy(&body).trim_end(),
            )
        }
        other => Error::Status(other),
    }
}

fn precondition_error(
    local: &LocalMember,
    peer: u64,
    remote_cluster_id: &str,
    body: &str,
) -> Error {
    match body {
        INCOMPATIBLE => {
            tracing::warn!(
                "local-member-id" = %Hex(local.config.id),
                "remote-peer-id" = %Hex(peer),
                "request sent was ignored by remote peer due to server version incompatibility"
            );
            Error::IncompatibleVersion
        }
        MISMATCH => {
            tracing::warn!(
                "remote-peer-id" = %Hex(peer),
                "remote-peer-cluster-id" = remote_cluster_id,
                "local-member-id" = %Hex(local.config.id),
                "local-member-cluster-id" = %Hex(local.config.cluster_id),
                error = MISMATCH,
                "request sent was ignored by remote peer due to cluster ID mismatch"
            );
            Error::ClusterIdMismatch
        }
        other => Error::Precondition(other.to_owned()),
    }
}

/// Returns the type of a message. A missing type means `MsgHup`, the protobuf default.
pub(crate) fn kind(message: &Message) -> i32 {
    message.r#type.unwrap_or_default()
}

/// Returns the name of a message type, for logging.
pub(crate) fn kind_name(kind: i32) -> &'static str {
    MessageType::try_from(kind).map_or("unknown", |kind| kind.as_str_name())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_id_accepts_only_hex_digits() {
        assert_eq!(parse_id("8E9e05c52164694d"), Some(0x8e9e_05c5_2164_694d));
        for bad in ["", "+1", "0x1", "1_0", "10000000000000000", "g"] {
            assert_eq!(parse_id(bad), None, "{bad:?}");
        }
    }
}

//! Serves peer requests under `/raft`, with the same order of checks, status codes and messages as etcd.

#![allow(
    clippy::result_large_err,
    reason = "an answer that comes early is moved up two callers at most"
)]

use std::os::fd::BorrowedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use etched_proto::raftpb::MessageType;
use http::header::{ALLOW, CONNECTION, CONTENT_TYPE, HeaderMap, HeaderValue, LOCATION};
use http::{Method, Request, Response, StatusCode, Version};
use http_body::{Frame, SizeHint};
use hyper::body::Incoming;
use tokio::time::Instant;

use crate::codec::{MESSAGE_BYTES_MAX, StreamType, parse_message};
use crate::local::Hex;
use crate::packet_loss::SegmentCounter;
use crate::peer::Peer;
use crate::stream_writer::Stream;
use crate::{MessageRefused, SnapshotRefused, Transport, identity, probe, snapshot, wire};

/// Byte budget for all messages that are being received by POST at the same time. A message that would exceed the
/// budget is rejected as unreadable. Small messages are exempt, so that votes always get through.
pub const POSTED_BYTES_MAX: u64 = 1 << 30;
const SMALL_BYTES: u64 = 64 << 10;

/// The prefix of all paths that this module serves.
const PREFIX: &str = "/raft";
const STREAMS: &str = "/raft/stream/";

/// Body of a response; it never fails.
#[derive(Debug)]
pub enum Body {
    /// A complete body.
    Full(Option<Bytes>),
    /// Messages, sent as they arrive.
    Stream(Box<RaftStream>),
}

/// A stream of messages to a peer.
#[derive(Debug)]
pub struct RaftStream(Stream);

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let chunk = match self.get_mut() {
            Self::Full(bytes) => bytes.take(),
            Self::Stream(stream) => ready!(stream.0.poll_chunk(cx)),
        };
        Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Full(None))
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Full(bytes) => {
                SizeHint::with_exact(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64))
            }
            Self::Stream(_) => SizeHint::default(),
        }
    }
}

/// The part of [`POSTED_BYTES_MAX`] that one body uses.
struct BodyPermit<'a> {
    total: &'a AtomicU64,
    bytes: u64,
}

impl BodyPermit<'_> {
    /// Grows the permit to cover a body of `size` bytes. Returns false if that exceeds the budget.
    fn try_grow(&mut self, size: u64) -> bool {
        let more = size.saturating_sub(SMALL_BYTES).saturating_sub(self.bytes);
        self.bytes += more;
        self.total.fetch_add(more, Ordering::Relaxed) + more <= POSTED_BYTES_MAX
    }
}

impl Drop for BodyPermit<'_> {
    fn drop(&mut self) {
        let total = self.total.fetch_sub(self.bytes, Ordering::Relaxed);
        debug_assert!(total >= self.bytes, "a permit returns only what it took");
    }
}

/// The response to a request. `Err` holds a response that ends the request handling early.
type HandlerResult = Result<Response<Body>, Response<Body>>;

impl Transport {
    /// Whether [`Self::serve`] answers requests for a path.
    pub fn serves(path: &str) -> bool {
        path.strip_prefix(PREFIX).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// Attaches `socket` to a request that opens a raft stream, so that its TCP segments are counted in the metrics.
    /// Other requests are left unchanged.
    pub fn attach_socket<B>(request: &mut Request<B>, socket: BorrowedFd<'_>) {
        // Do this only for HTTP/1.1. Each counter duplicates the socket's descriptor, so a single HTTP/2 connection
        // could use up any number of file descriptors.
        if request.version() == Version::HTTP_11
            && request.uri().path().starts_with(STREAMS)
            && let Some(segments) = SegmentCounter::new(socket)
        {
            request.extensions_mut().insert(segments);
        }
    }

    /// Checks the [`Recipient`](crate::Recipient) of any request on the peer port. If the request specifies a
    /// recipient, returns the [`RESPONDER`](crate::RESPONDER) header value for the response.
    ///
    /// # Errors
    /// Returns the response to send if the request is meant for another member.
    pub fn check_recipient(
        &self,
        headers: &HeaderMap,
    ) -> Result<Option<HeaderValue>, Response<Body>> {
        let Some(recipient) = headers.get(identity::RECIPIENT) else { return Ok(None) };
        let local_identity =
            identity::header_value(self.local.config.cluster_id, self.local.config.id.get());
        let history = wire::header_str(headers, &wire::HISTORY);
        if recipient == local_identity
            && (history.is_empty() || self.local.raft.accepts_history(0, history, ""))
        {
            return Ok(Some(local_identity));
        }
        Err(self.with_cluster_id(text(StatusCode::MISDIRECTED_REQUEST, "this is another member")))
    }

    /// Handles a request from a peer. `remote` is the peer's address, for metrics. Over HTTP/1.1, a stream's response
    /// body is written as messages arrive, and ends when the peer disconnects or is removed.
    ///
    /// Wrap connections in [`IdleTimeout::for_writes`](crate::IdleTimeout::for_writes), so that they close when a peer
    /// stops reading.
    pub async fn serve(&self, remote: &str, request: Request<Incoming>) -> Response<Body> {
        let response = match request.uri().path() {
            "/raft" => self.receive_message(remote, request).await,
            snapshot::PATH | snapshot::ROWS_PATH => self.receive_snapshot(remote, request).await,
            probe::PATH => Ok(probe_response(request.headers())),
            "/raft/stream" => Ok(redirect_to_streams(request.method())),
            path if path.starts_with(STREAMS) => self.open_stream(&request),
            _ => Ok(text(StatusCode::NOT_FOUND, "404 page not found")),
        };
        response.unwrap_or_else(|refused| refused)
    }

    async fn receive_message(&self, remote: &str, request: Request<Incoming>) -> HandlerResult {
        self.check(&request, Method::POST)?;
        self.add_sender_as_remote(request.headers());
        // Read the supported snapshot format from POST requests too, because a new member does not open a stream until
        // it has received its snapshot.
        let sender = wire::parse_id(wire::header_str(request.headers(), &wire::SERVER_FROM));
        if let Some(peer) = sender.and_then(|id| self.peer(id)) {
            record_snapshot_format(&peer, request.headers());
        }
        let bad_request = |reason| {
            self.metrics().count_bad_request(remote);
            self.with_cluster_id(text(StatusCode::BAD_REQUEST, reason))
        };
        let body = self.read_body(request.into_body()).await.ok_or("error reading raft message");
        let (body, _share) = body.map_err(bad_request)?;
        let size = body.len();
        let message = parse_message(body).map_err(|error| {
            tracing::warn!(
                "local-member-id" = %Hex(self.local.config.id),
                %error,
                "failed to unmarshal Raft message"
            );
            bad_request("error unmarshalling raft message")
        })?;
        let from = message.from.unwrap_or_default();
        self.metrics().peer(from).count_received_bytes(size);
        self.local.process(message).map_err(|error| {
            tracing::warn!(
                "local-member-id" = %Hex(self.local.config.id),
                %error,
                "failed to process Raft message"
            );
            if error == MessageRefused::Full {
                self.metrics().peer(from).received_failures.inc();
            }
            self.with_cluster_id(not_processed())
        })?;
        Ok(self.with_cluster_id(no_content()))
    }

    /// Reads a complete body, and returns it with its share of [`POSTED_BYTES_MAX`].
    async fn read_body(&self, mut body: Incoming) -> Option<(Bytes, BodyPermit<'_>)> {
        let mut buffer = BytesMut::new();
        let mut share = BodyPermit { total: &self.posted_bytes, bytes: 0 };
        while let Some(bytes) =
            snapshot::next_chunk(&mut body, self.local.config.read_timeout).await.ok()?
        {
            let size = (buffer.len() + bytes.len()) as u64;
            if size > MESSAGE_BYTES_MAX || !share.try_grow(size) {
                return None;
            }
            buffer.extend_from_slice(&bytes);
        }
        Some((buffer.freeze(), share))
    }

    async fn receive_snapshot(&self, remote: &str, request: Request<Incoming>) -> HandlerResult {
        let started = Instant::now();
        self.check(&request, Method::POST)
            .inspect_err(|_| self.metrics().count_unknown_snapshot())?;
        self.add_sender_as_remote(request.headers());
        let are_rows = request.uri().path() == snapshot::ROWS_PATH;
        let received = snapshot::receive(&self.local, request.into_body(), are_rows).await;
        let (message, body) = received.map_err(|error| {
            self.metrics().count_bad_request(remote);
            let reason = format!("failed to decode raft message ({error})");
            self.refuse_snapshot(0, StatusCode::BAD_REQUEST, &reason)
        })?;
        let from = message.from.unwrap_or_default();
        let metrics = self.metrics().peer(from);
        metrics.count_received_bytes(prost::Message::encoded_len(&message));
        let index = snapshot::snapshot_index(&message);
        if wire::kind(&message) != MessageType::MsgSnap as i32 || index.is_none() {
            let reason = "wrong raft message type";
            return Err(self.refuse_snapshot(from, StatusCode::BAD_REQUEST, reason));
        }
        let _receiving = metrics.snapshot_receive.track_in_flight();
        let log_progress = |what: &str| {
            tracing::info!(
                "local-member-id" = %Hex(self.local.config.id),
                "remote-snapshot-sender-id" = %Hex(from),
                "incoming-snapshot-index" = index,
                took = ?started.elapsed(),
                "{what}"
            );
        };
        log_progress("receiving database snapshot");
        let result = match self.local.check(&message) {
            Ok(()) => self.local.raft.receive_snapshot(message, body).await,
            Err(refused) => Err(SnapshotRefused::Process(refused.to_string())),
        };
        result.map_err(|error| {
            self.refuse_snapshot(from, StatusCode::INTERNAL_SERVER_ERROR, &error.to_string())
        })?;
        metrics.snapshot_receive.succeeded(started.elapsed());
        log_progress("received and saved database snapshot");
        Ok(self.with_cluster_id(no_content()))
    }

    fn refuse_snapshot(&self, from: u64, status: StatusCode, reason: &str) -> Response<Body> {
        self.metrics().peer(from).snapshot_receive.failures.inc();
        tracing::warn!(
            "local-member-id" = %Hex(self.local.config.id),
            "remote-snapshot-sender-id" = %Hex(from),
            error = reason,
            "failed to receive a database snapshot"
        );
        self.with_cluster_id(text(status, reason))
    }

    fn open_stream(&self, request: &Request<Incoming>) -> HandlerResult {
        let with_member_headers = |mut response: Response<Body>| {
            let version = self.local.headers.version.clone();
            response.headers_mut().insert(wire::SERVER_VERSION, version);
            self.with_cluster_id(response)
        };
        if let Err(refused) = self.check(request, Method::GET) {
            return Err(match refused.status() {
                StatusCode::METHOD_NOT_ALLOWED => refused,
                _ => with_member_headers(refused),
            });
        }
        match self.find_stream(request) {
            Ok((peer, kind)) => {
                let mut stream = Box::new(RaftStream(peer.attach(kind)));
                stream.0.segments = request.extensions().get().cloned();
                Ok(with_member_headers(Response::new(Body::Stream(stream))))
            }
            Err((status, reason)) => Err(with_member_headers(text(status, reason))),
        }
    }

    /// Returns the peer and stream type that a request asks for, or the status and message with which to reject it.
    fn find_stream(
        &self,
        request: &Request<Incoming>,
    ) -> Result<(Arc<Peer>, StreamType), (StatusCode, &'static str)> {
        let (directory, id) = request.uri().path().rsplit_once('/').unwrap_or_default();
        let kind = [StreamType::MsgApp, StreamType::Message]
            .into_iter()
            .find(|kind| directory.strip_prefix(STREAMS) == Some(kind.path()))
            .ok_or((StatusCode::NOT_FOUND, "invalid path"))?;
        let from = wire::parse_id(id).ok_or((StatusCode::NOT_FOUND, "invalid from"))?;
        let refuse = |status, reason, to: &str| {
            tracing::warn!(
                "local-member-id" = %Hex(self.local.config.id),
                "remote-peer-id-from" = %Hex(from),
                "remote-peer-id-header" = to,
                reason,
                "refused a stream to a remote peer"
            );
            Err((status, reason))
        };
        let to = wire::header_str(request.headers(), &wire::RAFT_TO);
        if self.local.raft.is_id_removed(from) {
            return refuse(StatusCode::GONE, "removed member", to);
        }
        let Some(peer) = self.peer(from) else {
            self.add_remote_from_headers(from, request.headers());
            tracing::warn!(
                "local-member-id" = %Hex(self.local.config.id),
                "remote-peer-id-stream-handler" = %Hex(self.local.config.id),
                "remote-peer-id-from" = %Hex(from),
                "cluster-id" = %Hex(self.local.config.cluster_id),
                "failed to find remote peer in cluster"
            );
            return Err((StatusCode::NOT_FOUND, "error sender not found"));
        };
        if to != Hex(self.local.config.id).to_string() {
            return refuse(StatusCode::PRECONDITION_FAILED, "to field mismatch", to);
        }
        record_snapshot_format(&peer, request.headers());
        Ok((peer, kind))
    }

    /// Checks the HTTP method, the versions, the cluster id and the history of a request.
    fn check(&self, request: &Request<Incoming>, method: Method) -> Result<(), Response<Body>> {
        if request.method() != method {
            let mut refused = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
            let allowed = HeaderValue::from_str(method.as_str())
                .expect("a method name is a valid header value");
            refused.headers_mut().insert(ALLOW, allowed);
            return Err(refused);
        }
        wire::check(&self.local, request.headers())
            .map_err(|reason| self.with_cluster_id(text(StatusCode::PRECONDITION_FAILED, reason)))
    }

    /// Records the sender's URLs, so that the local member can reply even before it learns that the sender has joined
    /// the cluster.
    fn add_sender_as_remote(&self, headers: &HeaderMap) {
        if let Some(from) = wire::parse_id(wire::header_str(headers, &wire::SERVER_FROM)) {
            self.add_remote_from_headers(from, headers);
        }
    }

    fn add_remote_from_headers(&self, from: u64, headers: &HeaderMap) {
        let urls = wire::header_str(headers, &wire::PEER_URLS);
        // Ignore removed members, so that they cannot evict a joining member from the bounded list of remotes.
        if urls.is_empty() || self.local.raft.is_id_removed(from) {
            return;
        }
        let urls: Vec<&str> = urls.split(',').collect();
        if let Err(error) = self.add_remote(from, &urls) {
            tracing::warn!("remote-peer-id" = %Hex(from), %error, "a sender has no usable peer URLs");
        }
    }

    fn with_cluster_id(&self, mut response: Response<Body>) -> Response<Body> {
        let id = self.local.headers.cluster_id.clone();
        response.headers_mut().insert(wire::CLUSTER_ID, id);
        response
    }
}

/// Records whether the request headers from `peer` announce support for row-format snapshots.
fn record_snapshot_format(peer: &Peer, headers: &HeaderMap) {
    let takes_rows = wire::header_str(headers, &wire::ACCEPTS) == wire::ROWS;
    peer.link.accepts_rows.store(takes_rows, Ordering::Relaxed);
}

fn no_content() -> Response<Body> {
    let mut response = Response::new(Body::Full(None));
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

/// Builds the response to a message that raft rejects. The response closes the connection, as in etcd. A removed member
/// receives the same response: etcd 3.7.1 never sends the 403 that it defines for that case, because it checks for an
/// interface that its error type does not implement.
fn not_processed() -> Response<Body> {
    let mut response = text(StatusCode::INTERNAL_SERVER_ERROR, "error processing raft message");
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

fn probe_response(request: &HeaderMap) -> Response<Body> {
    let mut response = Response::new(Body::Full(Some(probe::response_body().into())));
    let content_type = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    if let Some(padding) = request.get(probe::PADDING) {
        response.headers_mut().insert(probe::PADDING, padding.clone());
    }
    response
}

/// Redirects a directory path without its trailing slash, as Go's HTTP server does.
fn redirect_to_streams(method: &Method) -> Response<Body> {
    let mut response = Response::new(Body::Full(None));
    if matches!(*method, Method::GET | Method::HEAD) {
        let link = "<a href=\"/raft/stream/\">Temporary Redirect</a>.\n\n";
        *response.body_mut() = Body::Full(Some(Bytes::from_static(link.as_bytes())));
        let html = HeaderValue::from_static("text/html; charset=utf-8");
        response.headers_mut().insert(CONTENT_TYPE, html);
    }
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    response.headers_mut().insert(LOCATION, HeaderValue::from_static(STREAMS));
    response
}

/// Builds a plain-text response like Go's `http.Error`.
fn text(status: StatusCode, reason: &str) -> Response<Body> {
    let mut response = Response::new(Body::Full(Some(Bytes::from(format!("{reason}\n")))));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert("x-content-type-options", HeaderValue::from_static("nosniff"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_bodies_share_a_byte_budget_and_release_it() {
        let all = AtomicU64::new(0);
        let mut large = BodyPermit { total: &all, bytes: 0 };
        assert!(large.try_grow(SMALL_BYTES) && all.load(Ordering::Relaxed) == 0);
        assert!(large.try_grow(SMALL_BYTES + 10) && large.try_grow(SMALL_BYTES + POSTED_BYTES_MAX));
        let mut other = BodyPermit { total: &all, bytes: 0 };
        assert!(other.try_grow(SMALL_BYTES), "a small one is always taken");
        assert!(!other.try_grow(SMALL_BYTES + 1));
        drop(large);
        assert!(other.try_grow(SMALL_BYTES + 1));
        drop(other);
        assert_eq!(all.load(Ordering::Relaxed), 0);
    }
}

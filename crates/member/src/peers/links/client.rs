//! Sends requests to other members over HTTP, except for raft messages.
//!
//! Each infrequent request opens its own connection. Lease renewals can be frequent, so they reuse connections.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etched_transport::{Dialer, Error, Recipient};
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{HeaderMap, Method, Request, Response, StatusCode, Version};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use super::calls::{ChunkReceiver, PeerHttp};

/// Maximum number of requests in flight to peers. Each needs a file descriptor, and clients can trigger many of them.
const IN_FLIGHT_MAX: usize = 64;

/// The compression flag and the length that precede a gRPC message.
pub(crate) const GRPC_PREFIX_BYTES: usize = 5;

/// Header with the cluster id of the sender.
pub const CLUSTER_ID: &str = "x-etcd-cluster-id";

/// Connects to other members.
#[derive(Clone)]
pub struct PeerClient {
    calls: Arc<dyn PeerHttp>,
    /// One permit per request in flight.
    permits: Arc<Semaphore>,
    /// `None` only for requests that discover which member listens at a URL.
    recipient: Option<Recipient>,
    /// Whether a URL that does not respond is logged.
    warns: bool,
}

impl Default for PeerClient {
    /// Creates a client without TLS, using the timeout that results from etcd's default election timeout.
    fn default() -> Self {
        Self::new(Dialer::new(Duration::from_secs(2), None))
    }
}

/// An HTTP request to another member.
#[derive(Debug, Clone)]
pub struct PeerRequest {
    pub method: Method,
    pub path: String,
    pub headers: HeaderMap,
    pub content_type: Option<&'static str>,
    pub body: Bytes,
    /// Whether the request is safe to deliver twice.
    pub(crate) idempotent: bool,
    version: Version,
}

impl PeerRequest {
    pub fn get(path: impl Into<String>) -> Self {
        Self {
            method: Method::GET,
            path: path.into(),
            headers: HeaderMap::new(),
            content_type: None,
            body: Bytes::new(),
            idempotent: false,
            version: Version::HTTP_11,
        }
    }

    pub fn post(path: impl Into<String>, body: impl Into<Bytes>) -> Self {
        Self { method: Method::POST, body: body.into(), ..Self::get(path) }
    }

    /// A gRPC call with an empty message, for a client port.
    pub(crate) fn empty_grpc(path: &str) -> Self {
        let request = Self::post(path, &[0; GRPC_PREFIX_BYTES][..]);
        Self { content_type: Some("application/grpc"), version: Version::HTTP_2, ..request }
    }

    fn to_http(&self, recipient: Option<Recipient>) -> Result<Request<Bytes>, Error> {
        let mut request = Request::new(self.body.clone());
        *request.method_mut() = self.method.clone();
        *request.version_mut() = self.version;
        *request.uri_mut() = self.path.parse().map_err(std::io::Error::other)?;
        *request.headers_mut() = self.headers.clone();
        if let Some(content_type) = self.content_type {
            request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        }
        if let Some(recipient) = recipient {
            request.extensions_mut().insert(recipient);
        }
        Ok(request)
    }
}

/// The response of another member.
#[derive(Debug)]
pub struct PeerResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl PeerClient {
    pub fn new(calls: impl PeerHttp + 'static) -> Self {
        Self {
            calls: Arc::new(calls),
            permits: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
            recipient: None,
            warns: true,
        }
    }

    /// A client that accepts responses only from `recipient`.
    pub(crate) fn for_recipient(&self, recipient: Recipient) -> Self {
        Self { recipient: Some(recipient), ..self.clone() }
    }

    /// Like `for_recipient`, for a sender that has no raft streams yet; see [`Recipient::needs_proof`].
    pub(crate) fn for_unverified_recipient(
        &self,
        cluster_id: u64,
        member_id: u64,
        history: Option<String>,
    ) -> Self {
        self.for_recipient(Recipient { cluster_id, member_id, history, needs_proof: false })
    }

    /// Sets whether unreachable URLs are logged.
    pub(crate) fn with_warnings(self, warns: bool) -> Self {
        Self { warns, ..self }
    }

    /// Limits requests in flight to one eighth of the file descriptor limit `descriptors`.
    #[must_use]
    pub fn with_fd_limit(self, descriptors: u64) -> Self {
        let permits = (descriptors / 8).clamp(1, IN_FLIGHT_MAX as u64) as usize;
        Self { permits: Arc::new(Semaphore::new(permits)), ..self }
    }

    /// Sends a request to the member at `url`, and waits for the response, at most for `timeout`.
    ///
    /// # Errors
    /// Why there is no response.
    pub async fn request(
        &self,
        url: &str,
        peer_request: PeerRequest,
        timeout: Duration,
    ) -> Result<PeerResponse, Error> {
        let request = peer_request.to_http(self.recipient.clone())?;
        let deadline = Instant::now() + timeout;
        let _permit = timeout_at(deadline, self.permits.acquire())
            .await
            .map_err(|_| Error::Timeout("a turn"))?;
        let timeout = deadline.saturating_duration_since(Instant::now());
        let response = self.calls.request(url, request, peer_request.idempotent, timeout).await?;
        let (head, body) = response.into_parts();
        Ok(PeerResponse { status: head.status, headers: head.headers, body })
    }

    /// Tries each of `urls` in order until one responds. The response body is streamed, because it may be large.
    ///
    /// # Errors
    /// The error from the last URL.
    pub async fn download(
        &self,
        urls: &[String],
        request: &PeerRequest,
        idle_timeout: Duration,
    ) -> Result<Response<ChunkReceiver>, Error> {
        let mut response = Err(Error::Url("no valid URLs given".to_owned()));
        for url in urls {
            response = self
                .calls
                .download(url, request.to_http(self.recipient.clone())?, idle_timeout)
                .await;
            if response.is_ok() {
                break;
            }
        }
        response
    }

    /// Tries each of `urls` in order until one responds. Returns `None` if no URL responds.
    pub(crate) async fn request_any(
        &self,
        urls: &[String],
        peer_request: &PeerRequest,
        timeout: Duration,
    ) -> Option<PeerResponse> {
        for url in urls {
            match self.request(url, peer_request.clone(), timeout).await {
                Ok(peer_response) => return Some(peer_response),
                Err(_) if !self.warns => {}
                Err(error) => {
                    let id = self
                        .recipient
                        .as_ref()
                        .map(|recipient| format!("{:x}", recipient.member_id));
                    tracing::warn!(address = url, "remote-member-id" = id, error = %error, "failed to reach the peer URL");
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    /// A timeout that no response in these tests should reach.
    const WAIT: Duration = Duration::from_secs(10);

    fn run<T>(work: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("the runtime builds").block_on(work)
    }

    #[test]
    fn request_any_uses_the_first_reachable_url() {
        run(async {
            // This socket reserves the port, so that no other process can listen on it.
            let unlistened = TcpSocket::new_v4().expect("the socket opens");
            unlistened
                .bind("127.0.0.1:0".parse().expect("the address is valid"))
                .expect("a port is free");
            let dead_url =
                format!("http://{}", unlistened.local_addr().expect("the socket is bound"));
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
            let live_url =
                format!("http://{}", listener.local_addr().expect("the socket is bound"));
            let serve = async {
                let (mut stream, _) = listener.accept().await.expect("the client connects");
                let mut head = vec![0; 4096];
                let mut read = 0;
                while !head[..read].ends_with(b"body") {
                    read += stream.read(&mut head[read..]).await.expect("the request is read");
                }
                let response = b"HTTP/1.1 412 No\r\nX-A: b\r\nContent-Length: 2\r\n\r\nno";
                stream.write_all(response).await.expect("the response is written");
                String::from_utf8_lossy(&head[..read]).into_owned()
            };
            let peer_client = PeerClient::default();
            let mut peer_request = PeerRequest::post("/leases", Bytes::from_static(b"body"));
            peer_request.content_type = Some("application/protobuf");
            let urls = [dead_url, live_url];
            let (received, peer_response) =
                tokio::join!(serve, peer_client.request_any(&urls, &peer_request, WAIT));
            let peer_response = peer_response.expect("a response arrives");
            assert_eq!((peer_response.status.as_u16(), &peer_response.body[..]), (412, &b"no"[..]));
            assert_eq!(peer_response.headers["x-a"], "b");
            assert!(received.starts_with("POST /leases HTTP/1.1\r\n"), "{received}");
            assert!(received.contains("content-type: application/protobuf\r\n"), "{received}");
        });
    }

    #[test]
    fn peer_clients_have_separate_in_flight_limits() {
        run(async {
            let busy = PeerClient::default();
            let other = PeerClient::default();
            let _permits = busy
                .permits
                .acquire_many(IN_FLIGHT_MAX as u32)
                .await
                .expect("the semaphore is open");
            // The first client gets no permit. The second gets one, and then fails because the URL has no port.
            let times_out = async |client: &PeerClient| {
                let peer_request = PeerRequest::get("/version");
                let response =
                    client.request("http://127.0.0.1", peer_request, Duration::from_millis(1));
                matches!(response.await, Err(Error::Timeout("a turn")))
            };
            assert_eq!((times_out(&busy).await, times_out(&other).await), (true, false));
        });
    }

    #[test]
    fn invalid_or_missing_url_fails_the_request() {
        run(async {
            let peer_client = PeerClient::default();
            for url in ["", "http:/x", "ftp://127.0.0.1:1", "http://127.0.0.1"] {
                assert!(
                    peer_client.request(url, PeerRequest::get("/version"), WAIT).await.is_err(),
                    "{url}"
                );
            }
            assert!(
                peer_client.request_any(&[], &PeerRequest::get("/version"), WAIT).await.is_none()
            );
        });
    }
}

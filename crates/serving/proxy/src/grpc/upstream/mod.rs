//! The cluster behind the proxy: connections to its endpoints, and calls over them.
//!
//! ```text
//! call ──> pick: the next connection with capacity, to a member with a leader ──> h2 ──> server
//!            ^ waits until there is such a connection
//! EndpointPool (one per endpoint): connects, and reconnects when a connection accepts no more calls
//! ```
//!
//! As in etcd's proxy, a call waits until an endpoint is reachable, limited only by the client's deadline. A failed
//! call is retried if the server has certainly not processed it, or if it is read-only.

mod connection;
mod duplex;
mod leaders;
mod link;
mod normalise;
mod received;

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{Reason, SendStream};
use http::header::{CONTENT_TYPE, HeaderValue, TE};
use http::{HeaderMap, Method, Request};
use tokio::io::DuplexStream;
use tokio::sync::Notify;
use tokio::time::sleep;
use tonic::Status;

pub use connection::KeepAlive;
use connection::OpenCallGuard;
pub(super) use duplex::{BidiStream, StreamEnd};
use link::{EndpointPool, Health};
pub(super) use received::UpstreamResponse;

/// Settings for connecting to the servers.
pub(super) struct DialOptions {
    pub(super) tls: etched_tls::Client,
    /// Whether endpoints without a scheme use TLS.
    pub(super) secure: bool,
    pub(super) keep_alive: KeepAlive,
    /// Takes the place of sockets in the simulation.
    pub(super) dialer: Option<Dialer>,
}

/// Opens an in-memory connection to the endpoint with this `host:port`.
pub type Dialer = Box<dyn Fn(&str) -> std::io::Result<DuplexStream>>;

pub(super) struct Upstream {
    dial: Rc<DialOptions>,
    links: RefCell<Vec<Rc<EndpointPool>>>,
    /// Endpoints that were removed from the list. They receive no new calls, but are still probed while they have
    /// streams that may need to fail over.
    draining: RefCell<Vec<Rc<EndpointPool>>>,
    round_robin: Cell<usize>,
    /// Notified when a connection may have capacity for a call.
    ready: Arc<Notify>,
}

/// Capacity for one call on a connection.
struct CallSlot {
    requests: SendRequest<Bytes>,
    call: OpenCallGuard,
    link: Rc<EndpointPool>,
}

/// Why a call has no response.
enum CallError {
    /// The server has not seen the call.
    NotProcessed,
    /// The connection was lost, and the server may have executed the call.
    MaybeProcessed(Status),
    /// The call has failed for a reason other than a lost connection, and a retry would fail too.
    Permanent(Status),
}

impl Upstream {
    pub(super) fn new(dial: DialOptions, endpoints: &[String]) -> Rc<Self> {
        let upstream = Rc::new(Self {
            dial: Rc::new(dial),
            links: RefCell::default(),
            draining: RefCell::default(),
            round_robin: Cell::new(0),
            ready: Arc::default(),
        });
        upstream.set_endpoints(endpoints);
        tokio::task::spawn_local(leaders::monitor(Rc::downgrade(&upstream)));
        upstream
    }

    /// Replaces the endpoints. Calls in flight to a removed endpoint run to completion.
    pub(super) fn set_endpoints(&self, endpoints: &[String]) {
        let mut links = self.links.borrow_mut();
        links.retain(|link| {
            let is_kept = endpoints.contains(&link.address);
            if !is_kept {
                self.draining.borrow_mut().push(Rc::clone(link));
            }
            is_kept
        });
        for address in endpoints {
            if !links.iter().any(|link| link.address == *address) {
                links.push(EndpointPool::start(address, &self.dial, &self.ready));
            }
        }
    }

    /// Closes the removed endpoints that have no open streams, and returns those that are still draining.
    fn prune_draining(&self) -> Vec<Rc<EndpointPool>> {
        let mut draining = self.draining.borrow_mut();
        for link in draining.extract_if(.., |link| link.failover.is_closed()) {
            link.remove();
        }
        draining.clone()
    }

    pub(super) fn endpoints(&self) -> Vec<String> {
        self.links.borrow().iter().map(|link| link.address.clone()).collect()
    }

    /// Returns the address of the next endpoint in round-robin order.
    pub(super) fn next_endpoint(&self) -> Option<String> {
        let links = self.links.borrow();
        let round_robin = self.next_index();
        Some(links.get(round_robin % links.len().max(1))?.address.clone())
    }

    fn next_index(&self) -> usize {
        self.round_robin.replace(self.round_robin.get().wrapping_add(1))
    }

    /// Returns the dial options, so that protocols other than gRPC can connect in the same way.
    pub(super) fn dial(&self) -> &DialOptions {
        &self.dial
    }

    /// Waits for a connection that can open another call.
    async fn pick(&self) -> CallSlot {
        loop {
            let changed = self.ready.notified();
            if let Some(slot) = self.find_slot() {
                return slot;
            }
            changed.await;
        }
    }

    fn find_slot(&self) -> Option<CallSlot> {
        let links = self.links.borrow();
        // Use only the healthiest of the connected endpoints, even if none has a free stream now. The pool will soon
        // open another connection. During an election, this keeps calls away from the frozen leader that caused it.
        let connected = links.iter().filter(|link| link.is_connected());
        let best = connected.map(|link| link.health.get()).max().unwrap_or(Health::Unusable);
        let rotation = (0..links.len()).map(|_| &links[self.next_index() % links.len()]);
        rotation.filter(|link| link.health.get() >= best).find_map(CallSlot::try_acquire)
    }

    /// Stops new calls from using this stream's connection. Called when the server does not respond.
    pub(super) fn retire_connection(&self, stream: &BidiStream) {
        self.links.borrow().iter().for_each(|link| link.retire(&stream.call.0));
    }

    /// Sends a request with one message, and waits for the response headers. `frame` is the length-prefixed message.
    ///
    /// # Errors
    /// The message is malformed, or the connection was lost after the server may have received it.
    pub(super) async fn call(
        &self,
        path: &str,
        headers: &HeaderMap,
        frame: Bytes,
    ) -> Result<UpstreamResponse, Status> {
        let frame = normalise::normalise(path, frame)?;
        loop {
            match self.attempt(path, headers, frame.clone()).await {
                Ok(received) => return Ok(received),
                Err(CallError::Permanent(status)) => return Err(status),
                Err(CallError::MaybeProcessed(status)) if !is_read_only(path) => {
                    return Err(status);
                }
                // Pause before retrying, because a server may keep rejecting calls for a short time.
                Err(_) => sleep(Duration::from_millis(1)).await,
            }
        }
    }

    async fn attempt(
        &self,
        path: &str,
        headers: &HeaderMap,
        frame: Bytes,
    ) -> Result<UpstreamResponse, CallError> {
        let mut slot = self.pick().await;
        let (response, mut body) = slot.send_headers(path, headers).await?;
        body.send_data(frame, true).map_err(|error| classify_error(&error))?;
        let response = response.await.map_err(|error| classify_error(&error))?;
        Ok(UpstreamResponse::new(response, Some(slot.call)))
    }

    /// Sends a plain HTTP GET over a gRPC connection, which works only with TLS.
    ///
    /// # Errors
    /// The server does not respond, or the body exceeds `limit`.
    pub(super) async fn get(
        &self,
        path: &str,
        headers: HeaderMap,
        limit: usize,
    ) -> Result<Bytes, String> {
        let mut slot = self.pick().await;
        let failed = |error: h2::Error| error.to_string();
        let mut request = slot.link.request(path).map_err(|status| status.message().to_owned())?;
        *request.method_mut() = Method::GET;
        *request.headers_mut() = headers;
        let sent = slot.send(request, true).await;
        let (response, _) = sent.map_err(|_| "the connection was lost".to_owned())?;
        let response = response.await.map_err(failed)?;
        if !response.status().is_success() {
            return Err(format!("the server responded with {}", response.status()));
        }
        let mut body = response.into_body();
        let mut document = BytesMut::new();
        while let Some(data) = body.data().await {
            let data = data.map_err(failed)?;
            // This fails only if more is released than was received.
            let _ = body.flow_control().release_capacity(data.len());
            document.extend_from_slice(&data);
            if document.len() > limit {
                return Err("the document is too long".to_owned());
            }
        }
        Ok(document.freeze())
    }

    /// Opens a bidirectional streaming call.
    pub(super) async fn open(&self, path: &str, headers: &HeaderMap) -> BidiStream {
        loop {
            let mut slot = self.pick().await;
            if let Ok((response, body)) = slot.send_headers(path, headers).await {
                return BidiStream::new(response, body, slot.call, &slot.link);
            }
            sleep(Duration::from_millis(1)).await;
        }
    }
}

impl CallSlot {
    fn try_acquire(link: &Rc<EndpointPool>) -> Option<Self> {
        let (requests, call) = link.connection()?.start_call();
        Some(Self { requests, call, link: Rc::clone(link) })
    }

    /// Sends the request headers of a call.
    async fn send_headers(
        &mut self,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<(ResponseFuture, SendStream<Bytes>), CallError> {
        let mut request = self.link.request(path).map_err(CallError::Permanent)?;
        *request.headers_mut() = headers.clone();
        self.send(request, false).await
    }

    /// Opens a stream. If the connection can open no more streams, it is retired and the pool replaces it.
    async fn send(
        &mut self,
        request: Request<()>,
        is_end: bool,
    ) -> Result<(ResponseFuture, SendStream<Bytes>), CallError> {
        if poll_fn(|cx| self.requests.poll_ready(cx)).await.is_err() {
            self.link.retire(&self.call.0);
            return Err(CallError::NotProcessed);
        }
        let sent = self.requests.send_request(request, is_end);
        sent.map_err(|error| CallError::Permanent(Status::internal(error.to_string())))
    }
}

/// The headers of a call that the proxy makes itself.
pub(super) fn default_headers() -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(TE, HeaderValue::from_static("trailers"));
    headers
}

/// Returns the client's headers to forward to the server. The proxy decompresses requests, and the server should not
/// compress its responses.
pub(super) fn forwarded_headers(headers: &HeaderMap) -> HeaderMap {
    const HOP_BY_HOP: [&str; 4] =
        ["host", "content-length", "grpc-encoding", "grpc-accept-encoding"];
    let mut headers = headers.clone();
    for name in HOP_BY_HOP {
        headers.remove(name);
    }
    headers
}

/// Determines from an h2 error whether the server may have processed the call.
fn classify_error(error: &h2::Error) -> CallError {
    let refused = error.reason() == Some(Reason::REFUSED_STREAM);
    // GOAWAY names the last stream that the server processed. h2 reports this error only for later streams.
    if refused || (error.is_go_away() && error.is_remote()) {
        return CallError::NotProcessed;
    }
    if error.is_reset() {
        return CallError::Permanent(interrupted(error));
    }
    CallError::MaybeProcessed(interrupted(error))
}

/// The status of a call whose connection was lost.
pub(super) fn interrupted(error: &h2::Error) -> Status {
    match error.reason() {
        Some(Reason::CANCEL) if error.is_remote() => Status::cancelled("context canceled"),
        _ => Status::unavailable(format!("error reading from server: {error}")),
    }
}

/// Whether a call changes nothing, so that it may be sent twice.
fn is_read_only(path: &str) -> bool {
    const READS: [&str; 7] = [
        "/etcdserverpb.KV/Range",
        "/etcdserverpb.KV/RangeStream",
        "/etcdserverpb.Lease/LeaseTimeToLive",
        "/etcdserverpb.Lease/LeaseLeases",
        "/etcdserverpb.Cluster/MemberList",
        "/etcdserverpb.Maintenance/Status",
        "/etcdserverpb.Maintenance/HashKV",
    ];
    READS.contains(&path)
}

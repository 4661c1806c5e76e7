//! Renews leases. Clients with the same credentials share streams to the cluster.
//!
//! ```text
//! client ──> serve ──renew──> RenewalStream ── one request per lease ──> server
//!               ^────────── response, sent to all waiting clients ─────────┘
//! ```
//!
//! A server handles the renewals of one stream sequentially, so there are several streams, and each lease is assigned
//! to one of them.
//!
//! At most one upstream request per lease is in flight. Clients whose renewals arrive after that request was sent share
//! the next request, so the TTL that a client is told never starts before the client sent its renewal. A lease is
//! renewed only at a client's request, so it expires once its clients have disconnected. etcd's proxy renews leases on
//! its own initiative, which makes them live longer.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use etched_net::grpc::{self, Body, Encoding};
use etched_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use http::{HeaderMap, Response};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Status;

use super::forward::CallGuard;
use super::message::decode;
use super::outlet::{Backlog, ResponseSender};
use super::stream_key::StreamKey;
use super::upstream::{BidiStream, StreamEnd, Upstream};
use crate::grpc::requests::RequestReader;

/// Maximum number of pending renewals per client. At the limit, the proxy stops reading that client's requests.
const IN_FLIGHT_MAX: usize = 10_000;
const PATH: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
/// Maximum size of a keep-alive response, which contains only a header, a lease id and a TTL.
const RESPONSE_BYTES_MAX: usize = 1 << 10;

/// Number of streams for clients with the same credentials.
const STREAMS: i64 = 16;
/// How long a stream without requests stays open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for a response while renewals are pending. It is short because leases expire within seconds, and
/// another server may be responsive.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

type RenewalResult = Result<Bytes, Status>;

/// The streams to the cluster.
pub(super) struct Renewals {
    upstream: Rc<Upstream>,
    streams: Rc<RenewalStreams>,
}

/// The streams, by the client's stream key and the lease id modulo `STREAMS`.
type RenewalStreams = RefCell<HashMap<(StreamKey, i64), Rc<RenewalStream>>>;

struct RenewalStream {
    /// The clients waiting for a renewal, by lease id.
    waiting: RefCell<HashMap<i64, Waiters>>,
    /// Leases whose renewal has to be sent.
    requests: mpsc::UnboundedSender<i64>,
}

#[derive(Default)]
struct Waiters {
    /// The waiting clients, in order of arrival.
    clients: Vec<oneshot::Sender<RenewalResult>>,
    /// Number of clients, from the front of `clients`, whose renewals arrived before the in-flight request was sent.
    /// The response to that request goes only to these clients.
    covered: usize,
}

impl Renewals {
    pub(super) fn new(upstream: &Rc<Upstream>) -> Self {
        Self { upstream: Rc::clone(upstream), streams: Rc::default() }
    }

    fn stream(&self, lease: i64, stream_key: &StreamKey) -> Rc<RenewalStream> {
        let mut streams = self.streams.borrow_mut();
        let key = (stream_key.clone(), lease.rem_euclid(STREAMS));
        let stream = streams.entry(key.clone()).or_insert_with(|| {
            let (requests, request_rx) = mpsc::unbounded_channel();
            let stream = Rc::new(RenewalStream { waiting: RefCell::default(), requests });
            let upstream = Rc::clone(&self.upstream);
            let streams = Rc::clone(&self.streams);
            let renewing = Rc::clone(&stream);
            let headers = stream_key.headers();
            tokio::task::spawn_local(async move {
                renewing.run(upstream, request_rx, headers).await;
                streams.borrow_mut().remove(&key);
            });
            stream
        });
        Rc::clone(stream)
    }

    /// Renews a lease, and returns the server's response unchanged.
    ///
    /// # Errors
    /// The server ended the stream.
    pub(super) async fn renew(&self, id: i64, stream_key: &StreamKey) -> RenewalResult {
        let stream = self.stream(id, stream_key);
        let (sender, response) = oneshot::channel();
        let is_new = {
            let mut waiting = stream.waiting.borrow_mut();
            let clients = &mut waiting.entry(id).or_default().clients;
            clients.push(sender);
            clients.len() == 1
        };
        if is_new {
            stream.requests.send(id).expect("a registered stream's task is running");
        }
        response.await.expect("the stream responds to every waiter")
    }
}

impl RenewalStream {
    async fn run(
        self: Rc<Self>,
        upstream: Rc<Upstream>,
        mut request_rx: mpsc::UnboundedReceiver<i64>,
        headers: HeaderMap,
    ) {
        while let Ok(Some(first)) = timeout(IDLE_TIMEOUT, request_rx.recv()).await {
            let mut stream = upstream.open(PATH, &headers).await;
            self.send(&mut stream, first);
            let result = self.serve(&upstream, &mut stream, &mut request_rx).await;
            // Renewals whose responses were lost with the connection are sent again. Renewing twice is harmless.
            while request_rx.try_recv().is_ok() {}
            match result {
                StreamEnd::Status(status) => self.fail(&status),
                StreamEnd::Disconnected => {
                    self.reset_waiters();
                    for id in self.waiting.borrow().keys() {
                        self.requests.send(*id).expect("this function holds the receiver");
                    }
                }
            }
        }
    }

    /// Sends renewal requests and dispatches their responses until the stream ends.
    async fn serve(
        &self,
        upstream: &Upstream,
        stream: &mut BidiStream,
        request_rx: &mut mpsc::UnboundedReceiver<i64>,
    ) -> StreamEnd {
        let mut last_response = Instant::now();
        loop {
            let is_idle = self.waiting.borrow().is_empty();
            tokio::select! {
                Some(id) = request_rx.recv() => {
                    if is_idle { last_response = Instant::now() }
                    self.send(stream, id);
                }
                () = sleep(IDLE_TIMEOUT), if is_idle => return StreamEnd::Disconnected,
                () = sleep_until(last_response + RESPONSE_TIMEOUT), if !is_idle => {
                    upstream.retire_connection(stream);
                    return StreamEnd::Disconnected;
                }
                message = stream.next(RESPONSE_BYTES_MAX) => match message {
                    Ok(message) => {
                        last_response = Instant::now();
                        self.notify_waiters(&message);
                    }
                    Err(ended) => return ended,
                },
            }
        }
    }

    fn send(&self, stream: &mut BidiStream, id: i64) {
        if let Some(waiters) = self.waiting.borrow_mut().get_mut(&id) {
            waiters.covered = waiters.clients.len();
            stream.send(&LeaseKeepAliveRequest { id });
        }
    }

    /// Marks all renewals as unsent after the stream was lost. Disconnected clients are removed, so their leases are
    /// not renewed.
    fn reset_waiters(&self) {
        self.waiting.borrow_mut().retain(|_, Waiters { clients, covered }| {
            *covered = 0;
            clients.retain(|client| !client.is_closed());
            !clients.is_empty()
        });
    }

    fn notify_waiters(&self, message: &Bytes) {
        let Ok(response) = decode::<LeaseKeepAliveResponse>(message) else { return };
        let mut waiting = self.waiting.borrow_mut();
        let Some(Waiters { clients, covered }) = waiting.get_mut(&response.id) else { return };
        for client in clients.drain(..std::mem::take(covered)) {
            // A client that is gone needs no response.
            let _ = client.send(Ok(message.clone()));
        }
        clients.retain(|client| !client.is_closed());
        if clients.is_empty() {
            waiting.remove(&response.id);
        } else {
            self.requests.send(response.id).expect("the caller holds the receiver");
        }
    }

    fn fail(&self, status: &Status) {
        for client in self.waiting.take().into_values().flat_map(|waiters| waiters.clients) {
            let _ = client.send(Err(status.clone()));
        }
    }
}

/// Serves a client's keep-alive stream.
pub(super) fn serve(
    renewals: &Rc<Renewals>,
    backlog: &Backlog,
    headers: HeaderMap,
    reader: RequestReader,
    encoding: Encoding,
    count: CallGuard,
) -> Response<Body> {
    let (outlet, response) = ResponseSender::new(count, backlog);
    let stream_key = StreamKey::from_headers(&headers);
    let renewals = Rc::clone(renewals);
    tokio::task::spawn_local(async move {
        tokio::select! {
            () = outlet.closed() => {}
            () = read(&renewals, reader, &outlet, stream_key) => {}
        }
    });
    grpc::stream(response, encoding, None)
}

/// Starts a renewal for each request. After the client half-closes, the stream ends once the last response is sent. If
/// the client disconnects, nothing more is renewed for it.
async fn read(
    renewals: &Rc<Renewals>,
    mut reader: RequestReader,
    outlet: &ResponseSender,
    stream_key: StreamKey,
) {
    let stream_key = Rc::new(stream_key);
    let mut tasks = JoinSet::new();
    let end = loop {
        while tasks.try_join_next().is_some() {}
        if tasks.len() == IN_FLIGHT_MAX {
            tasks.join_next().await;
        }
        let message = match reader.next().await {
            Ok(Some(message)) => message,
            Ok(None) => break Status::ok(""),
            Err(status) => break status,
        };
        outlet.received(&message);
        let id = match decode::<LeaseKeepAliveRequest>(&message) {
            Ok(request) => request.id,
            Err(status) => break status,
        };
        let renewals = Rc::clone(renewals);
        let outlet = outlet.clone();
        let stream_key = Rc::clone(&stream_key);
        tasks.spawn_local(async move {
            match renewals.renew(id, &stream_key).await {
                Ok(response) => outlet.push(&[], &response),
                Err(status) => outlet.end(status),
            }
        });
    };
    while tasks.join_next().await.is_some() {}
    outlet.end(end);
}

//! Serves one connection over any byte stream. The server passes sockets, and the simulation passes pipes.
//!
//! On a port that serves all protocols, the first bytes select the protocol, as in etcd: the HTTP/2 preface means gRPC,
//! and anything else means HTTP/1. Over TLS, HTTP/2 carries both gRPC and plain HTTP, which are distinguished by
//! content type.

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use etched_net::budget::{Account, OverBudget};
use etched_net::http2::{self, RequestBody};
use etched_net::origin::CallerResolver;
use etched_net::tls_accept::HANDSHAKE_RECORD;
use etched_net::{gather_writes, grpc};
use etched_settings::Config;
use etched_tls::Presented;
use http::header::CONTENT_TYPE;
use http::{Request, Version};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

use crate::activity::Parties;
use crate::http::half_close::{self, HalfCloseState};
use crate::http::{
    ConnectionSecurity, HEAD_BYTES_MAX, HttpRequestBody, PortKind, RequestContext, Upgraded,
    WebSocketCall,
};
use crate::state::Frontend;
use crate::v3rpc;

/// Maximum number of headers in an HTTP/1 request. Each request reserves space for all of them.
const HEADERS_MAX: usize = 4096;
/// What an HTTP/1 connection needs beyond the memory of a gRPC connection.
const HTTP1_BYTES: usize = 16 << 10;
/// Timeout for reading the head of an HTTP/1 request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(300);
/// Drain timeout for in-flight requests of peers.
const PEER_DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

/// The substring of `content-type` that identifies a gRPC request.
const GRPC_TYPE: &[u8] = b"application/grpc";

/// The protocols served on a listen address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    /// gRPC and HTTP, told apart by the first bytes.
    GrpcAndHttp,
    /// gRPC only, and the metrics for `etchedutl status`.
    Grpc,
    /// HTTP without gRPC.
    Http(PortKind),
}

impl Service {
    /// Returns the protocols served on the client addresses.
    pub fn for_clients(config: &Config) -> Self {
        if config.client_http.is_empty() { Self::GrpcAndHttp } else { Self::Grpc }
    }
}

/// The error that ended a connection.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// What is known about a connection before its first request.
pub struct Connection {
    service: Service,
    info: v3rpc::ConnectionRef,
    /// Whether the connection uses TLS.
    secure: bool,
    /// The common name in the client's certificate, if client certificates are required. It is used as the user name.
    common_name: Option<String>,
    half_close: HalfCloseState,
    upgraded: Upgraded,
}

impl Connection {
    /// Describes a plaintext connection. The addresses are `None` for a Unix socket. `stop` becomes true when the
    /// server stops.
    pub fn new(
        frontend: &Frontend,
        service: Service,
        local: Option<SocketAddr>,
        remote: Option<SocketAddr>,
        stop: watch::Receiver<bool>,
    ) -> Self {
        let is_client = service != Service::Http(PortKind::Peer);
        // Peers and probes must get through whatever clients do.
        let account = match service {
            Service::Http(PortKind::Peer | PortKind::Metrics) => Account::default(),
            _ => frontend.connection_budget.open(remote.map(|remote| remote.ip())),
        };
        let info = Rc::new(v3rpc::ConnectionInfo {
            account,
            lease_grants: Cell::new(0),
            local,
            remote,
            requests: frontend.clients.counters_for(remote.map(|remote| remote.ip())),
            origins: CallerResolver::default(),
            parties: Parties::new(remote),
            redirects: v3rpc::Redirects::default(),
            stop,
            drain_guard: is_client.then(|| frontend.draining.subscribe()).into(),
        });
        Self {
            service,
            info,
            secure: false,
            common_name: None,
            half_close: HalfCloseState::default(),
            upgraded: Upgraded::default(),
        }
    }

    /// The same connection after its TLS handshake.
    #[must_use]
    pub fn with_tls(self, common_name: Option<String>) -> Self {
        Self { secure: true, common_name, ..self }
    }

    /// Records the certificate that the client has presented.
    pub fn set_certificate(&self, frontend: &Frontend, certificate: Arc<Presented>) {
        self.account().add_fixed(certificate.bytes());
        frontend.activity.certificates.add(self.info.parties.certify(certificate));
    }

    /// The address of the client.
    pub fn remote(&self) -> Option<SocketAddr> {
        self.info.remote
    }

    /// The connection's part of the memory budget. The caller of [`serve`] must drop the connection when it is closed.
    pub fn account(&self) -> &Account {
        &self.info.account
    }

    /// Completes when the server stops.
    pub fn stopped(&self) -> impl Future<Output = ()> + use<> {
        wait_for_stop(self.info.stop.clone())
    }

    /// Whether the connection comes from another member.
    pub fn is_peer(&self) -> bool {
        self.service == Service::Http(PortKind::Peer)
    }

    /// Logs that a client attempted TLS on a plaintext address. The client receives a plaintext response.
    fn log_unexpected_tls(&self) {
        let remote = self.remote().map(|remote| remote.to_string()).unwrap_or_default();
        let endpoint = if self.is_peer() { "peer" } else { "client" };
        tracing::warn!(
            "remote-addr" = remote,
            error = "the client began a TLS handshake on an address without TLS: it uses https where this is http",
            "rejected connection on {endpoint} endpoint"
        );
    }
}

/// Serves one connection on this thread, until the connection ends or the server stops. For each request that hyper
/// serves, `before_body` is called before the body is read, so that the caller can adjust the socket options.
pub async fn serve<S>(
    frontend: Arc<Frontend>,
    connection: Connection,
    stream: S,
    before_body: impl Fn(&mut Request<Incoming>, &S) + 'static,
) -> Result<(), BoxError>
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
{
    let stop = connection.info.stop.clone();
    let stream = half_close::Reader::new(stream, connection.half_close.clone());
    let socket = gather_writes::BufferedSocket::with_account(stream, connection.account());
    let has_http2_preface = tokio::select! {
        has_preface = socket.begins_with(http2::PREFACE) => has_preface?,
        () = first_byte_timeout(connection.service) => return Ok(()),
        () = wait_for_stop(stop.clone()) => return Ok(()),
    };
    if !connection.secure && socket.first_byte() == Some(HANDSHAKE_RECORD) {
        connection.log_unexpected_tls();
    }
    let is_http2 = match connection.service {
        // Peer requests go to the transport, which uses hyper's types.
        Service::Http(PortKind::Peer) => false,
        Service::Grpc => true,
        // Go's server supports HTTP/2 only over TLS.
        Service::Http(_) if !connection.secure => false,
        Service::GrpcAndHttp | Service::Http(_) => has_http2_preface,
    };
    if !is_http2 {
        if frontend.budgets.limit.is_some() && !connection.is_peer() {
            socket.shorten_reads();
        }
        let handle = socket.handle();
        let before_body = move |request: &mut Request<Incoming>| {
            handle.with_stream(|reader| before_body(request, reader.stream()));
        };
        return Box::pin(serve_with_hyper(frontend, connection, socket, before_body, stop)).await;
    }
    let has_grpc = !matches!(connection.service, Service::Http(_));
    if has_grpc && has_http2_preface {
        tokio::select! {
            is_open = Box::pin(hold_handshake(&frontend, &socket)) => if !is_open? {
                return Ok(());
            },
            () = wait_for_stop(stop.clone()) => return Ok(()),
        }
    }
    let handler_frontend = Arc::clone(&frontend);
    let remote = connection.remote();
    let info = Rc::clone(&connection.info);
    let config = &frontend.config;
    let keepalive = config.keepalive_interval.map(|interval| (interval, config.keepalive_timeout));
    let settings = http2::Settings {
        max_streams: config.max_concurrent_streams,
        keepalive,
        memory_limit: frontend.budgets.limit,
    };
    let handler = move |request| handle_http2(Arc::clone(&handler_frontend), &connection, request);
    let account = info.account.clone();
    let mut connection =
        http2::Connection::with_account(socket.handle(), remote, settings, account, handler);
    tokio::select! {
        result = gather_writes::run_buffered(&socket, Pin::new(&mut connection)) => return result,
        () = wait_for_stop(stop.clone()) => {}
        () = info.redirects.until_closing(&frontend), if has_grpc => {}
    }
    connection.graceful_shutdown();
    // Open streams, such as a snapshot, have no time limit until the server stops.
    tokio::select! {
        result = gather_writes::run_buffered(&socket, Pin::new(&mut connection)) => return result,
        () = wait_for_stop(stop) => {}
    }
    let drain = gather_writes::run_buffered(&socket, Pin::new(&mut connection));
    tokio::time::timeout(drain_timeout(&frontend, false), drain).await.unwrap_or(Ok(()))
}

/// Delays the HTTP/2 handshake while gRPC clients should use other members, as etcd does before it has joined its
/// cluster. A client that sends a request without waiting for the handshake has chosen this member deliberately, so the
/// delay ends. Returns false if the client disconnected.
async fn hold_handshake<S: AsyncRead + Unpin>(
    frontend: &Frontend,
    socket: &gather_writes::BufferedSocket<S>,
) -> io::Result<bool> {
    let ready = frontend.across_restarts(|api| async move {
        api.member.lifecycle.visible().await;
        v3rpc::Redirects::delay_handshake(&api).await;
    });
    tokio::select! {
        biased;
        result = ready => Ok(result.is_ok()),
        has_request = http2::first_request(socket) => has_request,
    }
}

/// Completes when a client of an HTTP-only address has taken too long to send its first byte. The timeout is the same
/// as for request headers.
async fn first_byte_timeout(service: Service) {
    match service {
        Service::Http(_) => tokio::time::sleep(HEAD_TIMEOUT).await,
        Service::GrpcAndHttp | Service::Grpc => std::future::pending().await,
    }
}

/// Serves HTTP/1 connections and peer connections.
async fn serve_with_hyper<S>(
    frontend: Arc<Frontend>,
    connection: Connection,
    socket: gather_writes::BufferedSocket<S>,
    before_body: impl Fn(&mut Request<Incoming>) + 'static,
    stop: watch::Receiver<bool>,
) -> Result<(), BoxError>
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
{
    let connection_frontend = Arc::clone(&frontend);
    let is_peer = connection.is_peer();
    let builder = builder(&frontend.config, &connection);
    connection.account().add_fixed(HTTP1_BYTES);
    let upgraded = connection.upgraded.clone();
    let service_socket = socket.handle();
    socket.expect_head();
    let service = service_fn(move |mut request: Request<Incoming>| {
        service_socket.expect_message(false);
        before_body(&mut request);
        let version = request.version();
        let socket = service_socket.handle();
        let account = connection.account().clone();
        let response =
            handle_http(Arc::clone(&frontend), &connection, request.map(HttpRequestBody::Hyper));
        async move {
            let response =
                crate::gateway::one_chunk_per_line(response.await, version, socket, account);
            Ok::<_, std::convert::Infallible>(response)
        }
    });
    let connection = builder.serve_connection(TokioIo::new(socket.handle()), service);
    let mut connection = pin!(connection);
    tokio::select! {
        result = gather_writes::run_buffered(&socket, connection.as_mut()) => {
            return match upgraded.take() {
                Some(call) if result.is_ok() => {
                    let serving = serve_websocket(&connection_frontend, call, &socket, stop);
                    Box::pin(serving).await
                }
                _ => result,
            };
        }
        () = wait_for_stop(stop.clone()) => connection.as_mut().graceful_shutdown(),
    }
    let drain = gather_writes::run_buffered(&socket, connection);
    match tokio::time::timeout(drain_timeout(&connection_frontend, is_peer), drain).await {
        Ok(result) => result,
        Err(_) => Ok(()),
    }
}

/// Returns how long in-flight requests may run when the server stops. As in etcd, client requests are allowed the
/// request timeout. Peer requests are allowed only a short timeout.
fn drain_timeout(frontend: &Frontend, is_peer: bool) -> Duration {
    if is_peer { PEER_DRAIN_TIMEOUT } else { frontend.config.request_timeout() }
}

/// Serves a connection that has become a WebSocket. Its streams end when the server stops.
async fn serve_websocket<S>(
    frontend: &Frontend,
    call: WebSocketCall,
    socket: &gather_writes::BufferedSocket<S>,
    stop: watch::Receiver<bool>,
) -> Result<(), BoxError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let drain_expired = async {
        wait_for_stop(stop).await;
        tokio::time::sleep(drain_timeout(frontend, false)).await;
    };
    let serving = pin!(call.serve(socket.handle()));
    tokio::select! {
        result = gather_writes::run_buffered::<_, _, io::Error>(socket, serving) => Ok(result?),
        () = drain_expired => Ok(()),
    }
}

async fn wait_for_stop(mut stop: watch::Receiver<bool>) {
    // An error means that the server has stopped already.
    let _ = stop.wait_for(|stop| *stop).await;
}

fn builder(config: &Config, connection: &Connection) -> auto::Builder<LocalExecutor> {
    let mut builder = auto::Builder::new(LocalExecutor);
    if !(connection.is_peer() && connection.secure) {
        builder = builder.http1_only();
    }
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        // Match Go's header case, which some clients expect.
        .title_case_headers(true)
        .max_headers(HEADERS_MAX)
        .max_buf_size(HEAD_BYTES_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .max_concurrent_streams(config.max_concurrent_streams);
    builder
}

/// Handles an HTTP/2 request.
fn handle_http2(
    frontend: Arc<Frontend>,
    connection: &Connection,
    request: Request<RequestBody>,
) -> v3rpc::ResponseFuture {
    if !is_grpc(connection, &request) {
        if let Some(&refusal) = request.extensions().get::<OverBudget>() {
            return Box::pin(std::future::ready(crate::gateway::error_response(&refusal.into())));
        }
        return handle_http(frontend, connection, request.map(HttpRequestBody::Http2));
    }
    let name = connection.common_name.as_deref();
    let info = Rc::clone(&connection.info);
    let needs_host = !(connection.secure && matches!(connection.service, Service::GrpcAndHttp));
    v3rpc::serve(
        frontend,
        info,
        name,
        needs_host,
        None,
        request.map(grpc::GrpcRequestBody::Connection),
    )
}

fn handle_http(
    frontend: Arc<Frontend>,
    connection: &Connection,
    request: Request<HttpRequestBody>,
) -> v3rpc::ResponseFuture {
    let port = match connection.service {
        Service::Http(port) => port,
        Service::GrpcAndHttp | Service::Grpc => PortKind::Client,
    };
    let security = match &connection.common_name {
        _ if !connection.secure => ConnectionSecurity::Plain,
        Some(name) if !name.is_empty() => ConnectionSecurity::TlsWithCommonName,
        _ => ConnectionSecurity::Tls,
    };
    let context = RequestContext {
        port,
        security,
        remote: connection.remote(),
        pending_response: (request.version() != Version::HTTP_2)
            .then(|| connection.half_close.begin()),
        upgraded: connection.upgraded.clone(),
    };
    Box::pin(crate::http::serve(frontend, Rc::clone(&connection.info), context, request))
}

fn is_grpc<B>(connection: &Connection, request: &Request<B>) -> bool {
    match connection.service {
        Service::Http(_) => false,
        Service::Grpc => !is_status_scrape(request),
        // With TLS, one HTTP/2 server handles both gRPC and HTTP, and distinguishes them by content type, as etcd does.
        Service::GrpcAndHttp if connection.secure => {
            let content_type = request.headers().get(CONTENT_TYPE);
            let bytes = content_type.map(http::HeaderValue::as_bytes).unwrap_or_default();
            bytes.windows(GRPC_TYPE.len()).any(|window| window == GRPC_TYPE)
        }
        Service::GrpcAndHttp => true,
    }
}

/// Whether `etchedutl status` asks for the metrics, which it needs to diagnose a member. Its header distinguishes it
/// from other HTTP clients, which a gRPC-only address refuses as in etcd.
fn is_status_scrape<B>(request: &Request<B>) -> bool {
    request.uri().path() == "/metrics" && request.headers().contains_key("etched-status")
}

/// Runs hyper's tasks on the connection's own thread.
#[derive(Clone, Copy)]
struct LocalExecutor;

impl<F> hyper::rt::Executor<F> for LocalExecutor
where
    F: Future + 'static,
{
    fn execute(&self, future: F) {
        tokio::task::spawn_local(async move {
            future.await;
        });
    }
}

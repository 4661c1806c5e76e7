//! Listeners and connections, and their protocols.
//!
//! A connection always stays on one network thread. On a port for all protocols, the first bytes decide, as in etcd: a
//! TLS handshake is TLS if the address has it, the HTTP/2 preface is gRPC, and everything else is HTTP/1. With TLS,
//! HTTP/2 has both gRPC and HTTP, and the content type decides.

use std::future::{Future, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use etched_api::http::half_close::{self, HalfCloseState};
use etched_api::http::{
    ConnectionSecurity, HEAD_BYTES_MAX, HttpRequestBody, PortKind, RequestContext, Upgraded,
    WebSocketCall,
};
use etched_api::state::Api;
use etched_api::v3rpc;
use etched_datadir::error::StartError;
use etched_member::lifecycle::StopReason;
use etched_member::state::config::{Config, Listen, ListenAddress};
use etched_member::state::member::MemberState;
use etched_net::grpc;
use etched_net::http2::{self, RequestBody};
use etched_net::read_ahead::ReadAhead;
use etched_transport::{IdleTimeout, Transport, shorten_retransmission_timeouts};
use http::header::CONTENT_TYPE;
use http::{Request, Version};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, Interest};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::bind::{self, ListenSocket};
use crate::memory_limit::limit_receive_buffer;
use crate::receive_buffer::ReceiveBuffer;
use crate::service::Service;
use crate::tls_settings::TlsSettings;
use etched_net::gather_writes;
use etched_net::tcp::{self, accept_loop, set_keepalive};
use etched_net::tls_accept::{HANDSHAKE_RECORD, Peek, TlsAcceptor, TlsClient};

/// Maximum number of headers in an HTTP/1 request. Each request reserves space for all of them.
const HEADERS_MAX: usize = 4096;
/// Timeout for reading the head of an HTTP/1 request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(300);
/// Drain timeout for in-flight requests when the member's restart is waiting for them.
const SHORT_DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

/// File descriptors reserved for the store, the WAL and connections to peers, as in etcd. At most three eighths of the
/// process's limit are reserved.
const DESCRIPTORS_RESERVED: u64 = 150;
/// Connections reserved for peers. The actual number is at least a sixteenth and at most an eighth of the descriptor
/// limit. Metrics always get a sixteenth.
const PEER_CONNECTIONS: u64 = 64;

/// The content type of gRPC requests contains this.
const GRPC_TYPE: &[u8] = b"application/grpc";

/// A bound address.
pub(crate) struct Listener {
    pub(crate) endpoint: Arc<ListenEndpoint>,
    pub(crate) socket: ListenSocket,
    /// Limits the connections that are open at the same time.
    permits: Arc<Semaphore>,
}

/// Limits open connections so that the WAL can always get a file descriptor. The server stops if it cannot.
pub(crate) struct ConnectionLimits {
    clients: Arc<Semaphore>,
    metrics: Arc<Semaphore>,
    peers: Arc<Semaphore>,
}

impl ConnectionLimits {
    /// The limits for a process that may open `descriptors` files.
    pub(crate) fn from_fd_limit(descriptors: u64) -> Self {
        let reserved = DESCRIPTORS_RESERVED.min(descriptors / 8 * 3);
        let metrics = descriptors / 16;
        let peers = PEER_CONNECTIONS.min(descriptors / 8).max(metrics);
        let clients = descriptors - reserved - peers - metrics;
        let slots = |connections: u64| {
            let most = Semaphore::MAX_PERMITS;
            Arc::new(Semaphore::new(
                usize::try_from(connections).map_or(most, |n| n.clamp(1, most)),
            ))
        };
        Self { clients: slots(clients), metrics: slots(metrics), peers: slots(peers) }
    }

    fn for_service(&self, service: Service) -> Arc<Semaphore> {
        Arc::clone(match service {
            Service::Http(PortKind::Peer) => &self.peers,
            Service::Http(PortKind::Metrics) => &self.metrics,
            Service::GrpcAndHttp | Service::Grpc | Service::Http(PortKind::Client) => &self.clients,
        })
    }
}

/// The protocols of an address.
pub(crate) struct ListenEndpoint {
    pub(crate) service: Service,
    /// Whether plaintext connections are accepted.
    pub(crate) plain: bool,
    /// The acceptor, if TLS connections are accepted.
    pub(crate) tls: Option<TlsAcceptor>,
}

/// An accepted connection that is passed to its thread.
pub(crate) enum AcceptedStream {
    Tcp(std::net::TcpStream),
    Unix(std::os::unix::net::UnixStream),
}

/// Sockets that stay bound while a member restarts, so that new clients wait in the backlog instead of being refused.
/// The loaded certificates are kept too, because the files may contain a broken renewal.
#[derive(Default)]
pub(crate) struct Ports(
    Mutex<Vec<(Service, ListenAddress, ListenSocket)>>,
    Mutex<Option<TlsSettings>>,
);

impl Ports {
    /// The certificates. Each restart gets the same ones.
    pub(crate) fn tls(&self, config: &Config) -> Result<TlsSettings, StartError> {
        let mut kept = self.1.lock();
        let tls = kept.take().map_or_else(|| TlsSettings::new(config), Ok)?;
        Ok(kept.insert(tls).clone())
    }

    /// The socket of an address. Each restart gets the same one.
    fn listen(
        &self,
        service: Service,
        place: &ListenAddress,
        reuse_port: bool,
    ) -> Result<ListenSocket, StartError> {
        let failed = |source| {
            let network = if matches!(place, ListenAddress::Tcp(_)) { "tcp" } else { "unix" };
            StartError::Io { action: format!("listen {network} {place}: bind"), source }
        };
        let mut kept = self.0.lock();
        let same = kept.iter().find(|(of, at, _)| (*of, at) == (service, place));
        if let Some((.., socket)) = same {
            return socket.try_clone().map_err(failed);
        }
        let socket = bind::bind(place, reuse_port).map_err(failed)?;
        kept.push((service, place.clone(), socket.try_clone().map_err(failed)?));
        Ok(socket)
    }

    /// Listens on an ephemeral port and returns it, or `None` if binding fails.
    pub(crate) fn bind_ephemeral(
        &self,
        service: Service,
        host: &str,
        reuse_port: bool,
    ) -> Option<u16> {
        let any = ListenAddress::Tcp(format!("{host}:0"));
        let socket = bind::bind(&any, reuse_port).ok()?;
        let port = socket.port()?;
        self.0.lock().push((service, ListenAddress::Tcp(format!("{host}:{port}")), socket));
        Some(port)
    }

    /// Also reserves a peer port. It refuses connections until the member starts, so that members which start earlier
    /// do not wait for a response.
    #[cfg(test)]
    pub(crate) fn for_peers() -> (Self, u16) {
        static RESERVED: Mutex<Vec<tokio::net::TcpSocket>> = Mutex::new(Vec::new());
        let (socket, port) = tcp::reserve_port("127.0.0.1").expect("a free port");
        RESERVED.lock().push(socket);
        (Self::default(), port)
    }

    /// Closes all sockets. The addresses are free when the current member stops listening too. The files of unix
    /// sockets are removed, as in Go.
    pub(crate) fn release(&self) {
        for (_, place, _) in self.0.lock().drain(..) {
            if let ListenAddress::Unix(path) = place {
                // The file may be gone. Otherwise the next start removes it.
                let _ = std::fs::remove_file(path);
            }
        }
    }
}

/// Binds every address of the configuration. To be called inside a runtime.
///
/// # Errors
/// [`StartError::Io`] names the address; [`StartError::Tls`], [`StartError::NoCertificate`].
pub(crate) fn bind_all(
    config: &Config,
    port_tls: &TlsSettings,
    limits: &ConnectionLimits,
    ports: &Ports,
) -> Result<Vec<Listener>, StartError> {
    let client = Service::for_clients(config);
    let groups: [(&[Listen], Service); 4] = [
        (&config.client, client),
        (&config.client_http, Service::Http(PortKind::Client)),
        (&config.metrics, Service::Http(PortKind::Metrics)),
        (&config.peer, Service::Http(PortKind::Peer)),
    ];
    // A single address and all addresses can have the same port if the single one is bound first.
    for (addresses, service) in groups {
        for address in addresses.iter().filter(|address| !bind::is_wildcard(&address.place)) {
            ports.listen(service, &address.place, config.reuse_port)?;
        }
    }
    let mut bound = Vec::new();
    for (addresses, service) in groups {
        for (at, address) in addresses.iter().enumerate() {
            // An address may be listed with TLS and without.
            let same = |other: &&Listen| other.place == address.place;
            if addresses[..at].iter().find(same).is_some() {
                continue;
            }
            let tls = match addresses.iter().filter(same).any(|listen| listen.secure) {
                true => Some(port_tls.acceptor(service).ok_or_else(|| {
                    StartError::NoCertificate { address: address.place.to_string() }
                })?),
                false => None,
            };
            let plain = addresses.iter().filter(same).any(|listen| !listen.secure);
            let endpoint = Arc::new(ListenEndpoint { service, plain, tls });
            let socket = ports.listen(service, &address.place, config.reuse_port)?;
            if let (Service::Http(PortKind::Peer), ListenSocket::Tcp(socket)) = (service, &socket) {
                shorten_retransmission_timeouts(socket.as_fd());
            }
            bound.push(Listener { endpoint, socket, permits: limits.for_service(service) });
        }
    }
    Ok(bound)
}

/// Accepts connections until the server stops. `dispatch` sends each of them to a thread.
pub(crate) async fn accept(
    bound: Listener,
    mut stop: watch::Receiver<bool>,
    dispatch: impl Fn(Arc<ListenEndpoint>, AcceptedStream, OwnedSemaphorePermit),
) -> io::Result<()> {
    let endpoint = bound.endpoint;
    let slots = bound.permits;
    let accepting = async {
        match bound.socket {
            ListenSocket::Tcp(listener) => {
                let listener = tokio::net::TcpListener::from_std(listener)?;
                tokio::time::sleep(Duration::from_millis(1)).await; // lets tokio see the backlog
                let mut has_backlog = true;
                let accept = async || {
                    let slot = acquire_permit(&slots).await?;
                    Ok((accept_tcp(&listener, &mut has_backlog).await?, slot))
                };
                accept_loop(accept, |(stream, slot)| {
                    if let Ok(stream) = stream.into_std() {
                        dispatch(Arc::clone(&endpoint), AcceptedStream::Tcp(stream), slot);
                    }
                })
                .await
            }
            ListenSocket::Unix(listener) => {
                let listener = tokio::net::UnixListener::from_std(listener)?;
                let accept = async || {
                    let slot = acquire_permit(&slots).await?;
                    Ok((listener.accept().await?.0, slot))
                };
                accept_loop(accept, |(stream, slot)| {
                    if let Ok(stream) = stream.into_std() {
                        dispatch(Arc::clone(&endpoint), AcceptedStream::Unix(stream), slot);
                    }
                })
                .await
            }
        }
    };
    tokio::select! {
        result = accepting => result,
        _ = stop.wait_for(|stop| *stop) => Ok(()),
    }
}

/// Skips connections closed while in the backlog during startup. Their stale writes would overwrite newer ones.
async fn accept_tcp(
    listener: &tokio::net::TcpListener,
    has_backlog: &mut bool,
) -> io::Result<TcpStream> {
    while *has_backlog
        && let Poll::Ready(accepted) = poll_fn(|cx| Poll::Ready(listener.poll_accept(cx))).await
    {
        // tokio assumes the readiness of an accepted socket. A new registration gets the real one, without waiting.
        let stream = TcpStream::from_std(accepted?.0.into_std()?)?;
        if !stream.ready(Interest::READABLE | Interest::WRITABLE).await?.is_read_closed() {
            return Ok(stream);
        }
    }
    *has_backlog = false;
    Ok(listener.accept().await?.0)
}

/// Waits until one more connection is allowed. Further clients wait in the backlog.
async fn acquire_permit(slots: &Arc<Semaphore>) -> io::Result<OwnedSemaphorePermit> {
    if slots.available_permits() == 0 {
        tracing::warn!("no open files are left for connections; new ones wait until others end");
    }
    Arc::clone(slots).acquire_owned().await.map_err(io::Error::other)
}

/// Serves one connection on this thread, until it ends or the server stops.
pub(crate) async fn serve(
    api: Arc<Api>,
    endpoint: Arc<ListenEndpoint>,
    stream: AcceptedStream,
    stop: watch::Receiver<bool>,
) {
    let is_client = endpoint.service != Service::Http(PortKind::Peer);
    let info = |local, remote: Option<SocketAddr>| {
        let requests = api.clients.counters_for(remote.map(|remote| remote.ip()));
        Rc::new(v3rpc::ConnectionInfo {
            local,
            remote,
            requests,
            origins: etched_net::origin::CallerResolver::default(),
            redirects: v3rpc::Redirects::default(),
            stop,
            drain_guard: is_client.then(|| api.draining.subscribe()).into(),
        })
    };
    let result = match stream {
        AcceptedStream::Tcp(stream) => match TcpStream::from_std(stream) {
            Ok(stream) => {
                // Without this option, small responses wait for acknowledgements. A socket that refuses the option still
                // works.
                let _ = stream.set_nodelay(true);
                let _ = set_keepalive(&stream);
                #[cfg(target_os = "linux")]
                if is_client {
                    crate::memory_limit::limit_socket(&stream, api.member.raft.budgets.limit);
                }
                let remote = stream.peer_addr().ok().map(tcp::canonical);
                // Only spans use this address.
                let local = api.member.tracer.as_ref().and_then(|_| stream.local_addr().ok());
                let info = info(local.map(tcp::canonical), remote);
                accept_tls(api, endpoint, stream, info).await
            }
            Err(error) => Err(error.into()),
        },
        AcceptedStream::Unix(stream) => match UnixStream::from_std(stream) {
            Ok(stream) => {
                let info = info(None, None);
                accept_tls(api, endpoint, stream, info).await
            }
            Err(error) => Err(error.into()),
        },
    };
    if let Err(error) = result {
        tracing::debug!(error, "connection ended");
    }
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// What is known about a connection before its first request.
struct Connection {
    service: Service,
    info: v3rpc::ConnectionRef,
    /// Whether it uses TLS.
    secure: bool,
    /// The common name in the client's certificate, if client certificates are required. It is used as the user name.
    common_name: Option<String>,
    remote: Option<SocketAddr>,
    half_close: HalfCloseState,
    upgraded: Upgraded,
}

impl Connection {
    /// Whether it comes from another member.
    fn is_peer(&self) -> bool {
        self.service == Service::Http(PortKind::Peer)
    }

    /// Logs that the client uses TLS on an address without it. The client gets a response that is not TLS.
    fn log_unexpected_tls(&self) {
        let remote = self.remote.map(|remote| remote.to_string()).unwrap_or_default();
        let endpoint = if self.is_peer() { "peer" } else { "client" };
        tracing::warn!(
            "remote-addr" = remote,
            error = "the client began a TLS handshake on an address without TLS: it uses https where this is http",
            "rejected connection on {endpoint} endpoint"
        );
    }
}

/// Does the TLS handshake, if the connection has one.
async fn accept_tls<S>(
    api: Arc<Api>,
    endpoint: Arc<ListenEndpoint>,
    stream: S,
    info: v3rpc::ConnectionRef,
) -> Result<(), BoxError>
where
    S: AsyncRead + AsyncWrite + Unpin + Peek + AsFd + 'static,
{
    let remote = info.remote;
    let stop = info.stop.clone();
    let connection = |secure, common_name| Connection {
        service: endpoint.service,
        info,
        secure,
        common_name,
        remote,
        half_close: HalfCloseState::default(),
        upgraded: Upgraded::default(),
    };
    let Some(tls) = &endpoint.tls else {
        return serve_connection(api, connection(false, None), stream, S::as_fd, stop).await;
    };
    // Boxed, so that connections without TLS do not need space for it.
    let handshake = Box::pin(async {
        if endpoint.plain {
            match tls.begins_secure(&stream).await? {
                Some(true) => {}
                Some(false) => return Ok(Accepted::Plain(stream)),
                None => return Ok(Accepted::Refused),
            }
        }
        Ok::<_, io::Error>(match tls.accept(ReadAhead::new(stream), remote).await {
            Some(known) => Accepted::Secure(Box::new(known)),
            None => Accepted::Refused,
        })
    });
    let accepted = tokio::select! {
        accepted = handshake => accepted,
        () = wait_for_stop(stop.clone()) => return Ok(()),
    };
    match accepted? {
        Accepted::Plain(stream) => {
            serve_connection(api, connection(false, None), stream, S::as_fd, stop).await
        }
        Accepted::Secure(mut known) => {
            known.stream.get_mut().0.enable();
            let connection = connection(true, known.common_name);
            Box::pin(serve_connection(
                api,
                connection,
                known.stream,
                |tls| tls.get_ref().0.get_ref().as_fd(),
                stop,
            ))
            .await
        }
        Accepted::Refused => Ok(()),
    }
}

/// The result of the handshake.
enum Accepted<S> {
    Plain(S),
    Secure(Box<TlsClient<ReadAhead<S>>>),
    Refused,
}

/// Serves a connection. A peer connection is closed if the peer stops reading.
async fn serve_connection<S>(
    api: Arc<Api>,
    connection: Connection,
    stream: S,
    socket_of: SocketFdFn<S>,
    stop: watch::Receiver<bool>,
) -> Result<(), BoxError>
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
{
    if connection.is_peer() {
        let stream = IdleTimeout::for_writes(stream, api.member.config.raft_write_timeout);
        let serving =
            serve_stream(api, connection, stream, move |it| socket_of(it.get_ref()), stop);
        return Box::pin(serving).await;
    }
    serve_stream(api, connection, stream, socket_of, stop).await
}

/// Returns the socket underlying a stream.
type SocketFdFn<S> = fn(&S) -> BorrowedFd<'_>;

async fn serve_stream<S>(
    member: Arc<Api>,
    connection: Connection,
    stream: S,
    socket_of: impl Fn(&S) -> BorrowedFd<'_> + 'static,
    stop: watch::Receiver<bool>,
) -> Result<(), BoxError>
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
{
    let stream = half_close::Reader::new(stream, connection.half_close.clone());
    let socket = gather_writes::BufferedSocket::new(stream);
    let begins_http2 = tokio::select! {
        begins = socket.begins_with(http2::PREFACE) => begins?,
        () = first_byte_timeout(connection.service) => return Ok(()),
        () = wait_for_stop(stop.clone()) => return Ok(()),
    };
    if !connection.secure && socket.first_byte() == Some(HANDSHAKE_RECORD) {
        connection.log_unexpected_tls();
    }
    let is_http2 = match connection.service {
        // Requests of members go to the transport, which uses hyper's types.
        Service::Http(PortKind::Peer) => false,
        Service::Grpc => true,
        // Go's server supports HTTP/2 only over TLS.
        Service::Http(_) if !connection.secure => false,
        Service::GrpcAndHttp | Service::Http(_) => begins_http2,
    };
    if !is_http2 {
        let is_peer = connection.is_peer();
        let limit = member.member.raft.budgets.limit.filter(|_| !is_peer);
        if limit.is_some() {
            socket.shorten_reads();
        }
        let buffer = ReceiveBuffer::new();
        let handle = socket.handle();
        let before_body = move |request: &mut Request<hyper::body::Incoming>| {
            if is_peer {
                handle.with_stream(|it| Transport::attach_socket(request, socket_of(it.stream())));
            } else if let Some(limit) = limit
                && buffer.must_be_fixed(request, limit)
            {
                handle
                    .with_stream(|reader| limit_receive_buffer(socket_of(reader.stream()), limit));
            }
        };
        return Box::pin(serve_with_hyper(member, connection, socket, before_body, stop)).await;
    }
    let has_grpc = !matches!(connection.service, Service::Http(_));
    if has_grpc && begins_http2 {
        tokio::select! {
            is_open = Box::pin(hold_handshake(&member.member, &socket)) => if !is_open? {
                return Ok(());
            },
            () = wait_for_stop(stop.clone()) => return Ok(()),
        }
    }
    let api = Arc::clone(&member);
    let remote = connection.remote;
    let info = Rc::clone(&connection.info);
    let config = &api.member.config;
    let keepalive = config.keepalive_interval.map(|interval| (interval, config.keepalive_timeout));
    let settings = http2::Settings {
        max_streams: config.max_concurrent_streams,
        keepalive,
        memory_limit: api.member.raft.budgets.limit,
    };
    let response = move |request| handle_http2(Arc::clone(&member), &connection, request);
    let mut connection = http2::Connection::new(socket.handle(), remote, settings, response);
    tokio::select! {
        result = gather_writes::run_buffered(&socket, Pin::new(&mut connection)) => return result,
        () = wait_for_stop(stop.clone()) => {}
        () = info.redirects.until_closing(&api.member), if has_grpc => {}
    }
    connection.graceful_shutdown();
    // Until the server stops, open streams such as a snapshot may take any time.
    tokio::select! {
        result = gather_writes::run_buffered(&socket, Pin::new(&mut connection)) => return result,
        () = wait_for_stop(stop) => {}
    }
    let rest = gather_writes::run_buffered(&socket, Pin::new(&mut connection));
    tokio::time::timeout(drain_timeout(&api, false), rest).await.unwrap_or(Ok(()))
}

/// Delays the HTTP/2 handshake while gRPC clients should use other members, as etcd does before it has joined. A client
/// that sends a request anyway has chosen this member, and is served. Returns false if the client disconnected.
async fn hold_handshake<S: AsyncRead + Unpin>(
    member: &MemberState,
    socket: &gather_writes::BufferedSocket<S>,
) -> io::Result<bool> {
    let is_usable = async {
        member.lifecycle.visible().await;
        v3rpc::Redirects::delay_handshake(member).await;
    };
    tokio::select! {
        biased;
        () = is_usable => Ok(true),
        has_request = http2::first_request(socket) => has_request,
    }
}

/// On an address for HTTP only, the first byte of a client has the same timeout as the headers of a request.
async fn first_byte_timeout(service: Service) {
    match service {
        Service::Http(_) => tokio::time::sleep(HEAD_TIMEOUT).await,
        Service::GrpcAndHttp | Service::Grpc => std::future::pending().await,
    }
}

/// Serves HTTP/1, and the connections of other members.
async fn serve_with_hyper<S>(
    api: Arc<Api>,
    connection: Connection,
    socket: gather_writes::BufferedSocket<S>,
    before_body: impl Fn(&mut Request<hyper::body::Incoming>) + 'static,
    stop: watch::Receiver<bool>,
) -> Result<(), BoxError>
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
{
    let ending = Arc::clone(&api);
    let is_peers = connection.is_peer();
    let builder = builder(&api.member.config, &connection);
    let upgraded = connection.upgraded.clone();
    let response = service_fn(move |mut request: Request<hyper::body::Incoming>| {
        before_body(&mut request);
        let answering =
            handle_http(Arc::clone(&api), &connection, request.map(HttpRequestBody::Hyper));
        async { Ok::<_, std::convert::Infallible>(answering.await) }
    });
    let connection = builder.serve_connection(TokioIo::new(socket.handle()), response);
    let mut connection = pin!(connection);
    tokio::select! {
        result = gather_writes::run_buffered(&socket, connection.as_mut()) => {
            return match upgraded.take() {
                Some(call) if result.is_ok() => {
                    let serving = serve_websocket(&ending, call, &socket, stop);
                    Box::pin(serving).await
                }
                _ => result,
            };
        }
        () = wait_for_stop(stop.clone()) => connection.as_mut().graceful_shutdown(),
    }
    let rest = gather_writes::run_buffered(&socket, connection);
    match tokio::time::timeout(drain_timeout(&ending, is_peers), rest).await {
        Ok(result) => result,
        Err(_) => Ok(()),
    }
}

/// Returns how long in-flight requests may run when the server stops. As in etcd, client requests get the usual
/// timeout. Peer requests get a short one. So do all requests when the member restarts on a snapshot, because no client
/// is served until the restart.
fn drain_timeout(api: &Api, is_peers: bool) -> Duration {
    match is_peers || api.member.lifecycle.phase().stop_reason() == Some(StopReason::Snapshot) {
        true => SHORT_DRAIN_TIMEOUT,
        false => api.member.config.request_timeout(),
    }
}

/// Serves a connection that has become a WebSocket. Its streams end when the server stops.
async fn serve_websocket<S>(
    api: &Api,
    call: WebSocketCall,
    socket: &gather_writes::BufferedSocket<S>,
    stop: watch::Receiver<bool>,
) -> Result<(), BoxError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let late = async {
        wait_for_stop(stop).await;
        tokio::time::sleep(drain_timeout(api, false)).await;
    };
    let serving = pin!(call.serve(socket.handle()));
    tokio::select! {
        result = gather_writes::run_buffered::<_, _, io::Error>(socket, serving) => Ok(result?),
        () = late => Ok(()),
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
    api: Arc<Api>,
    connection: &Connection,
    request: Request<RequestBody>,
) -> v3rpc::ResponseFuture {
    if !is_grpc(connection, &request) {
        return handle_http(api, connection, request.map(HttpRequestBody::Http2));
    }
    let name = connection.common_name.as_deref();
    let info = Rc::clone(&connection.info);
    let needs_host = !(connection.secure && matches!(connection.service, Service::GrpcAndHttp));
    v3rpc::serve(api, info, name, needs_host, None, request.map(grpc::GrpcRequestBody::Connection))
}

fn handle_http(
    api: Arc<Api>,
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
        remote: connection.remote,
        pending_response: (request.version() != Version::HTTP_2)
            .then(|| connection.half_close.begin()),
        upgraded: connection.upgraded.clone(),
    };
    Box::pin(etched_api::http::serve(api, Rc::clone(&connection.info), context, request))
}

fn is_grpc<B>(connection: &Connection, request: &Request<B>) -> bool {
    match connection.service {
        Service::Http(_) => false,
        Service::Grpc => true,
        // With TLS, one HTTP/2 server handles both gRPC and HTTP, and distinguishes them by content type, as etcd does.
        Service::GrpcAndHttp if connection.secure => {
            let content_type = request.headers().get(CONTENT_TYPE);
            let bytes = content_type.map(http::HeaderValue::as_bytes).unwrap_or_default();
            bytes.windows(GRPC_TYPE.len()).any(|window| window == GRPC_TYPE)
        }
        Service::GrpcAndHttp => true,
    }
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

/// Counts the open connections of a network thread.
#[derive(Clone, Default)]
pub(crate) struct ConnectionCounter(Rc<()>);

impl ConnectionCounter {
    /// Number of open connections.
    pub(crate) fn count(&self) -> usize {
        Rc::strong_count(&self.0) - 1
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use tokio::sync::mpsc;

    use super::*;
    use crate::service::Service;

    #[tokio::test]
    async fn a_connection_without_space_waits_until_another_one_ends() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        listener.set_nonblocking(true).expect("a socket");
        let address = listener.local_addr().expect("bound");
        let endpoint = Arc::new(ListenEndpoint { service: Service::Grpc, plain: true, tls: None });
        let slots = Arc::new(Semaphore::new(1));
        let bound = Listener { endpoint, socket: ListenSocket::Tcp(listener), permits: slots };
        let (_stop, stopped) = watch::channel(false);
        let (sender, mut taken) = mpsc::unbounded_channel();
        let dispatch = |_, stream, slot| sender.send((stream, slot)).expect("the test listens");
        let clients = async {
            let _both = [TcpStream::connect(address), TcpStream::connect(address)];
            let first = taken.recv().await;
            let second = tokio::time::timeout(Duration::from_millis(50), taken.recv()).await;
            assert!(second.is_err(), "there is room for one");
            drop(first);
            assert!(taken.recv().await.is_some());
        };
        tokio::select! {
            result = accept(bound, stopped, dispatch) => result.expect("it goes on"),
            () = clients => {}
        }
    }

    #[test]
    fn files_are_left_for_the_log_whatever_connects() {
        for descriptors in [1024, 4096, 65_536, 1 << 20] {
            let limits = ConnectionLimits::from_fd_limit(descriptors);
            let all = [&limits.clients, &limits.metrics, &limits.peers];
            let connections: usize = all.iter().map(|slots| slots.available_permits()).sum();
            assert_eq!(connections as u64, descriptors - DESCRIPTORS_RESERVED);
        }
        let clients =
            |descriptors| ConnectionLimits::from_fd_limit(descriptors).clients.available_permits();
        assert_eq!([0, 64, 128, 256, 512].map(clients), [1, 28, 56, 112, 266]);
        assert_eq!(
            ConnectionLimits::from_fd_limit(u64::MAX).clients.available_permits(),
            Semaphore::MAX_PERMITS
        );
    }
}

//! Binds the listen addresses, accepts connections, and performs TLS handshakes.
//!
//! A connection always stays on one network thread. If an address is listed both with and without TLS, the connection's
//! first byte selects between them, as in etcd. [`etched_api::connection`] serves the protocols on top of the stream.

use std::future::poll_fn;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use etched_api::connection::{self, BoxError, Connection, Service};
use etched_api::http::PortKind;
use etched_api::state::Frontend;
use etched_datadir::error::StartError;
use etched_net::read_ahead::ReadAhead;
use etched_net::tcp::{self, accept_loop, set_keepalive};
use etched_net::tls_accept::{Peek, TlsAcceptor, TlsClient};
use etched_settings::{Config, Listen, ListenAddress};
use etched_transport::{IdleTimeout, Transport, shorten_retransmission_timeouts};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, Interest};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::bind::{self, ListenSocket};
use crate::memory_limit::limit_receive_buffer;
use crate::receive_buffer::ReceiveBuffer;
use crate::tls_settings::TlsSettings;

/// File descriptors reserved for the database, the WAL and connections to peers, as in etcd. At most three eighths of
/// the process's limit are reserved.
const DESCRIPTORS_RESERVED: u64 = 150;
/// Number of connections reserved for peers. The number is clamped to between a sixteenth and an eighth of the file
/// descriptor limit. Another sixteenth of that limit is always reserved for metrics connections.
const PEER_CONNECTIONS: u64 = 64;
/// Peer and metrics ports with this many connections of their own borrow none, so they cannot crowd out clients.
const AMPLE_CONNECTIONS: u64 = 4096;
/// How often a full port checks whether it may borrow again.
const BORROW_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The memory of a TLS session.
const TLS_BYTES: usize = 16 << 10;

/// A bound address.
pub(crate) struct Listener {
    pub(crate) endpoint: Arc<ListenEndpoint>,
    pub(crate) socket: ListenSocket,
    /// Limits the connections that are open at the same time.
    permits: Permits,
}

/// The connection permits of one listener.
struct Permits {
    own: Arc<Semaphore>,
    /// The permits of clients. Peer and metrics ports borrow them, or a few silent callers could fill such a port while
    /// most file descriptors are unused.
    clients: Arc<Semaphore>,
    /// Nothing is borrowed unless clients have more free permits than this.
    clients_reserve: usize,
}

impl Permits {
    /// Waits until one more connection is allowed. Further clients wait in the backlog.
    async fn acquire(&self) -> io::Result<OwnedSemaphorePermit> {
        if let Some(permit) = self.try_acquire() {
            return Ok(permit);
        }
        tracing::warn!(
            "out of file descriptors for connections; new connections wait until others close"
        );
        let borrowed = async {
            loop {
                tokio::time::sleep(BORROW_RETRY_INTERVAL).await;
                if let Some(permit) = self.try_acquire() {
                    return permit;
                }
            }
        };
        tokio::select! {
            own = Arc::clone(&self.own).acquire_owned() => own.map_err(io::Error::other),
            permit = borrowed => Ok(permit),
        }
    }

    fn try_acquire(&self) -> Option<OwnedSemaphorePermit> {
        let must_borrow = self.own.available_permits() == 0
            && self.clients.available_permits() > self.clients_reserve;
        Arc::clone(if must_borrow { &self.clients } else { &self.own }).try_acquire_owned().ok()
    }
}

/// Limits the number of open connections, so that a file descriptor is always available for the WAL. The server stops
/// if the WAL cannot open a file.
#[derive(Clone)]
pub(crate) struct ConnectionLimits {
    clients: Arc<Semaphore>,
    metrics: Arc<Semaphore>,
    peers: Arc<Semaphore>,
    clients_reserve: usize,
}

impl ConnectionLimits {
    /// The limits for a process that may open `descriptors` files.
    pub(crate) fn from_fd_limit(descriptors: u64) -> Self {
        let reserved = DESCRIPTORS_RESERVED.min(descriptors / 8 * 3);
        let metrics = descriptors / 16;
        let peers = PEER_CONNECTIONS.min(descriptors / 8).max(metrics);
        let clients = descriptors - reserved - peers - metrics;
        let slots = |connections: u64| {
            let max = Semaphore::MAX_PERMITS;
            Arc::new(Semaphore::new(usize::try_from(connections).map_or(max, |n| n.clamp(1, max))))
        };
        let clients = slots(clients);
        let clients_reserve = match metrics < AMPLE_CONNECTIONS {
            true => clients.available_permits().div_ceil(4),
            false => usize::MAX,
        };
        Self { clients, clients_reserve, metrics: slots(metrics), peers: slots(peers) }
    }

    fn for_service(&self, service: Service) -> Permits {
        let own = Arc::clone(match service {
            Service::Http(PortKind::Peer) => &self.peers,
            Service::Http(PortKind::Metrics) => &self.metrics,
            Service::GrpcAndHttp | Service::Grpc | Service::Http(PortKind::Client) => &self.clients,
        });
        Permits { own, clients: Arc::clone(&self.clients), clients_reserve: self.clients_reserve }
    }
}

/// The service and the protocols that a listen address offers.
pub(crate) struct ListenEndpoint {
    pub(crate) service: Service,
    /// Whether plaintext connections are accepted.
    pub(crate) plain: bool,
    /// The acceptor, if TLS connections are accepted.
    pub(crate) tls: Option<TlsAcceptor>,
}

/// An accepted connection, to be passed to the thread that will serve it.
pub(crate) enum AcceptedStream {
    Tcp(std::net::TcpStream),
    Unix(std::os::unix::net::UnixStream),
}

/// Sockets that remain bound while a member restarts, so that new clients wait in the backlog instead of being refused.
/// The loaded certificates are retained too, because a failed renewal may have made the certificate files unusable.
#[derive(Default)]
pub(crate) struct Ports {
    sockets: Mutex<Vec<(Service, ListenAddress, ListenSocket)>>,
    tls: Mutex<Option<TlsSettings>>,
}

impl Ports {
    /// Returns the TLS settings, which are loaded once and reused across restarts.
    pub(crate) fn tls(&self, config: &Config) -> Result<TlsSettings, StartError> {
        let mut cached = self.tls.lock();
        let tls = cached.take().map_or_else(|| TlsSettings::new(config), Ok)?;
        Ok(cached.insert(tls).clone())
    }

    /// Returns the socket for an address, which is bound once and reused across restarts.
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
        let mut cached = self.sockets.lock();
        let existing = cached.iter().find(|(bound_service, bound_address, _)| {
            (*bound_service, bound_address) == (service, place)
        });
        if let Some((.., socket)) = existing {
            return socket.try_clone().map_err(failed);
        }
        let socket = bind::bind(place, reuse_port).map_err(failed)?;
        cached.push((service, place.clone(), socket.try_clone().map_err(failed)?));
        Ok(socket)
    }

    /// Listens on an ephemeral port and returns it, or `None` if binding fails.
    pub(crate) fn bind_ephemeral(
        &self,
        service: Service,
        host: &str,
        reuse_port: bool,
    ) -> Option<u16> {
        let ephemeral = ListenAddress::Tcp(format!("{host}:0"));
        let socket = bind::bind(&ephemeral, reuse_port).ok()?;
        let port = socket.port()?;
        self.sockets.lock().push((service, ListenAddress::Tcp(format!("{host}:{port}")), socket));
        Some(port)
    }

    /// Creates the ports for a test, and reserves a peer port. The peer port refuses connections until the member
    /// starts, so that members which start earlier do not wait for a response from this member.
    #[cfg(test)]
    pub(crate) fn for_peers() -> (Self, u16) {
        static RESERVED: Mutex<Vec<tokio::net::TcpSocket>> = Mutex::new(Vec::new());
        let (socket, port) = tcp::reserve_port("127.0.0.1").expect("a port is free");
        RESERVED.lock().push(socket);
        (Self::default(), port)
    }

    /// Closes the retained sockets. The addresses become free once the running member also stops listening. Unix socket
    /// files are removed, as in Go.
    pub(crate) fn release(&self) {
        for (_, place, _) in self.sockets.lock().drain(..) {
            if let ListenAddress::Unix(path) = place {
                // Errors are ignored: either the file is already gone, or the next start removes it.
                let _ = std::fs::remove_file(path);
            }
        }
    }
}

/// Binds every configured address. Must be called within a tokio runtime.
///
/// # Errors
/// [`StartError::Io`], which includes the address, [`StartError::Tls`] or [`StartError::NoCertificate`].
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
    // A specific address and the wildcard address can share a port, provided that the specific one is bound first.
    for (addresses, service) in groups {
        for address in addresses.iter().filter(|address| !bind::is_wildcard(&address.place)) {
            ports.listen(service, &address.place, config.reuse_port)?;
        }
    }
    let mut listeners = Vec::new();
    for (addresses, service) in groups {
        for (index, address) in addresses.iter().enumerate() {
            // An address may be listed with TLS and without.
            let same_address = |other: &&Listen| other.place == address.place;
            if addresses[..index].iter().find(same_address).is_some() {
                continue;
            }
            let tls = match addresses.iter().filter(same_address).any(|listen| listen.secure) {
                true => Some(port_tls.acceptor(service).ok_or_else(|| {
                    StartError::NoCertificate { address: address.place.to_string() }
                })?),
                false => None,
            };
            let plain = addresses.iter().filter(same_address).any(|listen| !listen.secure);
            let endpoint = Arc::new(ListenEndpoint { service, plain, tls });
            let socket = ports.listen(service, &address.place, config.reuse_port)?;
            if let (Service::Http(PortKind::Peer), ListenSocket::Tcp(socket)) = (service, &socket) {
                shorten_retransmission_timeouts(socket.as_fd());
            }
            listeners.push(Listener { endpoint, socket, permits: limits.for_service(service) });
        }
    }
    Ok(listeners)
}

/// Accepts connections until the server stops. `dispatch` passes each connection to a thread.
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
                    let slot = slots.acquire().await?;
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
                    let slot = slots.acquire().await?;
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

/// Accepts the next connection. Skips connections that the client closed while they waited in the backlog during
/// startup, because the stale write requests buffered in such a connection could overwrite newer writes.
async fn accept_tcp(
    listener: &tokio::net::TcpListener,
    has_backlog: &mut bool,
) -> io::Result<TcpStream> {
    while *has_backlog
        && let Poll::Ready(accepted) = poll_fn(|cx| Poll::Ready(listener.poll_accept(cx))).await
    {
        // tokio assumes that a newly accepted socket is ready. Registering the socket with tokio again reveals its
        // actual readiness without waiting.
        let stream = TcpStream::from_std(accepted?.0.into_std()?)?;
        if !stream.ready(Interest::READABLE | Interest::WRITABLE).await?.is_read_closed() {
            return Ok(stream);
        }
    }
    *has_backlog = false;
    Ok(listener.accept().await?.0)
}

/// Serves one connection on this thread, until it ends or the server stops.
pub(crate) async fn serve(
    frontend: Arc<Frontend>,
    endpoint: Arc<ListenEndpoint>,
    stream: AcceptedStream,
    stop: watch::Receiver<bool>,
) {
    let result = match stream {
        AcceptedStream::Tcp(stream) => match TcpStream::from_std(stream) {
            Ok(stream) => {
                // Without `TCP_NODELAY`, small responses wait for TCP acknowledgements. Errors are ignored, because the
                // socket also works without the option.
                let _ = stream.set_nodelay(true);
                let _ = set_keepalive(&stream);
                #[cfg(target_os = "linux")]
                if endpoint.service != Service::Http(PortKind::Peer) {
                    crate::memory_limit::limit_socket(&stream, frontend.budgets.limit);
                }
                let remote = stream.peer_addr().ok().map(tcp::canonical);
                // The local address is needed only for tracing spans.
                let local = frontend.config.tracing.as_ref().and_then(|_| stream.local_addr().ok());
                let local = local.map(tcp::canonical);
                let connection = Connection::new(&frontend, endpoint.service, local, remote, stop);
                serve_within_budget(frontend, endpoint, stream, connection).await
            }
            Err(error) => Err(error.into()),
        },
        AcceptedStream::Unix(stream) => match UnixStream::from_std(stream) {
            Ok(stream) => {
                let connection = Connection::new(&frontend, endpoint.service, None, None, stop);
                serve_within_budget(frontend, endpoint, stream, connection).await
            }
            Err(error) => Err(error.into()),
        },
    };
    if let Err(error) = result {
        tracing::debug!(error, "connection ended");
    }
}

/// Serves a connection until it ends, or the memory budget for connections closes it.
async fn serve_within_budget<S>(
    frontend: Arc<Frontend>,
    endpoint: Arc<ListenEndpoint>,
    stream: S,
    connection: Connection,
) -> Result<(), BoxError>
where
    S: AsyncRead + AsyncWrite + Unpin + Peek + AsFd + 'static,
{
    let account = connection.account().clone();
    tokio::select! {
        biased;
        result = accept_tls(frontend, endpoint, stream, connection) => result,
        // Polled last, so that a connection that has just exceeded the budget is dropped before another task runs.
        () = account.closed() => Ok(()),
    }
}

/// Performs the TLS handshake, if the connection uses TLS.
async fn accept_tls<S>(
    frontend: Arc<Frontend>,
    endpoint: Arc<ListenEndpoint>,
    stream: S,
    connection: Connection,
) -> Result<(), BoxError>
where
    S: AsyncRead + AsyncWrite + Unpin + Peek + AsFd + 'static,
{
    let Some(tls) = &endpoint.tls else {
        return serve_connection(frontend, connection, stream, S::as_fd).await;
    };
    // Boxed, so that plaintext connections do not reserve space for the handshake's future.
    let handshake = Box::pin(async {
        if endpoint.plain {
            match tls.starts_with_tls(&stream).await? {
                Some(true) => {}
                Some(false) => return Ok(Accepted::Plain(stream)),
                None => return Ok(Accepted::Refused),
            }
        }
        connection.account().add_fixed(TLS_BYTES);
        Ok::<_, io::Error>(match tls.accept(ReadAhead::new(stream), connection.remote()).await {
            Some(client) => Accepted::Secure(Box::new(client)),
            None => Accepted::Refused,
        })
    });
    let accepted = tokio::select! {
        accepted = handshake => accepted,
        () = connection.stopped() => return Ok(()),
    };
    match accepted? {
        Accepted::Plain(stream) => serve_connection(frontend, connection, stream, S::as_fd).await,
        Accepted::Secure(mut client) => {
            client.stream.get_mut().0.enable();
            let chain = client.stream.get_ref().1.peer_certificates().unwrap_or_default();
            if !connection.is_peer()
                && let Some(certificate) = tls.tls().keep_presented(chain)
            {
                connection.set_certificate(&frontend, certificate);
            }
            let connection = connection.with_tls(client.common_name);
            let serving = Box::pin(serve_connection(frontend, connection, client.stream, |tls| {
                tls.get_ref().0.get_ref().as_fd()
            }));
            tokio::select! {
                biased;
                () = client.revoked => Ok(()),
                result = serving => result,
            }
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
    frontend: Arc<Frontend>,
    connection: Connection,
    stream: S,
    socket_of: SocketFdFn<S>,
) -> Result<(), BoxError>
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
{
    if connection.is_peer() {
        let stream = IdleTimeout::for_writes(stream, frontend.config.raft_write_timeout);
        let serving = connection::serve(frontend, connection, stream, move |request, stream| {
            Transport::attach_socket(request, socket_of(stream.get_ref()));
        });
        return Box::pin(serving).await;
    }
    let limit = frontend.budgets.limit;
    let buffer = ReceiveBuffer::new();
    connection::serve(frontend, connection, stream, move |request, stream| {
        if let Some(limit) = limit
            && buffer.must_be_fixed(request, limit)
        {
            limit_receive_buffer(socket_of(stream), limit);
        }
    })
    .await
}

/// Returns the socket underlying a stream.
type SocketFdFn<S> = fn(&S) -> BorrowedFd<'_>;

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn connection_over_the_limit_waits_until_another_closes() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        listener.set_nonblocking(true).expect("the socket is usable");
        let address = listener.local_addr().expect("the listener is bound");
        let endpoint = Arc::new(ListenEndpoint { service: Service::Grpc, plain: true, tls: None });
        let slots = Arc::new(Semaphore::new(1));
        let permits = Permits { own: Arc::clone(&slots), clients: slots, clients_reserve: 0 };
        let bound = Listener { endpoint, socket: ListenSocket::Tcp(listener), permits };
        let (_stop, stopped) = watch::channel(false);
        let (sender, mut accepted) = mpsc::unbounded_channel();
        let dispatch =
            |_, stream, slot| sender.send((stream, slot)).expect("the receiver is alive");
        let clients = async {
            let _both = [TcpStream::connect(address), TcpStream::connect(address)];
            let first = accepted.recv().await;
            let second = tokio::time::timeout(Duration::from_millis(50), accepted.recv()).await;
            assert!(second.is_err(), "the limit allows only one connection");
            drop(first);
            assert!(accepted.recv().await.is_some());
        };
        tokio::select! {
            result = accept(bound, stopped, dispatch) => result.expect("the accept loop does not fail"),
            () = clients => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn peer_port_borrows_permits_but_leaves_a_quarter_to_clients() {
        let limits = ConnectionLimits::from_fd_limit(4096);
        let clients = limits.clients.available_permits();
        let peers = limits.for_service(Service::Http(PortKind::Peer));
        let mut held = Vec::new();
        while let Ok(permit) = tokio::time::timeout(Duration::from_secs(1), peers.acquire()).await {
            held.push(permit);
        }
        assert!(held.len() > 2000);
        assert_eq!(limits.clients.available_permits(), clients.div_ceil(4));
        let release_borrowed = async {
            tokio::task::yield_now().await;
            held.pop();
        };
        let (permit, ()) = tokio::join!(
            tokio::time::timeout(Duration::from_secs(1), peers.acquire()),
            release_borrowed
        );
        held.push(permit.expect("a waiting port borrows again"));
        drop(held);
        assert_eq!(limits.clients.available_permits(), clients);
    }

    #[test]
    fn connection_limits_reserve_file_descriptors() {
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

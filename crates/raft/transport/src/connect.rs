//! HTTP/1.1 connections to peers, over TCP or a Unix socket, with optional TLS.
//!
//! Each stream and each snapshot uses a dedicated connection, like etcd's streams. Idempotent requests, such as lease
//! renewals, reuse connections. Raft messages sent by POST also reuse connections, because raft tolerates message loss.

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::net::UnixStream;
use tokio::time::Instant;

use crate::client_tls::ClientTls;
use crate::idle::IdleTimeout;
use crate::request_body::RequestBody;
use crate::resolver::Resolver;
use crate::routes::Routes;
use crate::tcp::SocketOptions;
use crate::url::{Address, PeerUrl};
use crate::{Error, IO_TIMEOUT, tcp};

/// Maximum number of idle connections kept per URL.
const IDLE_CONNECTIONS_MAX: usize = 16;
/// Size of the socket read buffer underneath TLS. rustls itself reads only 4 KiB at a time.
const TLS_READ_BYTES: usize = 64 << 10;

/// A byte stream over TCP or a Unix socket, with or without TLS.
pub(crate) trait AsyncStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> AsyncStream for S {}

type BoxedStream = Box<dyn AsyncStream>;
pub(crate) type Connection = http1::Connection<TokioIo<IdleTimeout<BoxedStream>>, RequestBody>;

/// Opens connections to peers.
#[derive(Clone)]
pub struct Dialer {
    /// Timeout for connecting, including the TLS handshake. etcd uses the election timeout plus one second.
    pub(crate) timeout: Duration,
    /// TLS settings for peers with https URLs. If this is None, such peers are unreachable.
    pub(crate) tls: Option<ClientTls>,
    /// The source address of TCP connections. If this is None, the system chooses one.
    pub(crate) local: Option<IpAddr>,
    /// Shared by all clones of the dialer.
    pub(crate) resolver: Arc<Resolver>,
    pub(crate) pool: Arc<IdleConnections>,
    pub(crate) routes: Arc<Routes>,
}

/// The pool of idle connections, keyed by URL or by member. Each connection is driven by a task that closes the
/// connection after an idle timeout.
#[derive(Default)]
pub(crate) struct IdleConnections(Mutex<HashMap<String, Vec<IdleConnection>>>);

/// A pooled connection, and the time at which it became idle.
type IdleConnection = (SendRequest<RequestBody>, Instant);

impl IdleConnections {
    /// Takes the most recently used connection that is still open and has been idle for less than `idle_max`.
    pub(crate) fn take(&self, url: &str, idle_max: Duration) -> Option<SendRequest<RequestBody>> {
        let mut pools = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let idle = pools.get_mut(url)?;
        idle.retain(|(sender, since)| since.elapsed() < idle_max && !sender.is_closed());
        idle.pop().map(|(sender, _)| sender)
    }

    pub(crate) fn close(&self, url: &str) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(url);
    }

    pub(crate) fn put(&self, url: &str, sender: SendRequest<RequestBody>) {
        let mut pools = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        pools.retain(|_, idle| {
            idle.retain(|(sender, _)| !sender.is_closed());
            !idle.is_empty()
        });
        let idle = pools.entry(url.to_owned()).or_default();
        if idle.len() < IDLE_CONNECTIONS_MAX {
            idle.push((sender, Instant::now()));
        }
    }
}

impl Dialer {
    /// Creates a dialer with an empty DNS cache.
    pub fn new(timeout: Duration, tls: Option<ClientTls>) -> Self {
        Self {
            timeout,
            tls,
            local: None,
            resolver: Arc::default(),
            pool: Arc::default(),
            routes: Arc::default(),
        }
    }

    /// Sets the source address of TCP connections.
    #[must_use]
    pub fn with_local_address(self, local: Option<IpAddr>) -> Self {
        Self { local, ..self }
    }

    /// Connects to a member. The connection fails after `idle` without traffic.
    pub(crate) async fn dial(
        &self,
        url: &PeerUrl,
        idle: Duration,
    ) -> Result<(SendRequest<RequestBody>, Connection), Error> {
        let (sender, connection, _) = self.dial_at(url, None, idle).await?;
        Ok((sender, connection))
    }

    /// Like [`Self::dial`], but `address`, if given, overrides the URL's host. Also returns the address that accepted
    /// the connection.
    pub(crate) async fn dial_at(
        &self,
        url: &PeerUrl,
        address: Option<SocketAddr>,
        idle: Duration,
    ) -> Result<(SendRequest<RequestBody>, Connection, Option<SocketAddr>), Error> {
        let socket = tokio::time::timeout(self.timeout, self.socket(url, address)).await;
        let (socket, address) = socket.map_err(|_| Error::Timeout("dial"))??;
        let (sender, connection) =
            http1::handshake(TokioIo::new(IdleTimeout::new(socket, idle))).await?;
        Ok((sender, connection, address))
    }

    /// Connects to the client port at `url`. With TLS, the connection negotiates HTTP/2, which gRPC requires.
    ///
    /// # Errors
    /// The URL is invalid, or the connection fails.
    pub async fn connect_for_grpc(
        &self,
        url: &str,
    ) -> Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<>, Error> {
        let dialer = Self { tls: self.tls.as_ref().map(ClientTls::for_http2), ..self.clone() };
        let (socket, _) = dialer.socket(&PeerUrl::parse(url)?, None).await?;
        Ok(IdleTimeout::new(socket, IO_TIMEOUT))
    }

    async fn socket(
        &self,
        url: &PeerUrl,
        address: Option<SocketAddr>,
    ) -> io::Result<(BoxedStream, Option<SocketAddr>)> {
        match &url.address {
            Address::Tcp { host, port } => {
                let addresses = match address {
                    Some(address) => vec![address],
                    None => self.resolver.resolve(host, *port).await?,
                };
                let options = SocketOptions { local: self.local, is_peer: true };
                let stream = tcp::connect(options, addresses, self.timeout).await?;
                stream.set_nodelay(true)?;
                let address = stream.peer_addr()?;
                Ok((self.wrap_tls(url, stream).await?, Some(address)))
            }
            Address::Unix(path) => {
                Ok((self.wrap_tls(url, UnixStream::connect(path).await?).await?, None))
            }
            Address::Invalid => Err(io::Error::other("the member has no valid peer URL")),
        }
    }

    async fn wrap_tls(
        &self,
        url: &PeerUrl,
        stream: impl AsyncStream + 'static,
    ) -> io::Result<BoxedStream> {
        if !url.secure {
            return Ok(Box::new(stream));
        }
        let missing_tls =
            || io::Error::other("there are no certificates for peers with https URLs");
        let tls = self.tls.as_ref().ok_or_else(missing_tls)?;
        let stream = BufReader::with_capacity(TLS_READ_BYTES, stream);
        Ok(Box::new(tls.connect(url.host(), stream).await?))
    }
}

/// Sends a request and waits for the response headers.
pub(crate) async fn send(
    sender: &mut SendRequest<RequestBody>,
    request: Request<RequestBody>,
) -> Result<Response<Incoming>, Error> {
    sender.ready().await?;
    Ok(sender.send_request(request).await?)
}

impl std::fmt::Debug for Dialer {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "dialer {}", if self.tls.is_some() { "with TLS" } else { "without TLS" })
    }
}

/// Drives `connection` until `work` completes, then closes it. Dropping the future cancels both.
pub(crate) async fn drive<T>(connection: Connection, work: impl Future<Output = T>) -> T {
    let mut connection = pin!(connection);
    let mut work = pin!(work);
    tokio::select! {
        biased;
        done = work.as_mut() => return done,
        // The result can be ignored, because `work` sees the connection's error too.
        _ = connection.as_mut() => {}
    }
    work.await
}

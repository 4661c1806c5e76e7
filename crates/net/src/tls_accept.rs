//! Accepts TLS connections: limits concurrent handshakes, and extracts the client's name from its certificate.
//!
//! ```text
//! socket ──(peek, if TLS and plaintext share the address)──> ClientHello ──permit──> handshake ──> name checks
//! ```
//! A handshake costs more than most requests, and the client is not yet authenticated. Handshakes are therefore limited
//! by [`HANDSHAKE_TIMEOUT`], [`PENDING_MAX`], [`CLIENT_HELLO_BYTES_MAX`] and [`HANDSHAKES_MAX`]. A client acquires a
//! handshake permit only when its whole ClientHello has arrived, so clients that connect and send nothing do not block
//! other clients.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use etched_tls::{Hello, Identity, PlaintextProtocol};
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, Interest, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{Semaphore, oneshot};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};

use crate::reverse_dns::{AddressVerifier, Confirmation};

/// The timeout of a handshake, as in etcd. It includes the wait for a permit. On an address that also accepts
/// connections without TLS, the same timeout applies to the client's first byte.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent handshakes, counted separately for clients and peers. Further connections wait for a
/// permit. They hold only a socket and a ClientHello, and are dropped at the timeout.
const HANDSHAKES_MAX: usize = 1024;
/// Maximum number of connections waiting for their ClientHello or a permit, counted separately for clients and peers.
/// Beyond this, the oldest is dropped. A real client sends its ClientHello immediately.
const PENDING_MAX: usize = 8192;
/// Maximum size of a ClientHello. A client that sends more is disconnected. The largest ClientHellos in practice, which
/// contain post-quantum keys, are about two thousand bytes.
const CLIENT_HELLO_BYTES_MAX: usize = 16 << 10;
/// The response to an HTTP/1 request without TLS. It is Go's response, so that curl and browsers show the cause.
const PLAIN_HTTP_RESPONSE: &[u8] =
    b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";
/// The first byte of a TLS connection: a handshake record. HTTP never begins with it.
pub const HANDSHAKE_RECORD: u8 = 0x16;

/// Accepts TLS connections from clients or peers, using the configured certificates and verification rules.
#[derive(Clone)]
pub struct TlsAcceptor {
    state: Arc<AcceptorState>,
    /// Whether the names in a client's certificate are compared with its address, as etcd does for members and on
    /// metrics addresses.
    compare_names: bool,
}

struct AcceptorState {
    tls: etched_tls::Server,
    pending_connections: PendingConnections,
    permits: Semaphore,
    addresses: AddressVerifier,
    /// The name of the endpoint in log messages.
    endpoint: &'static str,
}

/// An accepted client. Keep this value for as long as the stream is in use, so that the client's host names are not
/// looked up again.
pub struct TlsClient<S> {
    /// The decrypted stream.
    pub stream: TlsStream<S>,
    /// The common name of the client's certificate, if `client_cert_auth` is set. If only a CA file is configured, the
    /// server still asks for a certificate, but ignores its common name, as in etcd.
    pub common_name: Option<String>,
    _confirmation: Option<Confirmation>,
    _presence: Option<etched_tls::Presence>,
}

impl TlsAcceptor {
    /// Creates an acceptor. `endpoint` names it in log messages, for example `client`.
    pub fn new(tls: etched_tls::Server, endpoint: &'static str) -> Self {
        let pending_connections = PendingConnections::default();
        let permits = Semaphore::new(HANDSHAKES_MAX);
        let state = AcceptorState {
            tls,
            pending_connections,
            permits,
            addresses: AddressVerifier::default(),
            endpoint,
        };
        Self { state: Arc::new(state), compare_names: false }
    }

    /// Returns an acceptor that shares the limits of `self`, and also checks the names in a client's certificate
    /// against the client's address. The check stays off if `skip_client_san_verification` is set.
    #[must_use]
    pub fn comparing_names(&self) -> Self {
        Self { compare_names: !self.tls().info().skip_client_san_verification, ..self.clone() }
    }

    /// The certificates and rules.
    pub fn tls(&self) -> &etched_tls::Server {
        &self.state.tls
    }

    /// Returns whether the client starts with a TLS handshake, for listeners that accept both TLS and plaintext.
    /// Returns None if the client sends nothing in time, or if too many connections are pending.
    pub async fn begins_secure(&self, stream: &impl Peek) -> io::Result<Option<bool>> {
        let first = self.state.pending_connections.wait_for(stream.begins_secure());
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, first).await {
            Ok(Ok(begins)) => begins.map(Some),
            Ok(Err(_)) | Err(_) => Ok(None),
        }
    }

    /// Performs the handshake with a client, and logs the reason if it fails.
    pub async fn accept<S>(&self, stream: S, remote: Option<SocketAddr>) -> Option<TlsClient<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let mut first = Vec::new();
        let handshaking = self.handshake(stream, remote, &mut first);
        let error = match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshaking).await {
            Ok(Ok(known)) => return Some(known),
            Ok(Err(error)) => error,
            Err(_) => HandshakeError::Other("the handshake took too long".to_owned()),
        };
        self.report(&error, remote, &first);
        None
    }

    async fn handshake<S>(
        &self,
        stream: S,
        remote: Option<SocketAddr>,
        first: &mut Vec<u8>,
    ) -> Result<TlsClient<S>, HandshakeError>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let beginning = async {
            let started = read_client_hello(stream, first).await?;
            // The semaphore is never closed, so there is no error.
            Ok::<_, HandshakeError>((started, self.state.permits.acquire().await))
        };
        let ((started, hello), permit) =
            self.state.pending_connections.wait_for(beginning).await??;
        let stream = match hello {
            None => started.into_stream(self.state.tls.config()).await?,
            Some(hello) => {
                let config = self.state.tls.config_for(&hello).map_err(io::Error::other)?;
                hello.while_hashed(|| started.into_stream(config)).await?
            }
        };
        // The remaining steps need little CPU, but name servers may be slow.
        drop(permit);
        let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let identified = match leaf {
            None => None,
            Some(leaf) => Some(self.identify(leaf, remote).await?),
        };
        let (common_name, confirmation) = identified.unzip();
        let presence =
            leaf.map(|leaf| self.state.tls.note_caller(leaf, remote.map(|from| from.ip())));
        let names_users = self.state.tls.info().client_cert_auth;
        Ok(TlsClient {
            stream,
            common_name: common_name.filter(|_| names_users),
            _confirmation: confirmation.flatten(),
            _presence: presence,
        })
    }

    /// Returns the common name of a client with a valid certificate.
    async fn identify(
        &self,
        leaf: &CertificateDer<'_>,
        remote: Option<SocketAddr>,
    ) -> Result<(String, Option<Confirmation>), HandshakeError> {
        let identity =
            Identity::from_der(leaf).map_err(|error| HandshakeError::Other(error.to_string()))?;
        let confirmation = match remote.filter(|_| self.compare_names) {
            Some(remote) => self.state.addresses.check(&identity, remote.ip()).await,
            None => Ok(None),
        };
        let confirmation = confirmation.map_err(HandshakeError::Other)?;
        Ok((identity.common_name, confirmation))
    }

    /// Logs a rejected connection. `first` contains the client's first bytes, if its ClientHello was read completely.
    fn report(&self, refusal: &HandshakeError, remote: Option<SocketAddr>, first: &[u8]) {
        let remote = remote.map(|remote| remote.to_string()).unwrap_or_default();
        let message = format!("rejected connection on {} endpoint", self.state.endpoint);
        let error = match refusal {
            // Log at debug level, as etcd does, so that probes that only check whether the port is open do not fill the
            // log.
            HandshakeError::Disconnected => {
                tracing::debug!("remote-addr" = remote, error = "EOF", "{message}");
                return;
            }
            HandshakeError::Tls(error) => &etched_tls::describe_rejection(error, first),
            HandshakeError::Other(error) => error,
        };
        let hello = Hello::read(first);
        let server_name = truncate_for_log(hello.as_ref().map_or("", |hello| hello.server_name()));
        let error = truncate_for_log(error);
        tracing::warn!("remote-addr" = remote, "server-name" = server_name, error, "{message}");
    }
}

/// Logs each of these cipher suites that etched does not support, once.
pub fn warn_unsupported_suites(names: &[String]) {
    for name in etched_tls::unsupported_cipher_suites(names).collect::<BTreeSet<_>>() {
        tracing::warn!(
            "cipher-suite" = name,
            "ignoring a TLS cipher suite that etched does not support"
        );
    }
}

/// Truncates client-supplied text for logging.
fn truncate_for_log(text: &str) -> &str {
    const BYTES_MAX: usize = 512;
    &text[..text.floor_char_boundary(BYTES_MAX)]
}

/// Reads the ClientHello into `first`. Also returns the parsed message if part of it must be hidden from rustls.
async fn read_client_hello<S>(
    stream: S,
    first: &mut Vec<u8>,
) -> Result<(StartHandshake<S>, Option<Arc<Hello>>), HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let reader =
        HelloReader { stream, left: CLIENT_HELLO_BYTES_MAX, read: Vec::new(), alert: Vec::new() };
    let mut acceptor = LazyConfigAcceptor::new(Acceptor::default(), reader);
    let error = match (&mut acceptor).await {
        Ok(started) => {
            *first = started.io.read;
            return Ok((StartHandshake::from_parts(started.accepted, started.io.stream), None));
        }
        Err(error) => error,
    };
    let Some(mut reader) = acceptor.take_io() else { return Err(error.into()) };
    *first = std::mem::take(&mut reader.read);
    if let Some(hello) = Hello::read(first) {
        let mut acceptor = Acceptor::default();
        let records = hello.records();
        let mut unread = &records[..];
        while !unread.is_empty() {
            acceptor.read_tls(&mut unread)?;
        }
        if let Ok(Some(accepted)) = acceptor.accept() {
            return Ok((StartHandshake::from_parts(accepted, reader.stream), Some(hello)));
        }
    }
    reader.refuse(first).await;
    match error.kind() {
        io::ErrorKind::UnexpectedEof if !first.is_empty() => {
            Err(HandshakeError::Other("unexpected EOF".to_owned()))
        }
        _ => Err(error.into()),
    }
}

/// Wraps a connection before its handshake, and limits how many bytes are read for the ClientHello.
struct HelloReader<S> {
    stream: S,
    left: usize,
    /// The received bytes, for the error message if rustls refuses them.
    read: Vec<u8>,
    /// The alert that rustls wrote, if any. rustls writes nothing else before the handshake.
    alert: Vec<u8>,
}

impl<S: AsyncWrite + Unpin> HelloReader<S> {
    /// Sends an error response in the client's protocol, which is detected from its `first` bytes.
    async fn refuse(&mut self, first: &[u8]) {
        let response = match PlaintextProtocol::detect(first) {
            None => &self.alert[..],
            Some(PlaintextProtocol::Http1) => PLAIN_HTTP_RESPONSE,
            // As in etcd, there is no response, because such a client would not understand an alert.
            Some(PlaintextProtocol::Http2 | PlaintextProtocol::Unknown) => return,
        };
        // Ignore write errors: the client may have disconnected, and the handshake error is reported either way.
        let _ = self.stream.write_all(response).await;
        let _ = self.stream.shutdown().await;
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for HelloReader<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.left == 0 {
            return Poll::Ready(Err(io::Error::other("the first message is too long")));
        }
        let mut part = vec![0; into.remaining().min(self.left)];
        let mut read = ReadBuf::new(&mut part);
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut read))?;
        self.left -= read.filled().len();
        self.read.extend_from_slice(read.filled());
        into.put_slice(read.filled());
        Poll::Ready(Ok(()))
    }
}

impl<S: Unpin> AsyncWrite for HelloReader<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        from: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.alert.extend_from_slice(from);
        Poll::Ready(Ok(from.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Connections that wait for their ClientHello or for a permit, oldest first.
#[derive(Default)]
struct PendingConnections(Mutex<WaitQueue>);

#[derive(Default)]
struct WaitQueue {
    /// Dropping a sender cancels that connection's wait.
    waiters: BTreeMap<u64, oneshot::Sender<()>>,
    next: u64,
}

impl PendingConnections {
    /// Waits for a connection's ClientHello and handshake permit. Fails if too many connections are waiting and this
    /// connection is the oldest.
    async fn wait_for<T>(&self, first: impl Future<Output = T>) -> Result<T, HandshakeError> {
        let (guard, dropped) = self.enter();
        let waited = tokio::select! {
            biased;
            first = first => Ok(first),
            _ = dropped => {
                let reason = "too many connections wait for their handshake";
                Err(HandshakeError::Other(reason.to_owned()))
            }
        };
        drop(guard);
        waited
    }

    fn enter(&self) -> (PendingGuard<'_>, oneshot::Receiver<()>) {
        let (sender, dropped) = oneshot::channel();
        let mut waiting = self.0.lock();
        if waiting.waiters.len() >= PENDING_MAX {
            waiting.waiters.pop_first();
        }
        let number = waiting.next;
        waiting.next += 1;
        waiting.waiters.insert(number, sender);
        (PendingGuard { pending_connections: self, number }, dropped)
    }
}

/// An entry among the waiting connections. Dropping it removes the entry.
struct PendingGuard<'a> {
    pending_connections: &'a PendingConnections,
    number: u64,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.pending_connections.0.lock().waiters.remove(&self.number);
    }
}

/// Why a client was rejected.
#[derive(Debug)]
enum HandshakeError {
    /// The client closed or reset the connection.
    Disconnected,
    /// The TLS handshake failed.
    Tls(rustls::Error),
    Other(String),
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
        if matches!(error.kind(), UnexpectedEof | ConnectionReset | ConnectionAborted | BrokenPipe)
        {
            return Self::Disconnected;
        }
        let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
        match tls {
            Some(tls) => Self::Tls(tls.clone()),
            None => Self::Other(error.to_string()),
        }
    }
}

/// A socket whose first byte can be read without removing it.
#[allow(async_fn_in_trait, reason = "a connection stays on its thread")]
pub trait Peek {
    /// Waits for the first byte. Returns whether the client begins with a TLS handshake.
    async fn begins_secure(&self) -> io::Result<bool>;
}

impl Peek for TcpStream {
    async fn begins_secure(&self) -> io::Result<bool> {
        self.async_io(Interest::READABLE, || first_byte_is_handshake(self)).await
    }
}

impl Peek for UnixStream {
    async fn begins_secure(&self) -> io::Result<bool> {
        self.async_io(Interest::READABLE, || first_byte_is_handshake(self)).await
    }
}

fn first_byte_is_handshake(socket: impl std::os::fd::AsFd) -> io::Result<bool> {
    let mut first = [0; 1];
    let (count, _) = rustix::net::recv(socket, &mut first, rustix::net::RecvFlags::PEEK)?;
    Ok(count == 1 && first[0] == HANDSHAKE_RECORD)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acceptor() -> (tempfile::TempDir, TlsAcceptor) {
        let directory = tempfile::tempdir().expect("a folder");
        let info = etched_tls::self_signed(directory.path(), &["localhost".to_owned()], 1);
        let tls = etched_tls::Server::new(info.expect("a certificate")).expect("its files");
        (directory, TlsAcceptor::new(tls, "client"))
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn a_client_that_says_nothing_is_dropped_at_the_deadline() {
        let (_directory, secured) = acceptor();
        let (_client, stream) = tokio::io::duplex(1 << 10);
        let began = tokio::time::Instant::now();
        assert!(secured.accept(stream, None).await.is_none());
        assert_eq!(began.elapsed().as_secs(), HANDSHAKE_TIMEOUT.as_secs());
    }

    /// Returns a ClientHello.
    fn first_message() -> Vec<u8> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
        let name = "localhost".try_into().expect("a name");
        let mut client = rustls::ClientConnection::new(Arc::new(config), name).expect("a client");
        let mut bytes = Vec::new();
        client.write_tls(&mut bytes).expect("written");
        bytes
    }

    /// Lets other tasks run.
    async fn rest() {
        for _ in 0..4 {
            tokio::task::yield_now().await;
        }
    }

    /// A socket that never receives data.
    struct Mute;

    impl Peek for Mute {
        async fn begins_secure(&self) -> io::Result<bool> {
            std::future::pending().await
        }
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn where_plain_and_secure_share_an_address_the_first_byte_has_that_time_too() {
        let (_directory, secured) = acceptor();
        let began = tokio::time::Instant::now();
        assert_eq!(secured.begins_secure(&Mute).await.ok(), Some(None));
        assert_eq!(began.elapsed().as_secs(), HANDSHAKE_TIMEOUT.as_secs());
        let mut waiting = Box::pin(secured.begins_secure(&Mute));
        tokio::select! {
            biased;
            _ = waiting.as_mut() => unreachable!("nothing comes"),
            () = rest() => {}
        }
        let others: Vec<_> =
            (0..PENDING_MAX).map(|_| secured.state.pending_connections.enter()).collect();
        let began = tokio::time::Instant::now();
        assert_eq!(waiting.await.ok(), Some(None), "the oldest of too many");
        assert_eq!(began.elapsed(), Duration::ZERO);
        drop(others);
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn who_waits_for_a_turn_is_dropped_at_the_deadline_too() {
        let (_directory, secured) = acceptor();
        let permits = u32::try_from(HANDSHAKES_MAX).expect("few");
        let _all = secured.state.permits.acquire_many(permits).await.expect("never closed");
        let (mut client, stream) = tokio::io::duplex(1 << 12);
        client.write_all(&first_message()).await.expect("sent");
        let began = tokio::time::Instant::now();
        assert!(secured.accept(stream, None).await.is_none());
        assert_eq!(began.elapsed().as_secs(), HANDSHAKE_TIMEOUT.as_secs());
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn only_a_whole_first_message_takes_a_turn() {
        let (_directory, secured) = acceptor();
        let (mut client, stream) = tokio::io::duplex(1 << 12);
        let accepting = secured.accept(stream, None);
        let message = first_message();
        let client = async {
            rest().await;
            assert_eq!(secured.state.permits.available_permits(), HANDSHAKES_MAX, "silent");
            client.write_all(&message[..message.len() - 1]).await.expect("sent");
            rest().await;
            assert_eq!(secured.state.permits.available_permits(), HANDSHAKES_MAX, "half of it");
            client.write_all(&message[message.len() - 1..]).await.expect("sent");
            rest().await;
            assert_eq!(secured.state.permits.available_permits(), HANDSHAKES_MAX - 1);
            drop(client);
        };
        let (accepted, ()) = tokio::join!(accepting, client);
        assert!(accepted.is_none());
        assert_eq!(secured.state.permits.available_permits(), HANDSHAKES_MAX);
        assert_eq!(secured.state.pending_connections.0.lock().waiters.len(), 0);
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn of_too_many_silent_connections_the_oldest_is_dropped() {
        let pending_connections = PendingConnections::default();
        let mut oldest = std::pin::pin!(pending_connections.wait_for(std::future::pending::<()>()));
        tokio::select! {
            biased;
            _ = oldest.as_mut() => unreachable!("there is room"),
            () = rest() => {}
        }
        let mut others: Vec<_> = (1..PENDING_MAX).map(|_| pending_connections.enter()).collect();
        tokio::select! {
            biased;
            _ = oldest.as_mut() => unreachable!("there is room"),
            () = rest() => {}
        }
        others.push(pending_connections.enter());
        assert!(oldest.await.is_err());
        assert!(others.iter_mut().all(|(_, dropped)| {
            dropped.try_recv().is_err_and(|error| error == oneshot::error::TryRecvError::Empty)
        }));
        drop(others);
        assert_eq!(pending_connections.0.lock().waiters.len(), 0);
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn who_waits_for_a_turn_counts_among_those_that_are_bounded() {
        let (_directory, secured) = acceptor();
        let permits = u32::try_from(HANDSHAKES_MAX).expect("few");
        let _all = secured.state.permits.acquire_many(permits).await.expect("never closed");
        let (mut client, stream) = tokio::io::duplex(1 << 12);
        client.write_all(&first_message()).await.expect("sent");
        let mut accepting = std::pin::pin!(secured.accept(stream, None));
        tokio::select! {
            biased;
            _ = accepting.as_mut() => unreachable!("there is no turn"),
            () = rest() => {}
        }
        assert_eq!(secured.state.pending_connections.0.lock().waiters.len(), 1);
        let others: Vec<_> =
            (0..PENDING_MAX).map(|_| secured.state.pending_connections.enter()).collect();
        let began = tokio::time::Instant::now();
        assert!(accepting.await.is_none());
        assert_eq!(began.elapsed(), Duration::ZERO);
        drop(others);
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn a_first_message_without_end_is_not_read_for_ever() {
        let (_directory, secured) = acceptor();
        let (mut client, stream) = tokio::io::duplex(1 << 16);
        // Handshake records whose message declares a greater length than the records contain.
        let mut record = vec![HANDSHAKE_RECORD, 3, 1, 0x10, 0];
        record.resize(5 + 0x1000, 0);
        let mut first = record.clone();
        first[5..9].copy_from_slice(&[1, 0, 0xff, 0xff]);
        client.write_all(&first).await.expect("sent");
        for _ in 0..4 {
            client.write_all(&record).await.expect("sent");
        }
        let began = tokio::time::Instant::now();
        assert!(secured.accept(stream, None).await.is_none());
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn what_is_no_handshake_is_dropped_at_once() {
        let (_directory, secured) = acceptor();
        let (mut client, stream) = tokio::io::duplex(1 << 10);
        client.write_all(b"GET / HTTP/1.1\r\n\r\n").await.expect("sent");
        let began = tokio::time::Instant::now();
        assert!(secured.accept(stream, None).await.is_none());
        assert_eq!(began.elapsed(), Duration::ZERO);
        assert_eq!(secured.state.permits.available_permits(), HANDSHAKES_MAX);
    }
}

//! Accepts TLS connections: limits concurrent handshakes, and extracts the client's name from its certificate.
//!
//! ```text
//! the connection's thread:  read ClientHello ─┐     ┌─> write, read ─┐       ┌─> write ──> name checks
//! workers:                                    └ sign┘                └ verify┘
//! ```
//! A handshake costs more than most requests, and the client is not yet authenticated. The connection's thread may run
//! raft or serve other clients, so all cryptography runs on [`workers`]. They never wait for a socket. Clients and peers
//! have separate acceptors, and therefore separate workers and limits.

mod client_hello;
mod error;
mod handshake;
mod pending;
#[cfg(test)]
mod tests;
mod workers;

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use etched_tls::{Hello, Identity, Revoked};
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, Interest};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::server::TlsStream;

use crate::reverse_dns::{AddressVerifier, Confirmation};
use client_hello::read_client_hello;
use error::HandshakeError;
use handshake::Handshake;
use pending::PendingConnections;
use workers::{Stage, Workers};

/// The timeout of a handshake, as in etcd. It includes the wait for a worker. On an address that also accepts
/// connections without TLS, the same timeout applies to the client's first byte.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of connections in [`Stage::Hello`], and also in [`Stage::Reply`]. Beyond this, the oldest is dropped.
/// The stages count separately, so that a burst of new connections does not drop nearly finished handshakes.
const PENDING_MAX: usize = 8192;
/// Maximum number of connections in [`Stage::LongReply`], which may buffer 64 KiB each. Beyond this, the oldest is
/// dropped.
const LONG_REPLIES_MAX: usize = 1024;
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
    tls: Arc<etched_tls::Server>,
    hellos: PendingConnections<PENDING_MAX>,
    replies: PendingConnections<PENDING_MAX>,
    long_replies: PendingConnections<LONG_REPLIES_MAX>,
    workers: Workers,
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
    /// Completes when the CRL revokes the client's certificate. The caller must then drop the stream.
    pub revoked: Revoked,
    _confirmation: Option<Confirmation>,
    _presence: Option<etched_tls::Presence>,
}

impl TlsAcceptor {
    /// Creates an acceptor. `endpoint` names it in log messages, for example `client`.
    pub fn new(tls: etched_tls::Server, endpoint: &'static str) -> Self {
        let state = AcceptorState {
            tls: Arc::new(tls),
            hellos: PendingConnections::default(),
            replies: PendingConnections::default(),
            long_replies: PendingConnections::default(),
            workers: Workers::new(),
            addresses: AddressVerifier::default(),
            endpoint,
        };
        Self { state: Arc::new(state), compare_names: false }
    }

    /// Returns an acceptor that shares the limits of `self`, and also checks the names in a client's certificate
    /// against the client's address. The check stays off if `skip_client_san_verification` is set.
    #[must_use]
    pub fn with_name_check(&self) -> Self {
        Self { compare_names: !self.tls().info().skip_client_san_verification, ..self.clone() }
    }

    /// The certificates and rules.
    pub fn tls(&self) -> &etched_tls::Server {
        &self.state.tls
    }

    /// Returns whether the client starts with a TLS handshake, for listeners that accept both TLS and plaintext.
    /// Returns None if the client sends nothing in time, or if too many connections are pending.
    pub async fn starts_with_tls(&self, stream: &impl Peek) -> io::Result<Option<bool>> {
        let first = self.state.hellos.wait_for(stream.starts_with_tls());
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, first).await {
            Ok(Ok(is_tls)) => is_tls.map(Some),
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
            Ok(Ok(client)) => return Some(client),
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
        let AcceptorState { tls, hellos, replies, long_replies, workers, .. } = &*self.state;
        let first_step = async {
            let (started, hello) = read_client_hello(stream, first).await?;
            Handshake::begin(tls, workers, remote, started, hello).await
        };
        // The stages are boxed, so that a waiting connection reserves memory only for its current stage.
        let mut handshake = hellos.wait_for(Box::pin(first_step)).await??;
        handshake = replies.wait_for(Box::pin(handshake.run(Stage::Reply))).await??;
        if handshake.stage().is_some() {
            handshake = long_replies.wait_for(Box::pin(handshake.run(Stage::LongReply))).await??;
        }
        let stream = Box::pin(handshake.into_stream()).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let revoked = tls.until_revoked(chain);
        let leaf = chain.first();
        let identified = match leaf {
            None => None,
            Some(leaf) => Some(self.identify(leaf, remote).await?),
        };
        let (common_name, confirmation) = identified.unzip();
        let presence =
            leaf.map(|leaf| self.state.tls.note_caller(leaf, remote.map(|from| from.ip())));
        let uses_cert_auth = self.state.tls.info().client_cert_auth;
        Ok(TlsClient {
            stream,
            common_name: common_name.filter(|_| uses_cert_auth),
            revoked,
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

/// A socket whose first byte can be read without removing it.
#[allow(async_fn_in_trait, reason = "a connection stays on its thread")]
pub trait Peek {
    /// Waits for the first byte. Returns whether the client begins with a TLS handshake.
    async fn starts_with_tls(&self) -> io::Result<bool>;
}

impl Peek for TcpStream {
    async fn starts_with_tls(&self) -> io::Result<bool> {
        self.async_io(Interest::READABLE, || first_byte_is_handshake(self)).await
    }
}

impl Peek for UnixStream {
    async fn starts_with_tls(&self) -> io::Result<bool> {
        self.async_io(Interest::READABLE, || first_byte_is_handshake(self)).await
    }
}

fn first_byte_is_handshake(socket: impl std::os::fd::AsFd) -> io::Result<bool> {
    let mut first = [0; 1];
    let (count, _) = rustix::net::recv(socket, &mut first, rustix::net::RecvFlags::PEEK)?;
    Ok(count == 1 && first[0] == HANDSHAKE_RECORD)
}

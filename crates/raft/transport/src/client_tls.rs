//! The client side of peer TLS, with errors worded as in etcd's log.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// Completes when the certificate of a peer is revoked. It must stay complete, because it is polled again.
type Revoked = Pin<Box<dyn Future<Output = ()> + Send>>;
type WatchChain = dyn Fn(&[CertificateDer<'_>]) -> Revoked + Send + Sync;

/// TLS settings for outgoing connections to peers.
#[derive(Clone)]
pub struct ClientTls {
    /// Returns the TLS configuration. It is called for every new connection, because certificate files may change.
    pub config: Arc<dyn Fn() -> io::Result<Arc<rustls::ClientConfig>> + Send + Sync>,
    /// Watches the certificate chain of an established connection.
    pub until_revoked: Arc<WatchChain>,
    /// Describes why a handshake failed.
    pub reason: fn(&rustls::Error) -> String,
}

impl ClientTls {
    /// The same settings, but with HTTP/2 as the only protocol.
    pub(crate) fn for_http2(&self) -> Self {
        let base = Arc::clone(&self.config);
        let config = move || {
            let mut config = Arc::unwrap_or_clone(base()?);
            config.alpn_protocols = vec![b"h2".to_vec()];
            Ok(Arc::new(config))
        };
        Self { config: Arc::new(config), ..self.clone() }
    }

    /// Performs the TLS handshake on `stream`, with `host` as the server name.
    pub(crate) async fn connect<S>(&self, host: &str, stream: S) -> io::Result<TlsConnection<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let connected = TlsConnector::from((self.config)()?).connect(name, stream).await;
        let stream = connected.map_err(|error| describe_tls_error(error, self.reason))?;
        let revoked =
            (self.until_revoked)(stream.get_ref().1.peer_certificates().unwrap_or_default());
        Ok(TlsConnection { stream, revoked, reason: self.reason })
    }
}

fn describe_tls_error(error: io::Error, reason: fn(&rustls::Error) -> String) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(refused) => io::Error::new(error.kind(), reason(refused)),
        None => error,
    }
}

/// An established TLS connection. With TLS 1.3, a client learns that its certificate was rejected only on its first
/// read.
pub(crate) struct TlsConnection<S> {
    stream: TlsStream<S>,
    revoked: Revoked,
    reason: fn(&rustls::Error) -> String,
}

impl<S> TlsConnection<S> {
    /// Fails once the peer's certificate is revoked. Until then, arranges for the task to be woken when it is.
    fn check_revoked(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match self.revoked.as_mut().poll(cx) {
            Poll::Pending => Ok(()),
            Poll::Ready(()) => {
                Err(io::Error::new(io::ErrorKind::InvalidData, "the certificate was revoked"))
            }
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for TlsConnection<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_revoked(cx)?;
        let reason = self.reason;
        Pin::new(&mut self.stream)
            .poll_read(cx, buf)
            .map_err(|error| describe_tls_error(error, reason))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for TlsConnection<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_revoked(cx)?;
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_revoked(cx)?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

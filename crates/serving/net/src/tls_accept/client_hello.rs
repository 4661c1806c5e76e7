//! Reads the first message of a connection, and answers callers that do not speak TLS. No cryptography runs here.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use etched_tls::{Hello, PlaintextProtocol};
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};

use super::error::HandshakeError;

/// Maximum size of a ClientHello. A client that sends more is disconnected. The largest ClientHellos in practice, which
/// contain post-quantum keys, are about two thousand bytes.
const CLIENT_HELLO_BYTES_MAX: usize = 16 << 10;
/// The response to an HTTP/1 request without TLS. It is Go's response, so that curl and browsers show the cause.
const PLAIN_HTTP_RESPONSE: &[u8] =
    b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";

/// Reads the ClientHello into `first`. Also returns the parsed message if part of it must be hidden from rustls.
pub(super) async fn read_client_hello<S>(
    stream: S,
    first: &mut Vec<u8>,
) -> Result<(StartHandshake<S>, Option<Arc<Hello>>), HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let reader = HelloReader {
        stream,
        remaining: CLIENT_HELLO_BYTES_MAX,
        read: Vec::new(),
        alert: Vec::new(),
    };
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
    remaining: usize,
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
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.remaining == 0 {
            return Poll::Ready(Err(io::Error::other("the first message is too long")));
        }
        let mut part = vec![0; buffer.remaining().min(self.remaining)];
        let mut read = ReadBuf::new(&mut part);
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut read))?;
        self.remaining -= read.filled().len();
        self.read.extend_from_slice(read.filled());
        buffer.put_slice(read.filled());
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

//! Buffers reads from the socket underneath TLS.
//!
//! rustls reads 4 KiB at a time, which costs three system calls for one large Kubernetes object.
//!
//! Invariant: a connection holds a buffer only while there are unread bytes, and the buffer is no larger than the data
//! that was read into it.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum size of one read. Further bytes stay in the kernel.
const READ_BYTES_MAX: usize = 32 << 10;

thread_local! {
    static SCRATCH: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_BYTES_MAX]);
}

/// A socket with buffered reads.
#[derive(Debug)]
pub struct ReadAhead<S> {
    socket: S,
    is_enabled: bool,
    unread: Bytes,
}

impl<S> ReadAhead<S> {
    /// Wraps `socket`. Read-ahead stays off until [`Self::enable`], so that a client waiting for its handshake uses no
    /// memory here.
    pub const fn new(socket: S) -> Self {
        Self { socket, is_enabled: false, unread: Bytes::new() }
    }

    /// Begins to read ahead.
    pub const fn enable(&mut self) {
        self.is_enabled = true;
    }

    /// The socket.
    pub const fn get_ref(&self) -> &S {
        &self.socket
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadAhead<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.is_enabled {
            return Pin::new(&mut self.socket).poll_read(cx, buffer);
        }
        if self.unread.is_empty() {
            return SCRATCH.with_borrow_mut(|scratch| {
                let mut scratch = ReadBuf::new(scratch);
                ready!(Pin::new(&mut self.socket).poll_read(cx, &mut scratch))?;
                let read = scratch.filled();
                let (delivered, rest) = read.split_at(read.len().min(buffer.remaining()));
                buffer.put_slice(delivered);
                self.unread = Bytes::copy_from_slice(rest);
                Poll::Ready(Ok(()))
            });
        }
        let count = buffer.remaining();
        if count < self.unread.len() {
            buffer.put_slice(&self.unread[..count]);
            self.unread.advance(count);
        } else {
            buffer.put_slice(&std::mem::take(&mut self.unread));
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadAhead<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn read_ahead_starts_when_enabled_and_preserves_byte_order() {
        let sent: Vec<u8> = (0..100_000).map(|n| (n % 251) as u8).collect();
        let mut socket = ReadAhead::new(&sent[..]);
        let mut received = vec![socket.read_u8().await.unwrap()];
        assert_eq!(socket.get_ref().len(), sent.len() - 1);
        socket.enable();
        received.push(socket.read_u8().await.unwrap());
        assert_eq!(socket.get_ref().len(), sent.len() - 1 - READ_BYTES_MAX);
        socket.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, sent);
    }
}

//! Closes idle connections.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

/// etcd's default for `--raft-read-timeout` and `--raft-write-timeout`, and the smallest value that both flags accept.
pub const IO_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection that fails with [`io::ErrorKind::TimedOut`] when a read or a write has waited for `timeout` and no
/// byte moved in either direction in that time.
///
/// Without this timeout, the kernel would keep a connection open for 15 minutes after its peer disappears without
/// closing it.
#[derive(Debug)]
pub struct IdleTimeout<S> {
    io: S,
    timeout: Duration,
    limits_reads: bool,
    last_activity: Instant,
    timer: Option<Pin<Box<Sleep>>>,
}

impl<S> IdleTimeout<S> {
    /// Applies the timeout to reads and writes.
    pub fn new(io: S, limit: Duration) -> Self {
        Self { io, timeout: limit, limits_reads: true, last_activity: Instant::now(), timer: None }
    }

    /// Applies the timeout to writes only. Use this for accepted connections, where reads may legitimately be idle: a
    /// peer that reads a stream sends nothing, and a request may take a long time to process.
    pub fn for_writes(io: S, limit: Duration) -> Self {
        Self { limits_reads: false, ..Self::new(io, limit) }
    }

    /// Returns the underlying connection.
    pub const fn get_ref(&self) -> &S {
        &self.io
    }

    /// Polls the idle timer, and fails once it expires. Called when a read or write would block.
    fn poll_timeout<T>(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        loop {
            let due = self.last_activity + self.timeout;
            let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(due)));
            ready!(timer.as_mut().poll(cx));
            if due <= Instant::now() {
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "i/o timeout")));
            }
            timer.as_mut().reset(due);
        }
    }

    fn track_write<T>(
        &mut self,
        cx: &mut Context<'_>,
        polled: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if polled.is_pending() {
            // A connection that is only read from may be idle for a long time. The timeout starts at the first blocked
            // write.
            if !self.limits_reads && self.timer.is_none() {
                self.last_activity = Instant::now();
            }
            return self.poll_timeout(cx);
        }
        self.last_activity = Instant::now();
        if !self.limits_reads {
            self.timer = None;
        }
        polled
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for IdleTimeout<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.io).poll_read(cx, buf);
        if !this.limits_reads {
            return polled;
        }
        if polled.is_pending() {
            return this.poll_timeout(cx);
        }
        this.last_activity = Instant::now();
        polled
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for IdleTimeout<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.io).poll_write(cx, buf);
        this.track_write(cx, polled)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.io).poll_write_vectored(cx, bufs);
        this.track_write(cx, polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        match Pin::new(&mut this.io).poll_flush(cx) {
            Poll::Pending => this.track_write(cx, Poll::Pending),
            done => done,
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        match Pin::new(&mut this.io).poll_shutdown(cx) {
            Poll::Pending => this.track_write(cx, Poll::Pending),
            done => done,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    const LIMIT: Duration = Duration::from_secs(5);

    #[tokio::test(start_paused = true)]
    async fn idle_connection_times_out_and_an_active_one_does_not() {
        let (mut remote, local) = tokio::io::duplex(64);
        let mut local = IdleTimeout::new(local, LIMIT);
        for _ in 0..3 {
            tokio::time::advance(LIMIT - Duration::from_secs(1)).await;
            remote.write_all(b"x").await.unwrap();
            assert_eq!(local.read_u8().await.unwrap(), b'x');
        }
        let started = Instant::now();
        assert_eq!(local.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(started.elapsed().as_secs(), LIMIT.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn accepted_connection_times_out_on_blocked_writes_but_not_on_reads() {
        let (mut remote, local) = tokio::io::duplex(2);
        let mut local = IdleTimeout::for_writes(local, LIMIT);
        let silent = tokio::time::timeout(LIMIT * 10, local.read_u8()).await;
        assert!(silent.is_err(), "still waiting");
        local.write_all(b"ab").await.unwrap();
        let started = Instant::now();
        assert_eq!(local.write_all(b"cd").await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(started.elapsed().as_secs(), LIMIT.as_secs());
        assert_eq!(remote.read_u8().await.unwrap(), b'a');
    }
}

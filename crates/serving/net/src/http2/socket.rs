//! The socket wrapper that h2 reads from and writes to. It applies the [`Filter`], inserts the frames from [`Windows`],
//! and logs rejected requests.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::filter::Filter;
use super::keepalive::LastReceived;
use super::refusals::{self, ErrorFrameScanner};
use super::windows::Windows;
use crate::budget::Charge;

/// A socket that passes on only the bytes that h2 accepts.
pub(super) struct FilteredSocket<S> {
    socket: S,
    remote: Option<SocketAddr>,
    last_received: LastReceived,
    refusals: ErrorFrameScanner,
    filter: Filter,
    windows: Windows,
    /// Buffered or rewritten bytes, and how many of them h2 has read.
    ready: Vec<u8>,
    consumed: usize,
    /// Counts incomplete headers.
    pub(super) charge: Charge,
}

impl<S> FilteredSocket<S> {
    pub(super) fn new(
        socket: S,
        remote: Option<SocketAddr>,
        last_received: LastReceived,
        windows: Windows,
    ) -> Self {
        let refusals = ErrorFrameScanner::default();
        let filter = Filter::new(windows.opener.clone());
        Self {
            socket,
            remote,
            last_received,
            refusals,
            filter,
            windows,
            ready: Vec::new(),
            consumed: 0,
            charge: Charge::default(),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for FilteredSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        loop {
            if this.consumed < this.ready.len() {
                let rest = &this.ready[this.consumed..];
                let count = rest.len().min(buffer.remaining());
                buffer.put_slice(&rest[..count]);
                this.consumed += count;
                return Poll::Ready(Ok(()));
            }
            this.ready = Vec::new();
            this.consumed = 0;
            let before = buffer.filled().len();
            let partial = this.filter.take_partial_frame(buffer.remaining()).unwrap_or_default();
            buffer.put_slice(&partial);
            let is_ready = Pin::new(&mut this.socket).poll_read(cx, buffer)?.is_ready();
            let received = &buffer.filled()[before..];
            if received.len() == partial.len() {
                buffer.set_filled(before);
                if !partial.is_empty() {
                    this.filter.restore_partial_frame(partial);
                }
                return if is_ready { Poll::Ready(Ok(())) } else { Poll::Pending };
            }
            this.last_received.set(Instant::now());
            let filtered_len = this.filter.feed(received, &mut this.ready);
            this.charge.resize(this.filter.buffered_bytes());
            buffer.set_filled(before + filtered_len);
            if filtered_len > 0 {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for FilteredSocket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        ready!(this.windows.poll_write(cx, &mut this.socket))?;
        let written = match this.windows.take_settings(slices) {
            Some(length) => length,
            None => ready!(Pin::new(&mut this.socket).poll_write_vectored(cx, slices))?,
        };
        this.filter.bdp_ping.on_write(written);
        let mut remaining = written;
        for slice in slices {
            let part = &slice[..remaining.min(slice.len())];
            remaining -= part.len();
            this.refusals.scan(part, |stream, code, debug_data| {
                if stream != 0 {
                    this.windows.opener.abandoned().insert(stream);
                }
                refusals::report(this.remote, stream, code, debug_data);
            });
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        this.windows.add_updates(cx);
        ready!(this.windows.poll_write(cx, &mut this.socket))?;
        Pin::new(&mut this.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

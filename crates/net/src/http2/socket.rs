//! The socket that the HTTP/2 library uses. It contains the [`Filter`], the [`Windows`] and the log of refused requests.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::filter::Filter;
use super::keepalive::Heard;
use super::refusals::{self, Refusals};
use super::windows::Windows;

/// A socket that passes only bytes that the library accepts.
pub(super) struct FilteredSocket<S> {
    socket: S,
    remote: Option<SocketAddr>,
    heard: Heard,
    refusals: Refusals,
    filter: Filter,
    windows: Windows,
    /// Bytes that were kept back or rewritten, and how many of them the library has read.
    ready: Vec<u8>,
    given: usize,
}

impl<S> FilteredSocket<S> {
    pub(super) fn new(
        socket: S,
        remote: Option<SocketAddr>,
        heard: Heard,
        windows: Windows,
    ) -> Self {
        let (refusals, filter) = (Refusals::default(), Filter::new(windows.opener.clone()));
        Self { socket, remote, heard, refusals, filter, windows, ready: Vec::new(), given: 0 }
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
            if this.given < this.ready.len() {
                let rest = &this.ready[this.given..];
                let count = rest.len().min(buffer.remaining());
                buffer.put_slice(&rest[..count]);
                this.given += count;
                return Poll::Ready(Ok(()));
            }
            (this.ready, this.given) = (Vec::new(), 0);
            let before = buffer.filled().len();
            let held = this.filter.give_back(buffer.remaining()).unwrap_or_default();
            buffer.put_slice(&held);
            let is_read = Pin::new(&mut this.socket).poll_read(cx, buffer)?.is_ready();
            let come = &buffer.filled()[before..];
            if come.len() == held.len() {
                buffer.set_filled(before);
                if !held.is_empty() {
                    this.filter.hold(held);
                }
                return if is_read { Poll::Ready(Ok(())) } else { Poll::Pending };
            }
            this.heard.set(Instant::now());
            let passed = this.filter.take(come, &mut this.ready);
            buffer.set_filled(before + passed);
            if passed > 0 {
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
            Some(taken) => taken,
            None => ready!(Pin::new(&mut this.socket).poll_write_vectored(cx, slices))?,
        };
        this.filter.bdp_ping.wrote(written);
        let mut left = written;
        for slice in slices {
            let part = &slice[..left.min(slice.len())];
            left -= part.len();
            this.refusals.follow(part, |stream, code, why| {
                if stream != 0 {
                    this.windows.opener.abandoned().insert(stream);
                }
                refusals::report(this.remote, stream, code, why);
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

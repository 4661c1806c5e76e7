//! Sends a long line of a JSON stream as one HTTP/1 chunk, without holding the line in memory.
//!
//! ```text
//! body ──whole lines──> hyper ──> socket
//!   └────pieces of a long line──────^
//! ```
//! etcd sends each message as one chunk, and some clients parse each chunk as a message. hyper would make a chunk of
//! each piece, so the pieces are written to the socket directly. This begins only after hyper has emptied its buffer,
//! and hyper receives no data in the meantime.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use etched_net::budget::{Account, Unsent};
use etched_net::gather_writes::BufferedSocket;
use etched_net::grpc::Body;
use http::{Response, Version};
use http_body::{Frame, SizeHint};
use tokio::io::AsyncWrite;
use tokio::sync::oneshot;

use crate::state::memory::SMALL_BYTES;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A response extension that tells the length of the long line that begins with the next piece of the body.
#[derive(Clone, Default)]
pub(super) struct LineLength(Arc<AtomicUsize>);

impl LineLength {
    pub(super) fn announce(&self, bytes: usize) {
        self.0.store(bytes, Ordering::Relaxed);
    }

    fn take(&self) -> Option<usize> {
        Some(self.0.swap(0, Ordering::Relaxed)).filter(|bytes| *bytes > 0)
    }
}

/// Prepares a response that hyper sends through `socket`. `version` is that of the request. What hyper has not
/// written yet is charged to `account`.
pub fn one_chunk_per_line<S>(
    mut response: Response<Body>,
    version: Version,
    socket: BufferedSocket<S>,
    account: Account,
) -> Response<LineBody<S>> {
    // No other version has chunks.
    let length = response.extensions_mut().remove().filter(|_| version == Version::HTTP_11);
    response.map(|body| LineBody {
        body,
        length,
        socket,
        account,
        flushed: None,
        unwritten: VecDeque::new(),
        remaining: 0,
    })
}

/// A response body that writes its long lines itself.
pub struct LineBody<S> {
    body: Body,
    length: Option<LineLength>,
    socket: BufferedSocket<S>,
    account: Account,
    /// Completes when hyper has written everything that it was given.
    flushed: Option<oneshot::Receiver<()>>,
    /// At most one piece, and the framing around it.
    unwritten: VecDeque<Bytes>,
    /// The bytes of the long line that the body has not produced yet.
    remaining: usize,
}

impl<S> Drop for LineBody<S> {
    fn drop(&mut self) {
        // The head of the next request follows.
        self.socket.expect_head();
    }
}

impl<S: AsyncWrite + Unpin> LineBody<S> {
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        if let Some(flushed) = &mut self.flushed {
            ready!(Pin::new(flushed).poll(cx))?;
            self.flushed = None;
        }
        while let Some(bytes) = self.unwritten.front_mut() {
            let written = ready!(Pin::new(&mut self.socket).poll_write(cx, bytes))?;
            bytes.advance(written);
            if bytes.is_empty() {
                self.unwritten.pop_front();
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> http_body::Body for LineBody<S> {
    type Data = Unsent;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Unsent>, BoxError>>> {
        let this = self.get_mut();
        loop {
            ready!(this.poll_write(cx))?;
            let frame = ready!(Pin::new(&mut this.body).poll_frame(cx)).transpose()?;
            if let Some(length) = this.length.as_ref().and_then(LineLength::take) {
                this.remaining = length;
                this.flushed = Some(this.socket.next_flush());
                this.unwritten.push_back(format!("{length:X}\r\n").into());
            }
            if this.remaining == 0 {
                let charge = |data: Bytes| {
                    // hyper would queue a megabyte for a client that does not read.
                    if data.len() > SMALL_BYTES {
                        this.flushed = Some(this.socket.next_flush());
                    }
                    Unsent::new(&this.account, data, 0)
                };
                return Poll::Ready(frame.map(|frame| Ok(frame.map_data(charge))));
            }
            let piece = frame.and_then(|frame| frame.into_data().ok());
            let piece = piece.filter(|piece| piece.len() <= this.remaining);
            let piece = piece.ok_or("a line does not have its announced length")?;
            this.remaining -= piece.len();
            this.unwritten.push_back(piece);
            if this.remaining == 0 {
                this.unwritten.push_back(Bytes::from_static(b"\r\n"));
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

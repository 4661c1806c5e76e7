//! Receives the bodies of HTTP/2 requests.
//!
//! ```text
//!   h2 ─────each frame on arrival──> RecvBuffer ──────on each read────> reader
//!    ^                                                                     │
//!    └────────────── flow control capacity, after each read ───────────────┘
//! ```
//!
//! h2 stores each frame separately, and closes a connection that has too many small frames queued. This module
//! therefore drains each frame immediately, and buffers the bytes contiguously until the service reads them. Flow
//! control still bounds the buffer, because capacity is released only when the service reads.
//!
//! When data arrives, h2 wakes the service if the service is waiting for data. Otherwise h2 wakes the task that runs
//! the exchange (the request and its response).

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;

use super::windows::WindowOpener;
use crate::budget::{Account, Charge};

/// The reader may keep this much of an incomplete message without charging it to another budget.
const INCOMPLETE_BYTES_MAX: usize = 8 << 10;

/// The body of a request.
#[derive(Debug)]
pub enum RequestBody {
    /// The whole body.
    Whole(Option<Bytes>),
    /// A body that is still arriving.
    Streaming(BodyReader),
}

/// The reading end of a request body. Dropping it releases the stream. The mutex exists only because the source of a
/// response may own a reader, and must be `Send`.
#[derive(Debug)]
pub struct BodyReader(Arc<Mutex<RecvBuffer>>);

/// The handle through which the exchange's task drains the request body.
#[derive(Debug, Clone)]
pub(super) struct BodyReceiver(Arc<Mutex<RecvBuffer>>);

#[derive(Debug)]
struct RecvBuffer {
    /// None after the reader is gone or the stream has failed.
    stream: Option<RecvStream>,
    /// The first unread chunk, stored without copying.
    first: Bytes,
    /// The unread bytes that arrived after `first`.
    rest: BytesMut,
    /// The stream's error, kept until it is returned to the reader.
    error: Option<h2::Error>,
    /// Wakes the exchange's task, which drains the stream while the reader is busy.
    task: Option<Waker>,
    /// Whether the reader is waiting for data. If so, h2 wakes the reader instead of the exchange's task.
    is_awaited: bool,
    /// Whether the reader has received any bytes. If so, its next read opens the stream's full flow control window.
    has_read: bool,
    has_full_window: bool,
    /// Number of bytes returned to the reader.
    read: usize,
    /// Number of unread bytes last reported to `opener`.
    unread: usize,
    /// The length of the chunk that the reader is working on.
    in_use: usize,
    /// What the reader keeps of an incomplete message.
    incomplete: usize,
    opener: WindowOpener,
    charge: Charge,
}

impl RequestBody {
    /// Creates the body of a newly accepted request. Most bodies have already arrived in full at this point.
    pub(super) fn new(
        mut stream: RecvStream,
        opener: &WindowOpener,
        account: &Account,
        cx: &mut Context<'_>,
    ) -> (Self, Option<BodyReceiver>) {
        if stream.is_end_stream() {
            return (Self::Whole(None), None);
        }
        let first = match stream.poll_data(cx) {
            Poll::Ready(Some(Ok(data))) if stream.is_end_stream() => {
                release(&mut stream, data.len());
                return (Self::Whole(Some(data)), None);
            }
            Poll::Ready(Some(Ok(data))) => data,
            // An error can be ignored here, because the next poll of the stream returns it again.
            _ => Bytes::new(),
        };
        if opener.wide().on_open() {
            cx.waker().wake_by_ref();
        }
        let recv_buf = Arc::new(Mutex::new(RecvBuffer {
            stream: Some(stream),
            first,
            rest: BytesMut::new(),
            error: None,
            task: None,
            is_awaited: false,
            has_read: false,
            has_full_window: false,
            read: 0,
            unread: 0,
            in_use: 0,
            incomplete: 0,
            opener: opener.clone(),
            charge: account.buffer(0),
        }));
        (Self::Streaming(BodyReader(Arc::clone(&recv_buf))), Some(BodyReceiver(recv_buf)))
    }

    /// Must be called when the reader stops waiting for data in order to do other work. Incoming bytes are then moved
    /// from h2 into this body's buffer.
    pub fn pause(&self) {
        if let Self::Streaming(reader) = self {
            reader.0.lock().pause();
        }
    }

    /// Polls for the next chunk. Returns None at the end of the body. `incomplete` is the memory in which the reader
    /// keeps earlier chunks.
    pub(crate) fn poll_data(
        &mut self,
        cx: &mut Context<'_>,
        incomplete: usize,
    ) -> Poll<Option<Result<Bytes, h2::Error>>> {
        match self {
            Self::Whole(data) => Poll::Ready(data.take().map(Ok)),
            Self::Streaming(reader) => {
                let mut recv_buf = reader.0.lock();
                recv_buf.incomplete = incomplete.min(INCOMPLETE_BYTES_MAX);
                recv_buf.poll_next(cx)
            }
        }
    }
}

impl RecvBuffer {
    /// Hands the draining of the stream over to the exchange's task while the reader is busy.
    fn pause(&mut self) {
        self.is_awaited = false;
        if let Some(task) = self.task.take() {
            self.drain_stream(&mut Context::from_waker(&task));
            self.task = Some(task);
        }
        self.report_unread();
    }

    fn report_unread(&mut self) {
        let before = std::mem::replace(&mut self.unread, self.first.len() + self.rest.len());
        if before != self.unread {
            self.opener.on_unread(before, self.unread);
        }
        self.update_charge();
    }

    fn update_charge(&mut self) {
        let at_reader = self.in_use.max(self.incomplete);
        self.charge.resize(self.first.len() + self.rest.capacity() + at_reader);
    }
}

/// Releases flow control capacity, so that the client may send `bytes` more.
fn release(stream: &mut RecvStream, bytes: usize) {
    // This fails only for more bytes than were received.
    let _ = stream.flow_control().release_capacity(bytes);
}

impl BodyReceiver {
    /// Buffers the received bytes. Must be called whenever the exchange's task is polled.
    pub(super) fn poll(&self, cx: &mut Context<'_>) {
        let mut recv_buf = self.0.lock();
        if !recv_buf.task.as_ref().is_some_and(|task| task.will_wake(cx.waker())) {
            recv_buf.task = Some(cx.waker().clone());
        }
        if !recv_buf.is_awaited {
            recv_buf.drain_stream(cx);
            recv_buf.report_unread();
        }
    }
}

impl RecvBuffer {
    /// Drains all bytes from h2, and registers `cx` to be woken when more arrive.
    fn drain_stream(&mut self, cx: &mut Context<'_>) {
        while let Some(stream) = &mut self.stream {
            match stream.poll_data(cx) {
                Poll::Pending => return,
                Poll::Ready(Some(Ok(data))) if self.first.is_empty() && self.rest.is_empty() => {
                    self.first = data;
                }
                Poll::Ready(Some(Ok(data))) => self.rest.extend_from_slice(&data),
                Poll::Ready(Some(Err(error))) => {
                    self.stream = None;
                    self.error = Some(error);
                }
                Poll::Ready(None) => return,
            }
        }
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        if let Some(stream) = &self.stream
            && self.has_read
            && !self.has_full_window
            && !stream.is_end_stream()
        {
            self.has_full_window = true;
            self.opener.open(stream.stream_id().as_u32());
        }
        let data = if !self.first.is_empty() {
            std::mem::take(&mut self.first)
        } else if !self.rest.is_empty() {
            std::mem::take(&mut self.rest).freeze()
        } else if let Some(error) = self.error.take() {
            return Poll::Ready(Some(Err(error)));
        } else {
            let Some(stream) = &mut self.stream else { return Poll::Ready(None) };
            self.is_awaited = true;
            let Poll::Ready(next) = stream.poll_data(cx) else {
                self.in_use = 0;
                self.update_charge();
                return Poll::Pending;
            };
            self.is_awaited = false;
            match next {
                Some(Ok(data)) => data,
                end => return Poll::Ready(end),
            }
        };
        if let Some(stream) = &mut self.stream {
            release(stream, data.len());
        }
        self.has_read = true;
        self.in_use = data.len();
        self.read = self.read.saturating_add(data.len());
        // The reader will now be busy with this chunk, so the exchange's task takes over draining.
        self.pause();
        Poll::Ready(Some(Ok(data)))
    }
}

impl Drop for BodyReader {
    fn drop(&mut self) {
        let mut recv_buf = self.0.lock();
        let unread = recv_buf.first.len() + recv_buf.rest.len();
        if let Some(mut stream) = recv_buf.stream.take() {
            // Release the capacity now, because the response may take a long time and other streams need the window.
            release(&mut stream, unread);
            if !stream.is_end_stream() {
                let id = stream.stream_id().as_u32();
                recv_buf.opener.abandoned().insert(id);
            }
        }
        recv_buf.first = Bytes::new();
        recv_buf.rest = BytesMut::new();
        recv_buf.in_use = 0;
        recv_buf.incomplete = 0;
        let read = std::mem::take(&mut recv_buf.read);
        recv_buf.report_unread();
        recv_buf.opener.wide().on_request(read);
    }
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        // This interface does not tell how much the reader keeps.
        self.get_mut()
            .poll_data(cx, INCOMPLETE_BYTES_MAX)
            .map(|data| data.map(|data| data.map(Frame::data)))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Whole(data) => data.is_none(),
            Self::Streaming(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(data) => {
                SizeHint::with_exact(data.as_ref().map_or(0, |data| data.len() as u64))
            }
            Self::Streaming(_) => SizeHint::default(),
        }
    }
}

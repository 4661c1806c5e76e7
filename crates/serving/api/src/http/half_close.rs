//! Supports HTTP/1 clients that half-close the connection after a request, as `nc -N` does.
//!
//! hyper drops the response when it reads EOF. [`Reader`] sits between hyper and the socket, and hides the EOF until
//! the whole response has been sent. If the request is incomplete or the response is an endless stream, the client may
//! really have disconnected, so the EOF is hidden only briefly.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

/// Time allowed for reading the rest of a request after a half-close. It can be short, because the data is already
/// buffered.
pub const PARTIAL_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The state that the reader of a connection shares with its requests. HTTP/1 has at most one request at a time.
#[derive(Debug, Clone, Default)]
pub struct HalfCloseState(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// The number of the latest request.
    request_number: u64,
    is_responding: bool,
    /// Whether the whole request has been read.
    is_request_complete: bool,
    /// How long the response may take after the client has half-closed the connection.
    half_close_timeout: Duration,
    /// Wakes the reader.
    reader: Option<Waker>,
    has_client_closed: bool,
    /// Wakes [`PendingResponse::client_closed`].
    responder: Option<Waker>,
}

impl HalfCloseState {
    /// Registers a new request. Must be called before hyper reads any further.
    pub fn begin(&self) -> PendingResponse {
        let mut state = self.0.lock();
        state.request_number += 1;
        state.is_responding = true;
        state.is_request_complete = false;
        state.half_close_timeout = Duration::MAX;
        PendingResponse { half_close: self.clone(), request_number: state.request_number }
    }
}

/// A request whose response is not sent yet.
pub struct PendingResponse {
    half_close: HalfCloseState,
    request_number: u64,
}

impl PendingResponse {
    /// Sets how long the response may take after the client has half-closed the connection.
    pub fn set_half_close_timeout(&self, half_close_timeout: Duration) {
        self.half_close.0.lock().half_close_timeout = half_close_timeout;
    }

    /// Waits until the client has half-closed the connection.
    pub(super) async fn client_closed(&self) {
        std::future::poll_fn(|cx| {
            let mut state = self.half_close.0.lock();
            if state.has_client_closed {
                return Poll::Ready(());
            }
            state.responder = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Returns a function that reports whether the client has half-closed the connection.
    pub(super) fn close_check(&self) -> impl Fn() -> bool + use<> {
        let half_close = self.half_close.clone();
        move || half_close.0.lock().has_client_closed
    }

    /// Returns the handle with which the body reports that the whole request has arrived.
    pub fn body_completion(&self) -> BodyCompletion {
        BodyCompletion { half_close: self.half_close.clone(), request_number: self.request_number }
    }

    /// Whether all of the request has been read.
    pub fn is_request_complete(&self) -> bool {
        self.half_close.0.lock().is_request_complete
    }
}

impl Drop for PendingResponse {
    fn drop(&mut self) {
        let mut state = self.half_close.0.lock();
        state.is_responding = false;
        if let Some(reader) = state.reader.take() {
            reader.wake();
        }
    }
}

/// Reports that a request has arrived completely. It has no effect on later requests.
#[derive(Debug)]
pub struct BodyCompletion {
    half_close: HalfCloseState,
    request_number: u64,
}

impl BodyCompletion {
    pub fn complete(&self) {
        let mut state = self.half_close.0.lock();
        state.is_request_complete |= state.request_number == self.request_number;
    }
}

/// A socket that hides EOF while a response is pending.
pub struct Reader<S> {
    stream: S,
    half_close: HalfCloseState,
    /// The time at which EOF was first read, and the timer that limits how long the EOF stays hidden.
    end: Option<(Instant, Pin<Box<Sleep>>)>,
    /// The result of the latest write: `Pending` if it blocked. `poll_eof` resets this to `None` once it has delayed
    /// the EOF for a completed write.
    last_write: Option<Poll<()>>,
    /// Wakes a read whose EOF is hidden until a blocked write completes.
    blocked_reader: Option<Waker>,
}

impl<S> Reader<S> {
    pub fn new(stream: S, half_close: HalfCloseState) -> Self {
        Self { stream, half_close, end: None, last_write: None, blocked_reader: None }
    }

    pub const fn stream(&self) -> &S {
        &self.stream
    }

    /// Returns `Ready` when the EOF may be passed on to hyper.
    fn poll_eof(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.half_close.0.lock();
        if !state.is_responding {
            // hyper may still hold the end of the response in its buffer. The response is known to be fully sent only
            // after a complete poll of the connection in which hyper wrote nothing.
            let Some(write) = self.last_write else { return Poll::Ready(()) };
            if write.is_ready() {
                self.last_write = None;
                cx.waker().wake_by_ref();
            } else {
                self.blocked_reader = Some(cx.waker().clone());
            }
            return Poll::Pending;
        }
        state.reader = Some(cx.waker().clone());
        state.has_client_closed = true;
        if let Some(responder) = state.responder.take() {
            responder.wake();
        }
        let half_close_timeout = if state.is_request_complete {
            state.half_close_timeout
        } else {
            PARTIAL_REQUEST_TIMEOUT
        };
        let (since, timer) = self.end.get_or_insert_with(|| {
            let now = Instant::now();
            (now, Box::pin(tokio::time::sleep_until(now)))
        });
        let Some(due) = since.checked_add(half_close_timeout) else { return Poll::Pending };
        if timer.deadline() != due {
            timer.as_mut().reset(due);
        }
        timer.as_mut().poll(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Reader<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        if buffer.filled().len() > before || buffer.remaining() == 0 {
            return Poll::Ready(Ok(()));
        }
        self.poll_eof(cx).map(Ok)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Reader<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.last_write = Some(if written.is_ready() { Poll::Ready(()) } else { Poll::Pending });
        if let Some(reader) = self.blocked_reader.take_if(|_| written.is_ready()) {
            reader.wake();
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// Returns a reader whose client has half-closed the connection.
    fn closed() -> (Reader<&'static [u8]>, HalfCloseState) {
        let half_close = HalfCloseState::default();
        (Reader::new(&[], half_close.clone()), half_close)
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn eof_is_reported_only_after_the_response_is_sent() {
        let (mut reader, half_close) = closed();
        assert!(reader.read_u8().await.is_err(), "EOF is reported without a pending request");
        let pending = half_close.begin();
        pending.body_completion().complete();
        let mut reading = Box::pin(reader.read_u8());
        tokio::select! {
            biased;
            _ = reading.as_mut() => unreachable!("EOF is hidden while a response is pending"),
            () = tokio::time::sleep(Duration::from_secs(3600)) => {}
        }
        drop(pending);
        assert!(reading.await.is_err());
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn eof_is_hidden_while_a_write_is_blocked() {
        let (mut client, server) = tokio::io::duplex(4);
        client.shutdown().await.expect("the write side shuts down");
        let mut reader = Reader::new(server, HalfCloseState::default());
        let hour = Duration::from_secs(3600);
        let written = tokio::time::timeout(hour, reader.write_all(b"response")).await;
        assert!(written.is_err(), "only half of the response fits in the buffer");
        assert!(tokio::time::timeout(hour, reader.read_u8()).await.is_err(), "EOF is hidden");
        client.read_u32().await.expect("the client reads the first half");
        reader.write_all(b"onse").await.expect("the second half is written");
        assert!(reader.read_u8().await.is_err());
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn waiting_read_gets_eof_when_a_blocked_write_completes() {
        let (mut client, server) = tokio::io::duplex(4);
        client.shutdown().await.expect("the write side shuts down");
        let (mut reads, mut writes) =
            tokio::io::split(Reader::new(server, HalfCloseState::default()));
        let hour = Duration::from_secs(3600);
        let writing = tokio::spawn(async move { writes.write_all(b"response").await });
        tokio::time::sleep(hour).await;
        let reading = tokio::spawn(async move { reads.read_u8().await });
        tokio::time::sleep(hour).await;
        assert!(!writing.is_finished() && !reading.is_finished());
        client.read_u64().await.expect("the client reads the whole response");
        let read = tokio::time::timeout(hour, reading).await.expect("the read is woken");
        assert!(read.expect("the task does not panic").is_err());
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn eof_is_reported_after_the_half_close_timeout() {
        let (mut reader, half_close) = closed();
        let pending = half_close.begin();
        pending.set_half_close_timeout(Duration::from_secs(5));
        pending.body_completion().complete();
        let began = Instant::now();
        assert!(reader.read_u8().await.is_err());
        assert_eq!(began.elapsed().as_secs(), 5);
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn partial_request_times_out_after_a_half_close() {
        let (mut reader, half_close) = closed();
        let first = half_close.begin();
        let late = first.body_completion();
        drop(first);
        let _second = half_close.begin();
        late.complete();
        let began = Instant::now();
        assert!(
            reader.read_u8().await.is_err(),
            "completing the first request does not complete the second"
        );
        assert_eq!(began.elapsed(), PARTIAL_REQUEST_TIMEOUT);
    }
}

//! Coalesces the writes that a connection makes during one poll of its task into a few large writes.
//!
//! ```text
//! HTTP/2 ── one write per frame ──> BufferedSocket (buffers up to BUFFERED_BYTES_MAX) ──> kernel
//!    └────────── one poll, driven by `run_buffered` ──────────┘ flushed after the poll, or when full
//! ```
//! The HTTP library flushes after each data frame. On a connection with many streams, that would cost a system call and
//! a packet for each stream. This module defers the flush until the current poll of the connection's task ends. No data
//! is held back from one poll to the next, so no response waits for another response.
//!
//! Invariants: bytes are sent in the order in which they were written. The buffer is empty at the end of a poll, unless
//! the socket would block; the task is then woken when the socket is writable. An idle connection holds no buffer.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;

use crate::budget::{Account, Charge};

/// Maximum number of bytes buffered during one poll. A full buffer is written before the poll ends.
const BUFFERED_BYTES_MAX: usize = 64 << 10;
/// The charge for a socket that would block. The account doubles it, which gives the measured memory of a blocked JSON
/// watcher: the send buffer, and the pieces of a response that wait behind it.
const BLOCKED_BYTES: usize = 96 << 10;
/// Maximum number of bytes read in one poll, before the connection's streams have a chance to consume them. This keeps
/// the HTTP library's queues short, which matters because a small queued frame costs far more memory than its length.
/// It also means that other connections wait for only about a hundred requests from this connection.
const READ_BYTES_MAX: usize = 32 << 10;
/// Maximum size of a read after [`BufferedSocket::shorten_reads`]. The HTTP/1 library's buffer then stops growing at
/// the next power of two.
const SHORT_READ_BYTES: usize = 30 << 10;
/// How often an expected message can be in memory: in the reader's buffer, and in what is made of it.
const MESSAGE_COPIES: usize = 4;
/// Maximum number of empty send buffers that a thread keeps for reuse by its connections.
const SPARE_BUFFERS_MAX: usize = 4;

thread_local! {
    static SPARE: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// A buffered socket, shared between a connection and [`run_buffered`].
pub struct BufferedSocket<S>(Rc<RefCell<SocketState<S>>>);

impl<S> BufferedSocket<S> {
    /// Buffers what is written to `stream`.
    pub fn new(stream: S) -> Self {
        Self::with_account(stream, &Account::default())
    }

    /// As [`Self::new`], and charges the buffers to `account`.
    pub fn with_account(stream: S, account: &Account) -> Self {
        let send_buf = SendBuffer { bytes: Vec::new(), written: 0 };
        Self(Rc::new(RefCell::new(SocketState {
            stream,
            peeked: Vec::new(),
            read: 0,
            has_short_reads: false,
            send_buf,
            write_blocked: false,
            unflushed: false,
            on_flush: None,
            message_bytes: None,
            uncopied_bytes: 0,
            read_charge: account.buffer(0),
            write_charge: account.buffer(0),
        })))
    }

    /// Tells whether the reader now collects the following bytes in its own buffer, as for a WebSocket message. Such a
    /// buffer never shrinks, so the longest message stays charged to the account.
    pub fn expect_message(&self, is_expected: bool) {
        let state = &mut *self.0.borrow_mut();
        state.message_bytes = is_expected.then_some(0);
        state.uncopied_bytes = 0;
    }

    /// As [`Self::expect_message`], for the head of an HTTP/1 request. One read counts without copies, because it is
    /// usually filled by the body, whose copies are charged to the call.
    pub fn expect_head(&self) {
        self.expect_message(true);
        self.0.borrow_mut().uncopied_bytes = SHORT_READ_BYTES;
    }

    /// Tells that `count` of the bytes read do not belong to the expected message, and are no longer in memory.
    pub fn exclude_from_message(&self, count: usize) {
        if let Some(bytes) = &mut self.0.borrow_mut().message_bytes {
            *bytes = bytes.saturating_sub(count);
        }
    }

    /// Limits the size of each read. The HTTP/1 library doubles its buffer whenever a read fills it, and never shrinks
    /// it.
    pub fn shorten_reads(&self) {
        self.0.borrow_mut().has_short_reads = true;
    }

    /// Completes when the connection next flushes, which it does after it has emptied its own buffer.
    pub fn next_flush(&self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.0.borrow_mut().on_flush = Some(sender);
        receiver
    }

    /// Calls `visit` with the stream.
    pub fn with_stream(&self, visit: impl FnOnce(&S)) {
        visit(&self.0.borrow().stream);
    }

    /// Returns another handle to the same socket.
    pub fn handle(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl<S: AsyncRead + Unpin> BufferedSocket<S> {
    /// Whether the stream begins with `text`. The bytes are not consumed.
    ///
    /// # Errors
    /// Reading from the stream fails.
    pub async fn begins_with(&self, text: &[u8]) -> io::Result<bool> {
        poll_fn(|cx| {
            let state = &mut *self.0.borrow_mut();
            while state.peeked.len() < text.len() && text.starts_with(&state.peeked) {
                let mut part = [0; 32];
                let max_len = (text.len() - state.peeked.len()).min(part.len());
                let mut part = ReadBuf::new(&mut part[..max_len]);
                ready!(Pin::new(&mut state.stream).poll_read(cx, &mut part))?;
                if part.filled().is_empty() {
                    return Poll::Ready(Ok(false));
                }
                state.peeked.extend_from_slice(part.filled());
            }
            Poll::Ready(Ok(text == state.peeked))
        })
        .await
    }

    /// Returns the bytes at `offset`, or None if the stream ends before them. All bytes stay buffered for the next
    /// reader, so the caller must limit `offset`.
    pub(crate) async fn peek_at<const N: usize>(
        &self,
        offset: usize,
    ) -> io::Result<Option<[u8; N]>> {
        poll_fn(|cx| {
            let state = &mut *self.0.borrow_mut();
            while state.peeked.len() < offset + N {
                let mut part = [0; 256];
                let mut part = ReadBuf::new(&mut part);
                ready!(Pin::new(&mut state.stream).poll_read(cx, &mut part))?;
                if part.filled().is_empty() {
                    return Poll::Ready(Ok(None));
                }
                state.peeked.extend_from_slice(part.filled());
            }
            Poll::Ready(Ok(state.peeked[offset..].first_chunk().copied()))
        })
        .await
    }

    /// The first received byte, after a call of [`Self::begins_with`].
    pub fn first_byte(&self) -> Option<u8> {
        self.0.borrow().peeked.first().copied()
    }
}

/// Drives `connection`, which writes through a handle to `socket`. Flushes the buffered bytes after each poll.
///
/// # Errors
/// The connection fails, or a write to the socket fails.
pub async fn run_buffered<S, C, E>(
    socket: &BufferedSocket<S>,
    mut connection: Pin<&mut C>,
) -> Result<(), E>
where
    S: AsyncWrite + Unpin,
    C: Future<Output = Result<(), E>>,
    E: From<io::Error>,
{
    poll_fn(|cx| {
        socket.0.borrow_mut().read = 0;
        loop {
            socket.0.borrow_mut().write_blocked = false;
            if let Poll::Ready(result) = connection.as_mut().poll(cx) {
                // The connection may have ended without waiting for its last writes. Flush as much as the kernel
                // accepts without blocking.
                let _ = socket.0.borrow_mut().poll_flush_all(cx);
                return Poll::Ready(result);
            }
            let mut state = socket.0.borrow_mut();
            ready!(state.poll_flush_all(cx))?;
            // If a write found the buffer full, the connection is waiting for capacity and must be polled again.
            if !state.write_blocked {
                return Poll::Pending;
            }
        }
    })
    .await
}

struct SocketState<S> {
    stream: S,
    /// Bytes that were read ahead of the connection's reader.
    peeked: Vec<u8>,
    /// Number of bytes read during the current poll of the connection.
    read: usize,
    has_short_reads: bool,
    send_buf: SendBuffer,
    /// Whether a write found the buffer full during the current poll of the connection.
    write_blocked: bool,
    /// Whether the underlying stream may hold unflushed data. A TLS stream buffers data, but a plain socket does not.
    unflushed: bool,
    /// See [`BufferedSocket::next_flush`].
    on_flush: Option<oneshot::Sender<()>>,
    /// The bytes read since [`BufferedSocket::expect_message`].
    message_bytes: Option<usize>,
    /// How many of `message_bytes` count without [`MESSAGE_COPIES`].
    uncopied_bytes: usize,
    read_charge: Charge,
    /// Counts the send buffer while the socket would block.
    write_charge: Charge,
}

/// Bytes waiting to be written to the socket.
struct SendBuffer {
    bytes: Vec<u8>,
    /// Number of bytes already written to the socket.
    written: usize,
}

impl SendBuffer {
    /// Copies as many bytes as fit into the buffer, and returns their number.
    fn fill_from(&mut self, from: &[u8]) -> usize {
        if self.bytes.capacity() == 0 {
            self.bytes = SPARE.with_borrow_mut(Vec::pop).unwrap_or_default();
        }
        let count = from.len().min(BUFFERED_BYTES_MAX - self.bytes.len());
        self.bytes.extend_from_slice(&from[..count]);
        count
    }

    fn is_full(&self) -> bool {
        self.bytes.len() >= BUFFERED_BYTES_MAX
    }

    fn clear(&mut self) {
        self.written = 0;
        let mut bytes = std::mem::take(&mut self.bytes);
        bytes.clear();
        SPARE.with_borrow_mut(|spare| {
            if spare.len() < SPARE_BUFFERS_MAX {
                spare.push(bytes);
            }
        });
    }
}

impl<S: AsyncWrite + Unpin> SocketState<S> {
    /// Returns `Ready` once both the send buffer and the underlying stream have been flushed.
    fn poll_flush_all(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = self.poll_flush_buffers(cx);
        let bytes = if flushed.is_pending() { BLOCKED_BYTES } else { 0 };
        self.write_charge.resize(bytes);
        flushed
    }

    fn poll_flush_buffers(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.send_buf.bytes.is_empty() {
            ready!(self.poll_write_buffered(cx))?;
            self.unflushed = true;
        }
        if self.unflushed {
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.unflushed = false;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_write_buffered(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.send_buf.written < self.send_buf.bytes.len() {
            let rest = &self.send_buf.bytes[self.send_buf.written..];
            match ready!(Pin::new(&mut self.stream).poll_write(cx, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.send_buf.written += count,
            }
        }
        self.send_buf.clear();
        Poll::Ready(Ok(()))
    }

    fn poll_buffer(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.send_buf.is_full() && self.poll_flush_all(cx)?.is_pending() {
            self.write_blocked = true;
            return Poll::Pending;
        }
        let mut taken = 0;
        for slice in slices {
            let count = self.send_buf.fill_from(slice);
            taken += count;
            if count < slice.len() {
                break;
            }
        }
        Poll::Ready(Ok(taken))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for BufferedSocket<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let state = &mut *self.0.borrow_mut();
        if !state.peeked.is_empty() {
            let count = state.peeked.len().min(buffer.remaining());
            buffer.put_slice(&state.peeked[..count]);
            state.peeked.drain(..count);
            if state.peeked.is_empty() {
                state.peeked = Vec::new();
            }
            return Poll::Ready(Ok(()));
        }
        if state.read >= READ_BYTES_MAX {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        if state.has_short_reads && buffer.remaining() > SHORT_READ_BYTES {
            let mut part = ReadBuf::new(buffer.initialize_unfilled_to(SHORT_READ_BYTES));
            ready!(Pin::new(&mut state.stream).poll_read(cx, &mut part))?;
            let count = part.filled().len();
            buffer.advance(count);
        } else {
            ready!(Pin::new(&mut state.stream).poll_read(cx, buffer))?;
        }
        let count = buffer.filled().len() - before;
        state.read += count;
        if let Some(bytes) = &mut state.message_bytes {
            *bytes += count;
            let copied = bytes.saturating_sub(state.uncopied_bytes);
            state.read_charge.grow_to(*bytes + copied * (MESSAGE_COPIES - 1));
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for BufferedSocket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.0.borrow_mut().poll_buffer(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Writes nothing, because `run_buffered` flushes after each poll of the connection.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(sender) = self.0.borrow_mut().on_flush.take() {
            // The receiver may be gone.
            let _ = sender.send(());
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.borrow_mut();
        ready!(state.poll_flush_all(cx))?;
        Pin::new(&mut state.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::budget::ConnectionBudget;

    /// A stream that counts its writes, and accepts at most `max_write` bytes in each.
    struct Counting<S> {
        stream: S,
        max_write: usize,
        writes: Rc<RefCell<usize>>,
    }

    impl<S: AsyncWrite + Unpin> AsyncWrite for Counting<S> {
        fn poll_write(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            *self.writes.borrow_mut() += 1;
            let count = bytes.len().min(self.max_write);
            Pin::new(&mut self.stream).poll_write(cx, &bytes[..count])
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.stream).poll_shutdown(cx)
        }
    }

    /// Writes `parts` in one poll, with a flush after each part. Returns the received bytes and the number of writes.
    async fn send(parts: Vec<Vec<u8>>, max_write: usize, pipe: usize) -> (Vec<u8>, usize) {
        let (local, mut remote) = tokio::io::duplex(pipe);
        let writes = Rc::new(RefCell::new(0));
        let socket =
            BufferedSocket::new(Counting { stream: local, max_write, writes: Rc::clone(&writes) });
        let mut handle = socket.handle();
        let mut connection = Box::pin(async move {
            for part in parts {
                handle.write_all(&part).await?;
                handle.flush().await?;
            }
            handle.shutdown().await
        });
        let mut received = Vec::new();
        let (sent, read) = tokio::join!(
            run_buffered::<_, _, io::Error>(&socket, connection.as_mut()),
            remote.read_to_end(&mut received)
        );
        sent.expect("the write succeeds");
        read.expect("the read succeeds");
        assert!(socket.0.borrow().send_buf.bytes.capacity() == 0, "an idle socket holds no buffer");
        let count = *writes.borrow();
        (received, count)
    }

    #[tokio::test(flavor = "current_thread")]
    async fn frames_from_one_poll_are_sent_in_one_write() {
        let parts: Vec<Vec<u8>> = (0..100).map(|n| vec![n; 300]).collect();
        let (received, writes) = send(parts.clone(), usize::MAX, 1 << 20).await;
        assert_eq!((received, writes), (parts.concat(), 1));
    }

    #[tokio::test(flavor = "current_thread")]
    async fn partial_writes_preserve_the_byte_order() {
        let parts: Vec<Vec<u8>> = (0..40).map(|n| vec![n; 10_000]).collect();
        for (max_write, pipe) in [(usize::MAX, 777), (1000, 1 << 20), (77, 99)] {
            let (received, _) = send(parts.clone(), max_write, pipe).await;
            assert!(received == parts.concat(), "max write {max_write}, pipe {pipe}");
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn inner_stream_buffer_is_flushed_after_each_poll() {
        let (local, mut remote) = tokio::io::duplex(7);
        let socket = BufferedSocket::new(tokio::io::BufWriter::new(local));
        let mut handle = socket.handle();
        let mut connection = Box::pin(async move {
            handle.write_all(b"a longer answer").await?;
            std::future::pending::<io::Result<()>>().await
        });
        let mut response = [0; 15];
        tokio::select! {
            _ = run_buffered::<_, _, io::Error>(&socket, connection.as_mut()) => unreachable!("the connection future never completes"),
            read = remote.read_exact(&mut response) => assert_eq!(read.expect("the read succeeds"), 15),
        }
        assert_eq!(&response, b"a longer answer");
    }

    #[tokio::test(flavor = "current_thread")]
    async fn buffered_bytes_are_flushed_when_the_connection_is_pending() {
        let (local, mut remote) = tokio::io::duplex(1 << 20);
        let socket = BufferedSocket::new(local);
        let mut handle = socket.handle();
        let mut connection = Box::pin(async move {
            handle.write_all(b"answer").await?;
            std::future::pending::<io::Result<()>>().await
        });
        let mut response = [0; 6];
        tokio::select! {
            _ = run_buffered::<_, _, io::Error>(&socket, connection.as_mut()) => unreachable!("the connection future never completes"),
            read = remote.read_exact(&mut response) => assert_eq!(read.expect("the read succeeds"), 6),
        }
        assert_eq!(&response, b"answer");
    }

    /// Returns what stays charged once a socket has read `count` bytes after the call of `expect`.
    async fn read_charge(expect: fn(&BufferedSocket<io::Cursor<Vec<u8>>>), count: usize) -> usize {
        let budget = ConnectionBudget::new(64 << 20);
        let account = budget.open(None);
        let before = budget.used();
        let mut socket = BufferedSocket::with_account(io::Cursor::new(vec![0; count]), &account);
        expect(&socket);
        socket.read_exact(&mut vec![0; count]).await.expect("the read succeeds");
        socket.expect_message(false);
        budget.used() - before
    }

    #[tokio::test(flavor = "current_thread")]
    async fn body_that_arrives_with_its_head_is_charged_without_copies() {
        assert_eq!(read_charge(BufferedSocket::expect_head, 30 << 10).await, 60 << 10);
    }

    #[tokio::test(flavor = "current_thread")]
    async fn long_heads_and_other_messages_are_charged_with_their_copies() {
        assert_eq!(read_charge(BufferedSocket::expect_head, 130 << 10).await, 860 << 10);
        assert_eq!(read_charge(|socket| socket.expect_message(true), 30 << 10).await, 240 << 10);
    }

    #[tokio::test(flavor = "current_thread")]
    async fn socket_is_charged_for_its_buffers_only_while_it_is_blocked() {
        let budget = ConnectionBudget::new(64 << 20);
        let account = budget.open(None);
        let before = budget.used();
        let (local, mut remote) = tokio::io::duplex(1);
        let mut socket = BufferedSocket::with_account(local, &account);
        socket.write_all(b"ab").await.expect("the bytes are buffered");
        let mut cx = Context::from_waker(std::task::Waker::noop());
        assert!(socket.0.borrow_mut().poll_flush_all(&mut cx).is_pending());
        assert_eq!(budget.used() - before, 192 << 10);
        remote.read_u8().await.expect("the read succeeds");
        assert!(socket.0.borrow_mut().poll_flush_all(&mut cx).is_ready());
        assert_eq!(budget.used(), before);
    }
}

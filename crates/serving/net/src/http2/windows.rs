//! Gives each stream a small initial window, and the full window once the server continues reading.
//!
//! The body of a request that is waiting for memory must remain at the client, which calls for a small window. A
//! request that is being read must not need a round trip for each small window. h2 supports only one window size for
//! all streams, so h2 is configured with [`LIBRARY_WINDOW`], and this module changes the size that is announced to the
//! client. The module lowers the size in the first SETTINGS frame, and later raises a stream's window to
//! [`FULL_WINDOW`] with a WINDOW_UPDATE. [`WideWindows`] can enlarge the windows of all streams of a connection.
//!
//! Invariant: the client's window is never larger than h2 believes it to be.

use std::collections::BTreeSet;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::BufMut as _;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::io::AsyncWrite;

use super::frame_header::FRAME_HEADER_LEN;
use super::wide_windows::{EXTRA_WINDOW, WideWindows};

/// The window of a stream that the server is reading.
const FULL_WINDOW: u32 = 1 << 20;
/// The window that h2 is configured with: the full window, plus the extra for wide windows.
pub(super) const LIBRARY_WINDOW: u32 = FULL_WINDOW + EXTRA_WINDOW;
const _: () = assert!(
    LIBRARY_WINDOW / 3 < FULL_WINDOW,
    "h2 enlarges a window only when a third of it has been read"
);
/// Maximum number of requests that can wait for memory after filling their initial window. The connection window has
/// room for all these requests, so they do not block other streams.
pub const WAITING_REQUESTS_MAX: usize = 4096;
const INITIAL_WINDOW_MIN: usize = 16 << 10;
const INITIAL_WINDOW_MAX: usize = 320 << 10;

const SETTING_BYTES: usize = 6;
const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];
/// The length, type and flags of a WINDOW_UPDATE frame.
const WINDOW_UPDATE: [u8; 5] = [0, 0, 4, 8, 0];
/// The header of a SETTINGS frame with one setting.
const SETTINGS: [u8; FRAME_HEADER_LEN] = [0, 0, 6, 4, 0, 0, 0, 0, 0];

/// Returns the initial window of a stream, sized so that all waiting requests fit into a quarter of the memory limit.
pub(super) fn initial_window(memory_limit: Option<usize>) -> u32 {
    let part = memory_limit.map_or(INITIAL_WINDOW_MAX, |limit| limit / 4 / WAITING_REQUESTS_MAX);
    part.clamp(INITIAL_WINDOW_MIN, INITIAL_WINDOW_MAX) as u32
}

/// Queues the streams of one connection that need their full window, and tracks the abandoned streams.
#[derive(Debug, Clone, Default)]
pub(super) struct WindowOpener(Arc<Mutex<PendingUpdates>>);

#[derive(Debug, Default)]
struct PendingUpdates {
    streams: Vec<u32>,
    abandoned: AbandonedStreams,
    wide: WideWindows,
    connection: Option<Waker>,
}

impl WindowOpener {
    pub(super) fn abandoned(&self) -> MappedMutexGuard<'_, AbandonedStreams> {
        MutexGuard::map(self.0.lock(), |pending| &mut pending.abandoned)
    }

    pub(super) fn wide(&self) -> MappedMutexGuard<'_, WideWindows> {
        MutexGuard::map(self.0.lock(), |pending| &mut pending.wide)
    }

    /// Records a change in one stream's number of unread bytes, and wakes the connection's task if necessary.
    pub(super) fn on_unread(&self, before: usize, now: usize) {
        let mut pending = self.0.lock();
        if pending.wide.on_unread(before, now)
            && let Some(connection) = &pending.connection
        {
            connection.wake_by_ref();
        }
    }

    /// Queues a stream to receive its full window. Must be called at most once per stream.
    pub(super) fn open(&self, stream: u32) {
        let mut pending = self.0.lock();
        pending.streams.push(stream);
        if let Some(connection) = pending.connection.take() {
            connection.wake();
        }
    }
}

/// The frames that this module inserts between h2's frames.
pub(super) struct Windows {
    first: u32,
    pub(super) opener: WindowOpener,
    has_settings: bool,
    unwritten: Vec<u8>,
}

impl Windows {
    pub(super) const fn new(first: u32, opener: WindowOpener) -> Self {
        Self { first, opener, has_settings: false, unwritten: Vec::new() }
    }

    /// Intercepts h2's first write, which is its SETTINGS frame, and lowers the initial window size in it. Returns the
    /// length of that write, or None for later writes.
    pub(super) fn take_settings(&mut self, slices: &[IoSlice<'_>]) -> Option<usize> {
        if std::mem::replace(&mut self.has_settings, true) {
            return None;
        }
        slices.iter().for_each(|slice| self.unwritten.put_slice(slice));
        let (settings, _) = self.unwritten[FRAME_HEADER_LEN..].as_chunks_mut::<SETTING_BYTES>();
        let window = settings.iter_mut().find(|setting| setting.starts_with(&INITIAL_WINDOW_SIZE));
        let window = window.expect("a server's first frame is SETTINGS");
        window[INITIAL_WINDOW_SIZE.len()..].copy_from_slice(&self.first.to_be_bytes());
        self.opener.wide().on_first_settings();
        Some(self.unwritten.len())
    }

    /// Queues the pending updates. Must be called when h2 flushes, because its output is then at a frame boundary.
    pub(super) fn add_updates(&mut self, cx: &mut Context<'_>) {
        let mut pending = self.opener.0.lock();
        pending.connection.get_or_insert_with(|| cx.waker().clone()).clone_from(cx.waker());
        let PendingUpdates { streams, abandoned, wide, .. } = &mut *pending;
        if let Some(window) = wide.take_change(cx) {
            self.unwritten.put_slice(&SETTINGS);
            self.unwritten.put_slice(&INITIAL_WINDOW_SIZE);
            self.unwritten.put_u32(window);
        }
        let refund = abandoned.take_refund().map(|bytes| (0, bytes));
        // No frame may follow the RST_STREAM of its stream (RFC 9113, 5.1).
        let open = streams.drain(..).filter(|stream| !abandoned.contains(*stream));
        for (stream, increment) in
            open.map(|stream| (stream, FULL_WINDOW - self.first)).chain(refund)
        {
            self.unwritten.put_slice(&WINDOW_UPDATE);
            self.unwritten.put_u32(stream);
            self.unwritten.put_u32(increment);
        }
    }

    /// Writes the inserted frames. Must complete before h2 writes again.
    pub(super) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        socket: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<io::Result<()>> {
        while !self.unwritten.is_empty() {
            match ready!(Pin::new(&mut *socket).poll_write(cx, &self.unwritten))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => drop(self.unwritten.drain(..written)),
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// Minimum number of recent streams that are remembered. Frames of older streams are passed to h2.
const ABANDONED_STREAMS_MAX: usize = 4096;
/// Frames below this size are discarded. h2 charges its budget only for payloads below 256 bytes, and padding can add
/// another 256 bytes.
const SMALL_FRAME_MAX: usize = 512;
/// Number of discarded bytes that triggers a WINDOW_UPDATE. The connection window is hundreds of times larger.
const REFUND_MIN: u32 = 16 << 10;

/// Tracks the streams of a connection that the server no longer reads.
///
/// h2 ignores the DATA frames of these streams, but charges each small frame to the connection's budget for small
/// frames, and never refunds the charge. The filter therefore discards these frames, and returns their flow-control
/// credit to the client in a WINDOW_UPDATE.
#[derive(Debug, Default)]
pub(super) struct AbandonedStreams {
    latest: BTreeSet<u32>,
    earlier: BTreeSet<u32>,
    discarded_bytes: u32,
}

impl AbandonedStreams {
    pub(super) fn insert(&mut self, stream: u32) {
        if self.latest.len() == ABANDONED_STREAMS_MAX {
            self.earlier = std::mem::take(&mut self.latest);
        }
        self.latest.insert(stream);
    }

    fn contains(&self, stream: u32) -> bool {
        self.latest.contains(&stream) || self.earlier.contains(&stream)
    }

    /// Whether a DATA frame of this length is to be discarded.
    pub(super) fn should_discard(&self, stream: u32, length: usize) -> bool {
        length < SMALL_FRAME_MAX && self.contains(stream)
    }

    pub(super) fn record_discarded(&mut self, length: usize) {
        self.discarded_bytes = self.discarded_bytes.saturating_add(length as u32);
    }

    /// Returns the increment for a connection-level WINDOW_UPDATE, once enough bytes have been discarded.
    fn take_refund(&mut self) -> Option<u32> {
        (self.discarded_bytes >= REFUND_MIN).then(|| std::mem::take(&mut self.discarded_bytes))
    }
}

//! Gives each stream a small window first, and the full one when the server reads on.
//!
//! A request that waits for memory has to stay with its client, and one that is read must not need a round trip for each
//! small window. The library has only one size for all streams. So it works with [`LIBRARY_WINDOW`], and this module changes what
//! the client is told: it lowers the size in the first SETTINGS frame, and later raises it to [`FULL_WINDOW`] with a
//! WINDOW_UPDATE. [`WideWindows`] can add to the windows of all streams of a connection.
//!
//! Invariant: the client's window is never larger than the library believes.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::BufMut as _;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::io::AsyncWrite;

use super::abandoned::AbandonedStreams;
use super::wide_windows::{EXTRA_WINDOW, WideWindows};

/// Bytes that a client may send on a stream that the server reads.
const FULL_WINDOW: u32 = 1 << 20;
/// The same with wide windows.
pub(super) const LIBRARY_WINDOW: u32 = FULL_WINDOW + EXTRA_WINDOW;
const _: () = assert!(
    LIBRARY_WINDOW / 3 < FULL_WINDOW,
    "the library enlarges a window only when a third of it has been read"
);
/// This many requests may wait after using up their initial window. The connection's window has capacity for all of
/// them, so that they block no other stream.
pub const WAITING_REQUESTS_MAX: usize = 4096;
const INITIAL_WINDOW_MIN: usize = 16 << 10;
const INITIAL_WINDOW_MAX: usize = 320 << 10;

const FRAME_HEADER_LEN: usize = 9;
const SETTING_BYTES: usize = 6;
const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];
/// The length, type and flags of a WINDOW_UPDATE frame.
const WINDOW_UPDATE: [u8; 5] = [0, 0, 4, 8, 0];
/// The header of a SETTINGS frame with one setting.
const SETTINGS: [u8; FRAME_HEADER_LEN] = [0, 0, 6, 4, 0, 0, 0, 0, 0];

/// The first window of a stream. Those of all waiting requests fit into a quarter of the memory limit.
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

    /// The unread bytes of one stream have changed.
    pub(super) fn on_unread(&self, before: usize, now: usize) {
        let mut pending = self.0.lock();
        if pending.wide.on_unread(before, now)
            && let Some(connection) = &pending.connection
        {
            connection.wake_by_ref();
        }
    }

    /// To be called at most once for a stream.
    pub(super) fn open(&self, stream: u32) {
        let mut pending = self.0.lock();
        pending.streams.push(stream);
        if let Some(connection) = pending.connection.take() {
            connection.wake();
        }
    }
}

/// The frames that this module writes between those of the library.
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

    /// Takes the library's first write, which is its SETTINGS frame, and returns its length. None for later writes.
    pub(super) fn take_settings(&mut self, slices: &[IoSlice<'_>]) -> Option<usize> {
        if std::mem::replace(&mut self.has_settings, true) {
            return None;
        }
        slices.iter().for_each(|slice| self.unwritten.put_slice(slice));
        let mut settings = self.unwritten[FRAME_HEADER_LEN..].chunks_exact_mut(SETTING_BYTES);
        let window = settings.find(|setting| setting.starts_with(&INITIAL_WINDOW_SIZE));
        let window = window.expect("a server begins with its settings");
        window[INITIAL_WINDOW_SIZE.len()..].copy_from_slice(&self.first.to_be_bytes());
        self.opener.wide().on_first_settings();
        Some(self.unwritten.len())
    }

    /// Adds the wanted updates. To be called when the library flushes, because it has written only whole frames then.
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

    /// Has to be ready before the library writes again.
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

//! Enlarges the stream windows of a high-latency client, so that it can send a large request without waiting for a
//! window update, as long as the server keeps up. The enlarged windows are called wide, and the normal windows narrow.
//!
//! ```text
//! narrow ──a large request was read, the round trip is slow, and a permit is free──> wide
//!    ^──────── half of the credit is unread, or no large request for a while ─────────┘
//! ```
//!
//! The credit is the maximum number of bytes that the connection window lets a client have in flight. While the stream
//! windows are wide, bytes that the server has received but not yet read count against the credit. While the stream
//! windows are narrow, these unread bytes do not count, so that waiting requests block no other stream.
//!
//! The credit would throttle a client that sends many concurrent requests, so such a connection is granted the maximum
//! connection window instead. A granted window cannot be revoked, so that connection's stream windows stay narrow from
//! then on.
//!
//! Each switch between narrow and wide is announced in a SETTINGS frame that is sent without h2's knowledge, so the
//! client's acknowledgement must be hidden from h2.
//!
//! Invariant: the SETTINGS frame that narrows the windows is sent before the client is granted credit for unread bytes.
//! Wide windows therefore increase a connection's memory use by at most the size of the credit, regardless of the
//! link's bandwidth-delay product.

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// Extra bytes in a wide window. This is the maximum request size with the default settings.
pub(super) const EXTRA_WINDOW: u32 = 3 << 19;
const CREDIT_MIN: usize = 4 << 20;
/// etcd's largest window.
const CREDIT_MAX: usize = 16 << 20;
/// The connection window tracks the unread bytes in steps of this size, because each change wakes the connection's
/// task.
const UNREAD_STEP: usize = 256 << 10;
/// Number of long-lived streams that are not counted as concurrent requests. A client usually has one watch stream and
/// one keep-alive stream, both of which send little data.
const LONG_STREAMS: usize = 2;
/// Connections with a shorter round-trip time than this never use wide windows.
const ROUND_TRIP_MIN: Duration = Duration::from_millis(5);
/// A connection releases its permit this long after its last large request.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// Maximum number of connections with wide windows. On other connections, a large request needs one more round trip.
const PERMITS_MAX: usize = 32;

/// Number of permits for wide windows that the connections of this process currently hold.
static PERMITS: AtomicUsize = AtomicUsize::new(0);

#[derive(Debug)]
struct Permit;

impl Permit {
    fn try_acquire(max: usize) -> Option<Self> {
        let in_use = PERMITS.fetch_add(1, Ordering::Relaxed);
        let permit = Self;
        (in_use < max).then_some(permit)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        PERMITS.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The state of one connection.
#[derive(Debug, Default)]
pub(super) struct WideWindows {
    narrow_window: u32,
    credit: usize,
    permits_max: usize,
    /// When h2's initial SETTINGS frame was sent. None once the client has acknowledged it.
    settings_sent_at: Option<Instant>,
    has_high_latency: bool,
    /// Number of bytes that have been received but not yet read by a service.
    unread: usize,
    /// Number of requests that arrived in several parts and still have a reader.
    open_requests: usize,
    /// Whether enough requests have ever been open at once to exhaust the credit.
    is_concurrent: bool,
    /// The time at which the windows become narrow again, or `None` if they should be narrow now.
    wide_until: Option<Instant>,
    /// The timer for `wide_until`. Only the connection's task creates it, because a body reader may be dropped after
    /// the runtime has shut down.
    idle_timer: Option<Pin<Box<Sleep>>>,
    permit: Option<Permit>,
    /// Whether the client was last told to use wide windows.
    is_wide: bool,
    unacknowledged: usize,
}

impl WideWindows {
    /// Creates the state of a connection. The credit and the number of permits are chosen so that all credits together
    /// fit into a sixteenth of the memory limit.
    pub(super) fn new(narrow_window: u32, memory_limit: Option<usize>) -> Self {
        let budget = memory_limit.unwrap_or(usize::MAX) / 16;
        let credit = (budget / 8).clamp(CREDIT_MIN, CREDIT_MAX);
        let permits_max = PERMITS_MAX.min(budget / credit);
        Self { narrow_window, credit, permits_max, ..Self::default() }
    }

    /// Returns the current limit on bytes that are unread or in flight.
    pub(super) const fn connection_window(&self) -> usize {
        if self.is_wide {
            self.credit
        } else if self.is_concurrent {
            usize::MAX
        } else {
            self.credit + self.unread - self.unread % UNREAD_STEP
        }
    }

    pub(super) fn on_first_settings(&mut self) {
        self.settings_sent_at = Some(Instant::now());
    }

    /// Records a SETTINGS acknowledgement. Returns true if it acknowledges a frame from this module, and false if it
    /// acknowledges h2's own SETTINGS frame.
    pub(super) fn take_acknowledgement(&mut self) -> bool {
        if let Some(sent_at) = self.settings_sent_at.take() {
            self.has_high_latency = sent_at.elapsed() >= ROUND_TRIP_MIN;
        }
        let is_for_update = self.unacknowledged > 0;
        self.unacknowledged -= usize::from(is_for_update);
        is_for_update
    }

    /// Records a change in one stream's number of unread bytes. Returns whether the connection's task must be woken.
    pub(super) fn on_unread(&mut self, before: usize, now: usize) -> bool {
        let window = self.connection_window();
        self.unread = self.unread + now - before;
        self.unread > self.credit / 2 && self.wide_until.take().is_some()
            || self.connection_window() > window
    }

    /// Records a new request whose body is still arriving. Returns whether the connection's task must be woken.
    pub(super) fn on_open(&mut self) -> bool {
        self.open_requests += 1;
        let has_changed = !self.is_concurrent
            && self.open_requests > self.credit / EXTRA_WINDOW as usize + LONG_STREAMS;
        if has_changed {
            self.is_concurrent = true;
            self.wide_until = None;
        }
        has_changed
    }

    /// Called when the reader of a request is dropped after reading `bytes`. Any window change is sent along with the
    /// response.
    pub(super) fn on_request(&mut self, bytes: usize) {
        self.open_requests -= 1;
        if self.has_high_latency
            && !self.is_concurrent
            && bytes > self.narrow_window as usize
            && self.unread < UNREAD_STEP
        {
            self.permit = self.permit.take().or_else(|| Permit::try_acquire(self.permits_max));
            self.wide_until = self.permit.is_some().then(|| Instant::now() + IDLE_TIMEOUT);
        }
    }

    /// The initial window to send in a SETTINGS frame, if it has changed.
    pub(super) fn take_change(&mut self, cx: &mut Context<'_>) -> Option<u32> {
        self.wide_until.take_if(|until| {
            let timer = self.idle_timer.get_or_insert_with(|| Box::pin(sleep_until(*until)));
            if timer.deadline() != *until {
                timer.as_mut().reset(*until);
            }
            timer.as_mut().poll(cx).is_ready()
        });
        if self.is_wide == self.wide_until.is_some() {
            if !self.is_wide && self.unread < UNREAD_STEP && self.unacknowledged == 0 {
                self.permit = None;
            }
            return None;
        }
        self.is_wide = !self.is_wide;
        self.unacknowledged += 1;
        // Wake the connection's task, so that its next poll updates the connection window.
        cx.waker().wake_by_ref();
        Some(self.narrow_window + if self.is_wide { EXTRA_WINDOW } else { 0 })
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    const NARROW: u32 = 1000;
    const WIDE: u32 = NARROW + EXTRA_WINDOW;

    async fn after_request(
        limit: Option<usize>,
        round_trip: Duration,
        bytes: usize,
    ) -> WideWindows {
        let mut windows = WideWindows::new(NARROW, limit);
        windows.on_first_settings();
        tokio::time::advance(round_trip).await;
        assert!(!windows.take_acknowledgement());
        assert!(!windows.on_open());
        windows.on_request(bytes);
        windows
    }

    fn change(windows: &mut WideWindows) -> Option<u32> {
        windows.take_change(&mut Context::from_waker(Waker::noop()))
    }

    #[tokio::test(start_paused = true)]
    async fn windows_widen_only_for_large_requests_on_a_high_latency_connection() {
        assert_eq!(change(&mut after_request(None, ROUND_TRIP_MIN / 2, 2000).await), None);
        assert_eq!(change(&mut after_request(None, ROUND_TRIP_MIN, 1000).await), None);
        let mut windows = after_request(None, ROUND_TRIP_MIN, 2000).await;
        assert_eq!([change(&mut windows), change(&mut windows)], [Some(WIDE), None]);
        let one_permit = Some(16 * CREDIT_MIN);
        assert_eq!(change(&mut after_request(one_permit, ROUND_TRIP_MIN, 2000).await), None);
        tokio::time::sleep(2 * IDLE_TIMEOUT).await;
        assert_eq!([change(&mut windows), change(&mut windows)], [Some(NARROW), None]);
        assert!(windows.permit.is_some(), "the client may still use its wide windows");
        assert_eq!((0..9).filter(|_| windows.take_acknowledgement()).count(), 2);
        assert!(change(&mut windows).is_none() && windows.permit.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn unread_bytes_enlarge_the_connection_window_only_after_stream_windows_narrow() {
        let mut windows = after_request(None, ROUND_TRIP_MIN, 2000).await;
        assert_eq!(change(&mut windows), Some(WIDE));
        assert!(!windows.on_unread(0, CREDIT_MAX / 2) && windows.on_unread(0, CREDIT_MAX / 2));
        windows.on_open();
        windows.on_request(2000);
        assert_eq!(windows.connection_window(), CREDIT_MAX);
        assert_eq!(change(&mut windows), Some(NARROW));
        assert_eq!(windows.connection_window(), 2 * CREDIT_MAX);
        assert!(windows.on_unread(0, UNREAD_STEP));
    }

    #[tokio::test(start_paused = true)]
    async fn stream_windows_stay_narrow_while_many_streams_are_open() {
        let mut windows = after_request(None, ROUND_TRIP_MIN, 2000).await;
        assert_eq!(change(&mut windows), Some(WIDE));
        assert_eq!((0..100).filter(|_| windows.on_open()).count(), 1);
        assert_eq!(windows.connection_window(), CREDIT_MAX);
        assert_eq!(change(&mut windows), Some(NARROW));
        (0..100).for_each(|_| windows.on_request(2000));
        assert_eq!((change(&mut windows), windows.connection_window()), (None, usize::MAX));
    }
}

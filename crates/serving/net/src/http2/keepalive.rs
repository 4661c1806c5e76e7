//! Pings idle clients, and closes the connection if a client does not respond.

use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use h2::{Ping, PingPong};
use tokio::time::{Instant, Sleep};

/// When the client last sent something.
pub(super) type LastReceived = Rc<Cell<Instant>>;

/// Pings an idle client, and detects when the ping times out.
pub(super) struct KeepAlive {
    interval: Duration,
    timeout: Duration,
    pings: PingPong,
    last_received: LastReceived,
    timer: Pin<Box<Sleep>>,
    /// When the outstanding ping was sent, if there is one.
    ping_sent_at: Option<Instant>,
}

impl KeepAlive {
    pub(super) fn new(
        interval: Duration,
        timeout: Duration,
        pings: PingPong,
        last_received: LastReceived,
    ) -> Self {
        let timer =
            Box::pin(tokio::time::sleep_until(deadline_after(last_received.get(), interval)));
        Self { interval, timeout, pings, last_received, timer, ping_sent_at: None }
    }

    /// Returns `Ready` when the client has timed out. Any received bytes show that the client is alive, because the
    /// ping acknowledgement may be queued behind them.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            if self.ping_sent_at.is_some() && self.pings.poll_pong(cx).is_ready() {
                self.ping_sent_at = None;
                self.timer.as_mut().reset(deadline_after(self.last_received.get(), self.interval));
            }
            ready!(self.timer.as_mut().poll(cx));
            let last_received = self.last_received.get();
            match self.ping_sent_at {
                Some(ping_sent_at) if last_received <= ping_sent_at => return Poll::Ready(()),
                Some(_) => self.timer.as_mut().reset(deadline_after(last_received, self.timeout)),
                None if last_received.elapsed() < self.interval => {
                    self.timer.as_mut().reset(deadline_after(last_received, self.interval));
                }
                None => {
                    // This fails only if the connection has ended.
                    let _ = self.pings.send_ping(Ping::opaque());
                    self.ping_sent_at = Some(Instant::now());
                    self.timer.as_mut().reset(deadline_after(Instant::now(), self.timeout));
                }
            }
        }
    }
}

/// Adds a duration. On overflow, returns a time in the far future.
fn deadline_after(instant: Instant, duration: Duration) -> Instant {
    const FAR_FUTURE: Duration = Duration::from_secs(86_400 * 365);
    instant + duration.min(FAR_FUTURE)
}

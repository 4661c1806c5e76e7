//! Pings silent clients, and closes the connections of those that do not answer.

use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use h2::{Ping, PingPong};
use tokio::time::{Instant, Sleep};

/// When the client last sent something.
pub(super) type Heard = Rc<Cell<Instant>>;

/// Pings a silent client, and reports if it does not answer in time.
pub(super) struct KeepAlive {
    interval: Duration,
    timeout: Duration,
    pings: PingPong,
    heard: Heard,
    timer: Pin<Box<Sleep>>,
    /// When the ping was sent, if it is not answered yet.
    asked: Option<Instant>,
}

impl KeepAlive {
    pub(super) fn new(
        interval: Duration,
        timeout: Duration,
        pings: PingPong,
        heard: Heard,
    ) -> Self {
        let timer = Box::pin(tokio::time::sleep_until(after(heard.get(), interval)));
        Self { interval, timeout, pings, heard, timer, asked: None }
    }

    /// Ready when the client is gone. Any bytes from the client count as a response, because the real response may wait
    /// behind them.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            if self.asked.is_some() && self.pings.poll_pong(cx).is_ready() {
                self.asked = None;
                self.timer.as_mut().reset(after(self.heard.get(), self.interval));
            }
            ready!(self.timer.as_mut().poll(cx));
            let heard = self.heard.get();
            match self.asked {
                Some(asked) if heard <= asked => return Poll::Ready(()),
                Some(_) => self.timer.as_mut().reset(after(heard, self.timeout)),
                None if heard.elapsed() < self.interval => {
                    self.timer.as_mut().reset(after(heard, self.interval));
                }
                None => {
                    // This fails only if the connection has ended.
                    let _ = self.pings.send_ping(Ping::opaque());
                    self.asked = Some(Instant::now());
                    self.timer.as_mut().reset(after(Instant::now(), self.timeout));
                }
            }
        }
    }
}

/// Adds a duration. On overflow, returns a time in the far future.
fn after(instant: Instant, duration: Duration) -> Instant {
    const FAR: Duration = Duration::from_secs(86_400 * 365);
    instant + duration.min(FAR)
}

//! The backoff schedule for reconnecting a raft stream.
//!
//! The first attempts after a stream ends follow each other quickly, so that a dead leader is detected within
//! milliseconds. The number of quick attempts is limited, because a proxy in front of the dead peer has to handle each
//! attempt.

use std::time::Duration;

/// The steady-state interval between connection attempts, as in etcd.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// A peer counts as down once it has refused connections for this long. A proxy that is shutting down has closed all
/// its connections by then.
pub(crate) const DOWN_AFTER: Duration = Duration::from_millis(10);
/// The initial backoff after a stream ends. It is multiplied by `BACKOFF_FACTOR` after each attempt, up to
/// [`RETRY_INTERVAL`].
const FIRST_BACKOFF: Duration = Duration::from_millis(4);
const BACKOFF_FACTOR: u32 = 3;
/// The interval between attempts after a peer has refused a connection, until the peer is confirmed to be down. After
/// `CONFIRMATIONS_MAX` such attempts, the normal backoff applies.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(5);
const CONFIRMATIONS_MAX: u32 = 10;

/// The backoff state for reconnecting one stream.
#[derive(Debug)]
pub(crate) struct Redial {
    backoff: Duration,
    confirmations_left: u32,
}

impl Default for Redial {
    fn default() -> Self {
        Self { backoff: RETRY_INTERVAL, confirmations_left: 0 }
    }
}

impl Redial {
    /// The schedule after a working stream has ended. The first attempt follows immediately.
    pub(crate) const fn after_stream() -> Self {
        Self { backoff: Duration::ZERO, confirmations_left: CONFIRMATIONS_MAX }
    }

    /// The time from the start of the last attempt to the next one. `may_be_down` means that the last attempt was
    /// refused, but the peer does not count as down yet.
    pub(crate) fn next_pause(&mut self, may_be_down: bool) -> Duration {
        let backoff = self.backoff;
        self.backoff = (backoff * BACKOFF_FACTOR).clamp(FIRST_BACKOFF, RETRY_INTERVAL);
        if may_be_down && self.confirmations_left > 0 {
            self.confirmations_left -= 1;
            return CONFIRM_INTERVAL;
        }
        backoff
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The times of the attempts, in milliseconds after the end of a stream.
    fn attempt_times<const N: usize>(may_be_down: [bool; N]) -> [u128; N] {
        let mut redial = Redial::after_stream();
        let mut elapsed = Duration::ZERO;
        may_be_down.map(|may_be_down| {
            elapsed += redial.next_pause(may_be_down);
            elapsed.as_millis()
        })
    }

    #[test]
    fn redials_back_off_to_the_retry_interval() {
        assert_eq!(attempt_times([false; 6]), [0, 4, 16, 52, 152, 252]);
        assert_eq!(Redial::default().next_pause(true), RETRY_INTERVAL);
    }

    #[test]
    fn refused_connection_is_retried_quickly_for_a_limited_time() {
        assert_eq!(attempt_times([false, true, true, false, false]), [0, 5, 10, 46, 146]);
        assert_eq!(
            attempt_times([false, false, false, true, true, false]),
            [0, 4, 16, 21, 26, 126]
        );
        assert_eq!(attempt_times([true; 12])[9..], [50, 150, 250]);
    }
}

//! The clock on which a member bases all its decisions.
//!
//! The member uses tokio's clock, so async timers agree with it. In a server, tokio uses the system's monotonic clock.
//! The simulation pauses tokio's clock, and thereby controls time for all parts of a member.

use std::time::{Duration, Instant};

/// The current time.
pub fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// The time since `earlier`.
pub fn since(earlier: Instant) -> Duration {
    now().saturating_duration_since(earlier)
}

/// The shared schedule of periodic jobs, so that an idle thread wakes up once for all of them.
#[derive(Debug, Clone, Copy)]
pub struct JobTicker {
    pub(crate) first: Instant,
}

impl JobTicker {
    const INTERVAL: Duration = Duration::from_millis(400);

    /// The time of the next tick.
    pub fn next_tick(self) -> tokio::time::Instant {
        self.last_tick_within(Self::INTERVAL)
    }

    /// Returns the last tick that occurs within `limit` from now, or the end of that period if it contains no tick.
    pub(crate) fn last_tick_within(self, limit: Duration) -> tokio::time::Instant {
        let latest = now() + limit;
        let since_tick = (latest - self.first).as_nanos() % Self::INTERVAL.as_nanos();
        let since_tick = Duration::from_nanos(since_tick as u64);
        let latest = tokio::time::Instant::from(latest);
        if since_tick < limit { latest - since_tick } else { latest }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn job_wakes_at_the_last_shared_tick_within_its_limit() {
        let ticker = JobTicker { first: now() };
        for (limit, wakes_at) in
            [(400, 400), (100, 500), (400, 800), (1000, 1600), (399, 1999), (100, 2000)]
        {
            tokio::time::sleep_until(ticker.last_tick_within(Duration::from_millis(limit))).await;
            assert_eq!(since(ticker.first), Duration::from_millis(wakes_at));
        }
    }
}

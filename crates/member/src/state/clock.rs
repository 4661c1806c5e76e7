//! The clock from which a member makes all its decisions.
//!
//! It is tokio's clock, so timers of async code agree with it. In a server that is the monotonic clock of the system.
//! The simulation pauses tokio's clock, and so chooses the time of all parts of a member.

use std::time::{Duration, Instant};

/// The present time.
pub fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// The time since `earlier`.
pub fn since(earlier: Instant) -> Duration {
    now().saturating_duration_since(earlier)
}

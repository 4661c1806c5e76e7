//! Detects pauses of the process, such as SIGSTOP or a frozen virtual machine, from the gaps between raft's ticks.
//!
//! Requests that are read right after a pause may have waited in their sockets for the entire pause. A network thread
//! can read these requests before the raft thread runs again, so an overdue tick counts as a pause too.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The raft thread records its ticks here, and the network threads read them.
#[derive(Debug, Default)]
pub(crate) struct PauseDetector(Mutex<Ticks>);

#[derive(Debug, Default)]
struct Ticks {
    last: Option<Instant>,
    /// The time until which the last pause counts as recent.
    recent_until: Option<Instant>,
}

impl PauseDetector {
    /// Records a tick that comes `gap` after the previous one. A gap above `limit` is a pause, which stays recent for
    /// another `limit`.
    pub(crate) fn record_tick(&self, now: Instant, gap: Duration, limit: Duration) {
        let mut ticks = self.0.lock();
        let previous = ticks.last.replace(now);
        if previous.is_some() && gap > limit {
            ticks.recent_until = Some(now + limit);
        }
    }

    /// Forgets all ticks. A single member does not tick, so the time until it has a peer again is not a pause.
    pub(crate) fn reset(&self) {
        *self.0.lock() = Ticks::default();
    }

    /// Whether the process has just been paused for more than `limit`.
    pub(crate) fn has_just_resumed(&self, now: Instant, limit: Duration) -> bool {
        let ticks = self.0.lock();
        ticks.last.is_some_and(|last| now > last + limit)
            || ticks.recent_until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_millis(500);

    #[test]
    fn pause_is_detected_until_shortly_after_the_next_tick() {
        let detector = PauseDetector::default();
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        assert!(!detector.has_just_resumed(at(9000), LIMIT), "raft has not ticked yet");
        detector.record_tick(at(500), LIMIT, LIMIT);
        assert!(!detector.has_just_resumed(at(500), LIMIT), "the gap is within the limit");
        assert!(!detector.has_just_resumed(at(1000), LIMIT));
        assert!(detector.has_just_resumed(at(1500), LIMIT), "the tick is overdue");
        detector.record_tick(at(1500), 2 * LIMIT, LIMIT);
        detector.record_tick(at(1900), LIMIT / 5, LIMIT);
        assert!(detector.has_just_resumed(at(1950), LIMIT));
        assert!(!detector.has_just_resumed(at(2000), LIMIT));
    }

    #[test]
    fn tick_gap_after_a_reset_is_not_a_pause() {
        let detector = PauseDetector::default();
        let start = Instant::now();
        detector.record_tick(start, LIMIT / 5, LIMIT);
        detector.reset();
        let later = start + 10 * LIMIT;
        assert!(!detector.has_just_resumed(later, LIMIT), "before the next tick");
        detector.record_tick(later, 10 * LIMIT, LIMIT);
        assert!(!detector.has_just_resumed(later, LIMIT), "after the next tick");
    }
}

//! Detects when the database file is slow to read.
//!
//! Small reads normally run on the network thread, where a slow read delays other requests such as lease renewals.
//! After a slow read, small reads therefore run on the read pool for a while.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// A small read that takes this long has waited for the disk.
const SLOW_THRESHOLD: Duration = Duration::from_millis(40);
/// The corresponding threshold while the page cache is known to be cold.
const COLD_THRESHOLD: Duration = Duration::from_micros(500);

/// For this long after a slow read, small reads do not run on a network thread.
const COOLDOWN: Duration = Duration::from_secs(5);

/// Tracks whether a read has been slow recently.
#[derive(Debug)]
pub(crate) struct SlowReads {
    since: Instant,
    /// The end of the cooldown, in milliseconds after `since`.
    until: AtomicU64,
}

impl SlowReads {
    pub(crate) fn new() -> Self {
        Self { since: Instant::now(), until: AtomicU64::new(0) }
    }

    /// Called after a small read that began at `started`.
    pub(super) fn record(&self, started: Instant) {
        self.record_between(started, Instant::now());
    }

    /// Like [`Self::record`], but while the page cache is cold, a single ordinary disk read counts as slow.
    pub(super) fn record_with_cache(&self, started: Instant, is_cold: impl FnOnce() -> bool) {
        let ended = Instant::now();
        if ended - started >= COLD_THRESHOLD && is_cold() {
            self.until.store(self.millis(ended + COOLDOWN), Ordering::Relaxed);
        }
        self.record_between(started, ended);
    }

    fn record_between(&self, started: Instant, ended: Instant) {
        if ended - started >= SLOW_THRESHOLD {
            self.until.store(self.millis(ended + COOLDOWN), Ordering::Relaxed);
        }
    }

    pub(super) fn are_recent(&self, now: Instant) -> bool {
        self.millis(now) < self.until.load(Ordering::Relaxed)
    }

    fn millis(&self, at: Instant) -> u64 {
        (at - self.since).as_millis() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_read_counts_as_recent_until_the_cooldown_ends() {
        let reads = SlowReads::new();
        let now = Instant::now();
        reads.record_between(now, now + SLOW_THRESHOLD / 2);
        assert!(!reads.are_recent(now + SLOW_THRESHOLD));
        reads.record_between(now, now + SLOW_THRESHOLD);
        assert!(reads.are_recent(now + COOLDOWN));
        assert!(!reads.are_recent(now + SLOW_THRESHOLD + COOLDOWN));
    }
}

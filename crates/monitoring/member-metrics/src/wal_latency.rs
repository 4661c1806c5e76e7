//! Tracks the current WAL latency. A histogram cannot do this, because it accumulates samples since startup and never
//! shows an fsync that hangs.

use std::time::{Duration, Instant};

use etched_prometheus::Family;
use parking_lot::Mutex;

use crate::recent::RecentDurations;

/// The start time of the WAL write in progress, and the durations of the most recent fsyncs.
#[derive(Debug, Default)]
pub struct WalLatency {
    writing_since: Mutex<Option<Instant>>,
    syncs: RecentDurations,
}

impl WalLatency {
    /// Records the start of a write. This is called both when the write is queued and when it starts, and the earlier
    /// time is used.
    pub fn begin_write(&self, now: Instant) {
        self.writing_since.lock().get_or_insert(now);
    }

    pub fn end_write(&self, now: Instant, syncs: &[Duration]) {
        *self.writing_since.lock() = None;
        for took in syncs {
            self.syncs.observe(now, *took);
        }
    }

    /// Returns how long the current write has been running, or zero if there is none.
    pub fn write_pending(&self, now: Instant) -> Duration {
        self.writing_since.lock().map_or(Duration::ZERO, |since| now.duration_since(since))
    }

    /// Returns the median duration of the most recent fsyncs.
    pub fn recent_sync(&self, now: Instant) -> Option<Duration> {
        self.syncs.median(now)
    }

    pub fn render(&self, text: &mut String, now: Instant) {
        let pending = self.write_pending(now);
        let help = "How long the current WAL write and fsync have been running.";
        Family::new(text, "etched_wal_write_pending_seconds", "gauge", help)
            .sample("", pending.as_secs_f64());
        if let Some(median) = self.recent_sync(now) {
            let help = "Median duration of the most recent WAL fsyncs.";
            Family::new(text, "etched_wal_recent_sync_seconds", "gauge", help)
                .sample("", median.as_secs_f64());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recent::{AGE_MAX, SAMPLES_MAX};

    #[test]
    fn slow_fsync_is_reported_until_the_disk_is_fast_or_idle() {
        let times = WalLatency::default();
        let now = Instant::now();
        let exports = |after: Duration, line: &str| {
            let mut text = String::new();
            times.render(&mut text, now + after);
            text.contains(line)
        };
        times.begin_write(now);
        assert!(exports(AGE_MAX, "pending_seconds 20\n"));
        times.end_write(now, &[Duration::from_secs(1); SAMPLES_MAX]);
        assert!(exports(AGE_MAX, "pending_seconds 0\n"));
        assert!(exports(Duration::ZERO, "sync_seconds 1\n") && !exports(AGE_MAX, "sync_seconds"));
        times.end_write(now, &[Duration::from_millis(1); 5]);
        assert!(exports(Duration::ZERO, "sync_seconds 0.001\n"));
    }
}

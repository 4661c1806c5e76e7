//! The present speed of the write-ahead log. A histogram counts since the start, and lacks a sync that never ends.

use std::time::{Duration, Instant};

use etched_exposition::Family;
use parking_lot::Mutex;

/// The median is of so many syncs. An older one is overwritten.
const SYNCS: usize = 9;
/// One slow sync says little about a disk.
const SYNCS_MIN: usize = 3;
/// A sync counts for so long, so that an idle member forgets a fault that has passed.
const RECENT: Duration = Duration::from_secs(20);

/// The write in progress, and the last syncs.
#[derive(Debug, Default)]
pub struct LogTimes(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    writing_since: Option<Instant>,
    /// The end and the duration of each, the newest first.
    syncs: [Option<(Instant, Duration)>; SYNCS],
}

impl LogTimes {
    /// Called when a write is queued, and when it starts. The earlier time counts.
    pub fn begin_write(&self, now: Instant) {
        self.0.lock().writing_since.get_or_insert(now);
    }

    pub fn end_write(&self, now: Instant, syncs: &[Duration]) {
        let mut state = self.0.lock();
        state.writing_since = None;
        for took in syncs {
            state.syncs.rotate_right(1);
            state.syncs[0] = Some((now, *took));
        }
    }

    pub fn render(&self, text: &mut String, now: Instant) {
        let State { writing_since, syncs } = *self.0.lock();
        let pending = writing_since.map_or(Duration::ZERO, |since| now.duration_since(since));
        let help = "For how long the current write and sync of the log has run.";
        Family::new(text, "etched_wal_write_pending_seconds", "gauge", help)
            .sample("", pending.as_secs_f64());
        let recent = syncs.iter().flatten().filter(|(end, _)| now.duration_since(*end) < RECENT);
        let mut recent: Vec<_> = recent.map(|(_, took)| *took).collect();
        recent.sort();
        if recent.len() >= SYNCS_MIN {
            let help = "The median of the last syncs of the log.";
            Family::new(text, "etched_wal_recent_sync_seconds", "gauge", help)
                .sample("", recent[recent.len() / 2].as_secs_f64());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_disk_shows_until_it_is_fast_again_or_idle() {
        let (times, now) = (LogTimes::default(), Instant::now());
        let shows = |after: Duration, line: &str| {
            let mut text = String::new();
            times.render(&mut text, now + after);
            text.contains(line)
        };
        times.begin_write(now);
        assert!(shows(RECENT, "pending_seconds 20\n"));
        times.end_write(now, &[Duration::from_secs(1); SYNCS]);
        assert!(shows(RECENT, "pending_seconds 0\n"));
        assert!(shows(Duration::ZERO, "sync_seconds 1\n") && !shows(RECENT, "sync_seconds"));
        times.end_write(now, &[Duration::from_millis(1); 5]);
        assert!(shows(Duration::ZERO, "sync_seconds 0.001\n"));
    }
}

//! Computes the median of the last few durations. Unlike a histogram that accumulates since startup, this median
//! reflects current conditions.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Number of samples kept. A new sample replaces the oldest.
pub(crate) const SAMPLES_MAX: usize = 9;
/// Minimum number of samples for a median, because a single slow sample is not significant.
const SAMPLES_MIN: usize = 3;
/// Samples older than this are ignored, so that an idle member stops reporting a fault that has ended.
pub(crate) const AGE_MAX: Duration = Duration::from_secs(20);

/// The time and the value of each sample, the newest first.
#[derive(Debug, Default)]
pub struct RecentDurations(Mutex<[Option<(Instant, Duration)>; SAMPLES_MAX]>);

impl RecentDurations {
    pub fn observe(&self, now: Instant, duration: Duration) {
        let mut samples = self.0.lock();
        samples.rotate_right(1);
        samples[0] = Some((now, duration));
    }

    pub fn median(&self, now: Instant) -> Option<Duration> {
        let samples = *self.0.lock();
        let recent = samples.iter().flatten().filter(|(at, _)| now.duration_since(*at) < AGE_MAX);
        let mut recent: Vec<_> = recent.map(|(_, duration)| *duration).collect();
        recent.sort();
        (recent.len() >= SAMPLES_MIN).then(|| recent[recent.len() / 2])
    }
}

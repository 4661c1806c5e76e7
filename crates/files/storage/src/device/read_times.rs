//! Detects page cache misses from read latency. A false positive only costs some unnecessary reads.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// A page cache hit takes much less than this duration plus one nanosecond per byte.
const MISS: Duration = Duration::from_micros(40);
/// A miss adds this much to the score, and a hit subtracts one.
const MISS_SCORE: u64 = 32;
/// Score at which the cache counts as cold. It is high enough that occasional thread preemption does not reach it.
const COLD_SCORE: u64 = 8 * MISS_SCORE;
/// How long the cache is considered cold after the score is reached.
const COLD_TIME: Duration = Duration::from_secs(30);

/// Tracks read latency to estimate whether the page cache is cold. Concurrent reads may lose updates of the score.
#[derive(Debug)]
pub(crate) struct ReadTimes {
    since: Instant,
    misses: AtomicU64,
    score: AtomicU64,
    /// Time until which the cache counts as cold, in seconds after `since`.
    cold_until: AtomicU64,
    /// Whether the whole file is being read in order.
    pub(crate) is_preloading: AtomicBool,
}

impl ReadTimes {
    pub(super) fn new() -> Self {
        let (misses, score, cold_until, is_preloading) = Default::default();
        Self { since: Instant::now(), misses, score, cold_until, is_preloading }
    }

    pub(crate) fn note(&self, bytes: usize, started: Instant, ended: Instant) {
        let score = self.score.load(Relaxed);
        if ended - started >= MISS + Duration::from_nanos(bytes as u64) {
            self.misses.fetch_add(1, Relaxed);
            self.score.store(COLD_SCORE.min(score + MISS_SCORE), Relaxed);
            if score + MISS_SCORE >= COLD_SCORE {
                self.cold_until.store((ended - self.since + COLD_TIME).as_secs(), Relaxed);
            }
        } else if score > 0 {
            self.score.store(score - 1, Relaxed);
        }
    }

    pub(crate) fn misses(&self) -> u64 {
        self.misses.load(Relaxed)
    }

    pub(crate) fn is_cold(&self) -> bool {
        self.is_preloading.load(Relaxed) || self.is_cold_at(Instant::now())
    }

    fn is_cold_at(&self, now: Instant) -> bool {
        (now - self.since).as_secs() < self.cold_until.load(Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_counts_as_cold_for_a_while_after_frequent_misses() {
        for (hits, is_cold) in [(0, true), (10, true), (100, false)] {
            let times = ReadTimes::new();
            let now = Instant::now();
            for _ in 0..20 {
                times.note(4096, now, now + 2 * MISS);
                (0..hits).for_each(|_| times.note(1 << 20, now, now + 2 * MISS));
            }
            assert_eq!((times.misses(), times.is_cold_at(now)), (20, is_cold));
            assert!(!times.is_cold_at(now + 2 * COLD_TIME));
        }
    }
}

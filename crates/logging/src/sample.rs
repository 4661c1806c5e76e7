//! Samples the log: drops some lines when the same message repeats often.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::Level;

/// In each second, the first `INITIAL` lines with the same level and message are written. After that, one in every
/// `THEREAFTER` such lines is written.
const INITIAL: u64 = 100;
const THEREAFTER: u64 = 100;
const PERIOD: Duration = Duration::from_secs(1);

/// Number of counters per level. Messages that hash to the same slot are counted together, which matters only in a
/// flood.
const SLOTS: usize = 512;

/// Counts lines by level and message. As in zap, concurrent calls can make a count slightly inaccurate.
pub(super) struct Sampler {
    slots: Vec<Slot>,
}

#[derive(Default)]
struct Slot {
    /// When the current sampling period ends, in nanoseconds since the subscriber started.
    expires_at: AtomicU64,
    count: AtomicU64,
}

impl Sampler {
    pub(super) fn new() -> Self {
        let slots = std::iter::repeat_with(Slot::default);
        Self { slots: slots.take(SLOTS * 6).collect() }
    }

    /// Returns whether a line should be written. `now` is the time since the subscriber started.
    pub(super) fn should_log(&self, level: Level, message: &str, now: Duration) -> bool {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(message) as usize % SLOTS;
        let slot = &self.slots[level as usize * SLOTS + hash];
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        if slot.expires_at.load(Ordering::Relaxed) <= nanos(now) {
            slot.expires_at.store(nanos(now + PERIOD), Ordering::Relaxed);
            slot.count.store(1, Ordering::Relaxed);
            return true;
        }
        let count = slot.count.fetch_add(1, Ordering::Relaxed) + 1;
        count <= INITIAL || (count - INITIAL).is_multiple_of(THEREAFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_messages_are_sampled_per_second() {
        let sampler = Sampler::new();
        let admitted =
            |now| (0..1000).filter(|_| sampler.should_log(Level::Info, "again", now)).count();
        assert_eq!(admitted(Duration::from_millis(5)), 100 + 9);
        assert_eq!(admitted(Duration::from_millis(1004)), 10, "still the same second");
        assert_eq!(admitted(Duration::from_millis(1005)), 100 + 9);
        assert!(sampler.should_log(Level::Warn, "again", Duration::from_millis(6)));
    }
}

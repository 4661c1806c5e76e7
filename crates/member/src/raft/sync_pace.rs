//! Spaces out the WAL's syncs on a disk that limits its operations per second.
//!
//! Such a disk completes syncs quickly until its budget is spent, and then stalls every write for tens of milliseconds.
//! One sync for each write spends the whole budget at a thousand writes a second. With half as many syncs, each write
//! waits about a millisecond longer, and none stalls. No response is sent before its sync.
//!
//! ```text
//! no pauses ── three stalls between quick syncs, within 300 ms ─────────> pauses
//!     ^──────── a minute has passed, or pauses collect no more writes ──────┘
//! ```
//! A disk on which all syncs are slow needs no pauses. Nor do clients that wait for each response, because they send
//! nothing during a pause.

use std::time::{Duration, Instant};

/// A sync is a stall if it takes this long for at most [`SMALL_BYTES`], and follows [`QUICK_SYNCS_MIN`] shorter ones.
const STALL: Duration = Duration::from_millis(10);
const SMALL_BYTES: u64 = 128 << 10;
const QUICK_SYNCS_MIN: u32 = 25;
/// Pauses begin if two more stalls follow the first within this time. Linux renews a cgroup's budget every 100 ms.
const STALLS_TIME: Duration = Duration::from_millis(300);
const INTERVAL_MAX: Duration = Duration::from_millis(4);
/// Pauses end after this time, in case the disk has become faster.
const PAUSING_TIME: Duration = Duration::from_secs(60);
/// A pause is useless if nothing arrives during its second half. Pauses end once the useless ones outnumber the others
/// by this many.
const USELESS_PAUSES_MAX: u32 = 16;

#[derive(Debug, Default)]
pub(super) struct SyncPace {
    /// Syncs since the last slow one.
    quick_syncs: u32,
    stalls: Option<Stalls>,
    pausing: Option<Pausing>,
}

/// What has happened since a stall ended.
#[derive(Debug)]
struct Stalls {
    since: Instant,
    syncs: u32,
    has_stalled_again: bool,
}

#[derive(Debug)]
struct Pausing {
    /// The least time between the starts of two syncs.
    interval: Duration,
    next_sync: Instant,
    until: Instant,
    useless_pauses: u32,
}

impl SyncPace {
    /// Called when a sync of `bytes` has ended.
    pub(super) fn on_sync(&mut self, now: Instant, took: Duration, bytes: u64) {
        self.pausing.take_if(|pausing| pausing.until <= now);
        if let Some(pausing) = &mut self.pausing {
            pausing.next_sync = now + pausing.interval.saturating_sub(took);
        }
        self.stalls.take_if(|stalls| now - stalls.since > STALLS_TIME);
        if let Some(stalls) = &mut self.stalls {
            stalls.syncs += 1;
        }
        if took < STALL {
            self.quick_syncs = self.quick_syncs.saturating_add(1);
        } else if std::mem::take(&mut self.quick_syncs) >= QUICK_SYNCS_MIN && bytes <= SMALL_BYTES {
            self.on_stall(now);
        }
    }

    fn on_stall(&mut self, now: Instant) {
        match &mut self.stalls {
            None => self.stalls = Some(Stalls { since: now, syncs: 0, has_stalled_again: false }),
            Some(stalls) if !stalls.has_stalled_again => stalls.has_stalled_again = true,
            Some(stalls) => {
                let interval = INTERVAL_MAX.min(2 * (now - stalls.since) / stalls.syncs);
                let until = now + PAUSING_TIME;
                self.pausing = Some(Pausing { interval, next_sync: now, until, useless_pauses: 0 });
                self.stalls = None;
            }
        }
    }

    /// Returns how long to collect writes before the next sync.
    pub(super) fn pause(&self, now: Instant) -> Option<Duration> {
        self.pausing.as_ref()?.next_sync.checked_duration_since(now).filter(|left| !left.is_zero())
    }

    /// Called after a pause, with whether anything arrived during its second half.
    pub(super) fn on_pause(&mut self, was_useful: bool) {
        self.pausing.take_if(|pausing| {
            let change = if was_useful { -1 } else { 1 };
            pausing.useless_pauses = pausing.useless_pauses.saturating_add_signed(change);
            pausing.useless_pauses == USELESS_PAUSES_MAX
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUICK: Duration = Duration::from_micros(500);

    /// Repeats `quick` syncs and a slow one of `slow_millis`, and ends with a quick sync. Returns the time at the end.
    fn run(
        pace: &mut SyncPace,
        rounds: usize,
        quick: usize,
        slow_millis: u64,
        bytes: u64,
    ) -> Instant {
        let round = [vec![QUICK; quick], vec![Duration::from_millis(slow_millis)]].concat();
        let mut now = Instant::now();
        for took in round.repeat(rounds).into_iter().chain([QUICK]) {
            now += took;
            pace.on_sync(now, took, bytes);
        }
        now
    }

    #[test]
    fn throttled_disk_gets_half_of_the_syncs_that_it_managed() {
        let mut pace = SyncPace::default();
        let now = run(&mut pace, 3, 100, 51, 1);
        assert_eq!(pace.pause(now), Some(Duration::from_millis(2) - QUICK));
        assert_eq!(pace.pause(now + Duration::from_millis(2)), None);
        pace.on_sync(now + PAUSING_TIME, QUICK, 1);
        assert_eq!(pace.pause(now + PAUSING_TIME), None);
    }

    #[test]
    fn fast_slow_and_occasionally_slow_disks_cause_no_pauses() {
        for (rounds, quick, slow_millis) in
            [(50, 100, 9), (50, 0, 20), (50, 20, 20), (50, 400, 20), (2, 100, 50), (50, 100, 200)]
        {
            let mut pace = SyncPace::default();
            let now = run(&mut pace, rounds, quick, slow_millis, 1);
            assert_eq!(pace.pause(now), None, "{quick} quick syncs, then {slow_millis} ms");
        }
    }

    #[test]
    fn slow_syncs_of_large_writes_cause_no_pauses() {
        let mut pace = SyncPace::default();
        let now = run(&mut pace, 3, 100, 50, 1 << 20);
        assert_eq!(pace.pause(now), None);
    }

    #[test]
    fn pauses_end_when_they_collect_no_more_writes() {
        let mut pace = SyncPace::default();
        let now = run(&mut pace, 3, 100, 50, 1);
        for was_useful in [[true; 20].as_slice(), &[false; 15], &[true, false, false]].concat() {
            assert!(pace.pause(now).is_some());
            pace.on_pause(was_useful);
        }
        assert_eq!(pace.pause(now), None);
    }
}

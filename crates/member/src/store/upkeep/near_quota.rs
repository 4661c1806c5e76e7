//! Decides when the gate `CompactNearQuota` compacts, and up to which revision.
//!
//! Compaction runs in rounds. A round compacts in steps towards the revision that was current when the round began, and
//! ends as soon as the store has enough space.
//!
//! | usage | each step removes | if the round frees too little, the next round waits |
//! | --- | --- | --- |
//! | over 80 % of the quota | a quarter of the revisions, rounded down | until half of the free quota has been used |
//! | during NOSPACE | half, rounded up, so that a final bulk deletion is compacted too | for an exponential backoff |
//!
//! The first round also ends as soon as a step frees little space. Later rounds end once usage is below the size at
//! which they began. A store that is mostly live data therefore retains as much history as fits below that size.

use std::time::{Duration, Instant};

use super::alarm;

/// The store is near its quota while the free quota is less than the quota divided by this value.
const FREE_QUOTA_DIVISOR: u64 = 5;
/// A step counts as ineffective if it frees less than the quota divided by this value.
const NEGLIGIBLE_QUOTA_DIVISOR: u64 = 100;
/// Initial delay after a failed compaction, or after a round that did not clear NOSPACE. It doubles each time.
const BACKOFF_MIN: Duration = Duration::from_secs(2);
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The state of the store at one moment.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub(super) used_bytes: u64,
    pub(super) has_nospace_alarm: bool,
    pub(super) compact_revision: i64,
    pub(super) current_revision: i64,
}

#[derive(Debug)]
pub(super) struct Schedule {
    quota: u64,
    /// The size at which the store counts as near its quota.
    near_bytes: u64,
    /// The size at which NOSPACE triggers a compaction. Below it, the alarm clears without one.
    full_bytes: u64,
    /// Without NOSPACE, a round runs only at or above this size.
    threshold: u64,
    /// The revision that was current when this round began. The round compacts towards it.
    goal: Option<i64>,
    /// The revision requested by the last step. The actual compact revision can be lower; see
    /// [`crate::store::compaction`].
    requested: i64,
    not_before: Option<Instant>,
    backoff: Duration,
}

impl Schedule {
    pub(super) fn new(quota: u64, request_bytes_max: u64) -> Self {
        let near_bytes = quota - quota / FREE_QUOTA_DIVISOR;
        Self {
            quota,
            near_bytes,
            full_bytes: quota - alarm::required_free_quota(quota, request_bytes_max),
            threshold: near_bytes,
            goal: None,
            requested: 1,
            not_before: None,
            backoff: BACKOFF_MIN,
        }
    }

    /// The revision at which to compact now, if any.
    pub(super) fn next_step(&mut self, now: Instant, sample: Sample) -> Option<i64> {
        let is_full = self.is_full(sample);
        if !is_full && sample.used_bytes < self.near_bytes {
            self.threshold = self.near_bytes;
            self.goal = None;
            self.not_before = None;
            self.backoff = BACKOFF_MIN;
            return None;
        }
        self.threshold = self.threshold.min(self.halfway(sample.used_bytes));
        if !is_full && sample.used_bytes < self.threshold {
            self.goal = None;
            return None;
        }
        if self.not_before.is_some_and(|at| now < at) {
            return None;
        }
        let compacted = sample.compact_revision.max(self.requested);
        if self.goal.is_none() && sample.current_revision > compacted {
            self.goal = Some(sample.current_revision);
        }
        let retained = self.goal? - compacted;
        let removed = if is_full { (retained + 1) / 2 } else { retained / 4 };
        if removed > 0 {
            return Some(compacted + removed);
        }
        self.end_round(sample.used_bytes);
        if is_full {
            self.back_off(now);
        }
        None
    }

    /// Records a compaction step once its records are removed. `before` is the sample taken before the step.
    pub(super) fn record_step(&mut self, before: Sample, revision: i64, used_bytes: u64) {
        self.requested = revision;
        let freed_little = before.used_bytes < used_bytes + self.quota / NEGLIGIBLE_QUOTA_DIVISOR;
        let is_first_round = self.threshold == self.near_bytes;
        if freed_little && is_first_round && !self.is_full(before) {
            self.end_round(used_bytes);
        }
    }

    /// Delays the next step.
    pub(super) fn back_off(&mut self, now: Instant) {
        self.not_before = Some(now + self.backoff);
        self.backoff = BACKOFF_MAX.min(2 * self.backoff);
    }

    fn is_full(&self, sample: Sample) -> bool {
        sample.has_nospace_alarm && sample.used_bytes >= self.full_bytes
    }

    fn end_round(&mut self, used_bytes: u64) {
        self.goal = None;
        self.threshold = self.halfway(used_bytes);
    }

    /// The size halfway between `used_bytes` and the quota, but at least a little above `used_bytes`.
    fn halfway(&self, used_bytes: u64) -> u64 {
        let step =
            (self.quota.saturating_sub(used_bytes) / 2).max(self.quota / NEGLIGIBLE_QUOTA_DIVISOR);
        self.near_bytes.max(used_bytes + step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUOTA: u64 = 100_000;

    /// A store, and the schedule of its leader.
    struct Model {
        schedule: Schedule,
        now: Instant,
        sample: Sample,
        /// Pairs of a revision and the bytes that it made obsolete, which a compaction frees.
        garbage: Vec<(i64, u64)>,
    }

    impl Model {
        /// Creates a store with 1,000 revisions, each of which created a key.
        fn new(used_bytes: u64, has_nospace_alarm: bool) -> Self {
            let sample = Sample {
                used_bytes,
                has_nospace_alarm,
                compact_revision: 0,
                current_revision: 1000,
            };
            let schedule = Schedule::new(QUOTA, 1000);
            Self { schedule, now: Instant::now(), sample, garbage: Vec::new() }
        }

        fn write(&mut self, added: u64, replaced: u64) {
            self.sample.current_revision += 1;
            self.sample.used_bytes += added;
            self.garbage.push((self.sample.current_revision, replaced));
        }

        /// Advances the time by one second. Returns whether a compaction ran.
        fn tick(&mut self) -> bool {
            self.now += Duration::from_secs(1);
            let before = self.sample;
            let Some(revision) = self.schedule.next_step(self.now, before) else { return false };
            assert!(revision > before.compact_revision && revision <= before.current_revision);
            let freed = self.garbage.extract_if(.., |(at, _)| *at <= revision);
            self.sample.used_bytes -= freed.map(|(_, bytes)| bytes).sum::<u64>();
            self.sample.compact_revision = revision;
            self.schedule.record_step(before, revision, self.sample.used_bytes);
            true
        }

        /// Counts the compactions while `each_second` changes the store.
        fn run(&mut self, seconds: usize, each_second: impl Fn(&mut Self)) -> usize {
            let compacts = |_: &usize| {
                each_second(self);
                self.tick()
            };
            (0..seconds).filter(compacts).count()
        }
    }

    #[test]
    fn final_bulk_deletion_is_compacted_during_nospace() {
        let mut model = Model::new(QUOTA, true);
        model.run(3600, |_| {});
        model.write(0, 90_000);
        model.run(2, |_| {});
        assert_eq!(model.sample.used_bytes, 10_000);
    }

    #[test]
    fn compaction_during_nospace_stops_once_space_is_freed() {
        let mut model = Model::new(QUOTA, true);
        model.garbage.push((400, 50_000));
        assert_eq!(model.run(100, |_| {}), 1);
        assert_eq!(model.sample.compact_revision, 501);
    }

    #[test]
    fn compaction_during_nospace_keeps_the_history_that_it_need_not_free() {
        let mut model = Model::new(QUOTA, true);
        model.garbage.push((400, 15_000));
        model.run(100, |_| {});
        assert_eq!(model.sample.used_bytes, 85_000);
        assert!(model.sample.compact_revision < 700, "{:?}", model.sample);
    }

    #[test]
    fn compactions_back_off_if_nospace_persists() {
        let mut model = Model::new(QUOTA, true);
        let delete_little = |model: &mut Model| model.write(1, 1);
        model.run(200, delete_little);
        let compactions = model.run(600, delete_little);
        assert!((1..100).contains(&compactions), "{compactions}");
    }

    #[test]
    fn nospace_alarm_triggers_no_compaction_well_below_the_quota() {
        assert_eq!(Model::new(QUOTA / 2, true).run(100, |_| {}), 0);
    }

    #[test]
    fn store_full_of_live_data_is_compacted_only_once() {
        let mut model = Model::new(85_000, false);
        assert_eq!(model.run(3600, |model| model.write(1, 1)), 1);
        assert_eq!(model.sample.compact_revision, 251);
    }

    #[test]
    fn growing_history_is_compacted_before_reaching_the_quota() {
        for live_bytes in [10_000, 75_000, 85_000] {
            let mut model = Model::new(live_bytes, false);
            model.run(3600, |model| {
                model.write(100, 100);
                let Sample { used_bytes, compact_revision, current_revision, .. } = model.sample;
                assert!(used_bytes < QUOTA, "{live_bytes} live bytes");
                assert!(current_revision - compact_revision > 30, "{live_bytes} live bytes");
            });
        }
    }

    #[test]
    fn failed_compaction_is_retried_after_a_backoff() {
        let mut model = Model::new(85_000, false);
        let revision = model.schedule.next_step(model.now, model.sample);
        model.schedule.back_off(model.now);
        assert!(!model.tick());
        assert!(model.tick());
        assert_eq!(Some(model.sample.compact_revision), revision);
    }
}

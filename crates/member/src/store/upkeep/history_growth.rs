//! Monitors the growth of the MVCC history towards the quota.
//!
//! Watchers and backups need old revisions, so by default the member only logs a warning. With the `CompactNearQuota`
//! gate, the leader compacts the oldest revisions when the store is nearly full.

use std::time::{Duration, Instant};

use etched_mvcc::Reader;
use etched_proto::etcdserverpb::{AlarmType, CompactionRequest};
use etched_settings::{AutoCompaction, Config, Gate};

use super::near_quota::{Sample, Schedule};
use crate::cluster::proposer::Proposer;
use crate::state::clock::{self, JobTicker};
use crate::store::database::Store;

const GATE: Gate = Gate::CompactNearQuota;
/// The quota is divided into this many equal steps. A warning is logged each time the store's size reaches another
/// step, except for the first step.
const STEPS: u64 = 8;
/// For this long after a compaction, the store is assumed to be compacted regularly.
const COMPACTED_RECENTLY: Duration = Duration::from_hours(24);
const COMPACTION_ADVICE: &str = "set --auto-compaction-retention, for example to 8h, or regularly discard old revisions for \
                          good with ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl compact REVISION";

/// Decides when to warn.
#[derive(Debug)]
struct Growth {
    /// The time and the bytes in use when the store last reached a step, or when the measurement began.
    last: (Instant, u64),
    compact_revision: i64,
    /// When the compact revision last changed.
    compacted: Option<Instant>,
}

impl Growth {
    fn new(now: Instant, in_use: u64, compact_revision: i64) -> Self {
        let compacted = (compact_revision > 0).then_some(now);
        Self { last: (now, in_use), compact_revision, compacted }
    }

    /// If a warning is due, returns the time until the quota is reached at the recent rate.
    fn warning(&mut self, now: Instant, in_use: u64, quota: u64, compact: i64) -> Option<Duration> {
        if std::mem::replace(&mut self.compact_revision, compact) != compact {
            self.last = (now, in_use);
            self.compacted = Some(now);
        }
        let step = |bytes: u64| bytes / quota.div_ceil(STEPS).max(1);
        if step(in_use) <= step(self.last.1) {
            return None;
        }
        let (last_at, last_in_use) = std::mem::replace(&mut self.last, (now, in_use));
        if step(in_use) < 2 || self.compacted.is_some_and(|at| now < at + COMPACTED_RECENTLY) {
            return None;
        }
        let intervals_left = quota.saturating_sub(in_use) as f64 / (in_use - last_in_use) as f64;
        Some(Duration::from_secs(
            (now.duration_since(last_at).as_secs_f64() * intervals_left) as u64,
        ))
    }
}

pub(crate) async fn run(
    ticker: JobTicker,
    config: &Config,
    store: &Store,
    reader: &Reader,
    proposer: Proposer<'_>,
) {
    let Some(quota) = config.quota_bytes else { return };
    let compacts = config.has(GATE);
    let warns = !compacts && config.auto_compaction == AutoCompaction::Off;
    let mut growth = Growth::new(clock::now(), store.live_bytes(), reader.compact_revision());
    if !warns && !compacts {
        return;
    }
    let mut schedule = Schedule::new(quota, config.max_request_bytes as u64);
    loop {
        tokio::time::sleep_until(ticker.next_tick()).await;
        let in_use = store.live_bytes();
        let compacted = reader.compact_revision();
        if warns && let Some(time_left) = growth.warning(clock::now(), in_use, quota, compacted) {
            tracing::warn!(
                "size-in-use-bytes" = in_use,
                "quota-size-bytes" = quota,
                "time-left" = ?time_left,
                "what-to-do" = COMPACTION_ADVICE,
                "the database is not being compacted, and is growing towards its quota"
            );
        }
        if compacts && proposer.is_leader() {
            compact_if_due(&mut schedule, store, reader, proposer).await;
        }
    }
}

/// Compacts the store if a compaction is due. Returns only once the records are removed, so that the next check sees
/// the new size.
async fn compact_if_due(
    schedule: &mut Schedule,
    store: &Store,
    reader: &Reader,
    proposer: Proposer<'_>,
) {
    let sample = Sample {
        used_bytes: store.live_bytes(),
        has_nospace_alarm: proposer.cluster().has_alarm(AlarmType::Nospace),
        compact_revision: reader.compact_revision(),
        current_revision: reader.current_revision(),
    };
    let Some(revision) = schedule.next_step(clock::now(), sample) else { return };
    tracing::warn!(revision, "the database is near its quota; compacting the oldest revisions");
    match proposer.compact(CompactionRequest { revision, physical: true }).await {
        Ok(()) => schedule.record_step(sample, revision, store.live_bytes()),
        Err(error) => {
            tracing::warn!(revision, error = error.status().1, "failed auto compaction");
            schedule.back_off(clock::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a store that grows by 1% of its quota per minute. Returns the minute of each warning and the remaining
    /// minutes that it predicts.
    fn warnings(compact_revision: impl Fn(u64) -> i64) -> Vec<(u64, u64)> {
        let start = Instant::now();
        let mut growth = Growth::new(start, 0, compact_revision(0));
        let warning = |minute| {
            let now = start + Duration::from_mins(minute);
            let time_left = growth.warning(now, minute * 8, 800, compact_revision(minute))?;
            Some((minute, time_left.as_secs().div_ceil(60)))
        };
        (1..100).filter_map(warning).collect()
    }

    #[test]
    fn uncompacted_store_warns_from_a_quarter_of_the_quota() {
        assert_eq!(warnings(|_| -1), [25, 38, 50, 63, 75, 88].map(|at| (at, 100 - at)));
    }

    #[test]
    fn regularly_compacted_store_does_not_warn() {
        assert_eq!(warnings(|minute| minute as i64 / 5), []);
    }
}

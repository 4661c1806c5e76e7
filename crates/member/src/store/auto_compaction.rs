//! Automatic compaction: `--auto-compaction-mode` and `--auto-compaction-retention`.
//!
//! [`Schedule`] makes its decisions from the times and revisions passed to it, and never reads a clock. A task runs the
//! timer and proposes the compactions.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use etched_apply::error::Error;
use etched_mvcc::Reader;
use etched_proto::etcdserverpb::CompactionRequest;
use etched_settings::AutoCompaction;

use crate::cluster::proposer::Proposer;
use crate::state::clock;

/// Longest time between two compactions of periodic mode.
const HOUR: Duration = Duration::from_secs(3600);
/// Time between two compactions of revision mode.
const REVISION_INTERVAL: Duration = Duration::from_secs(300);

/// Decides when to compact, and at which revision.
#[derive(Debug)]
pub(crate) enum Schedule {
    /// Keep the history of this much time.
    Periodic {
        period: Duration,
        /// The revision at each check, the oldest first. The oldest one is `period` older than the newest.
        samples: VecDeque<i64>,
        last: Instant,
        /// Whether no compaction has run yet. The first compaction waits for a whole period.
        first: bool,
        compacted: i64,
    },
    /// Keep this many revisions.
    Revision { keep: i64, compacted: i64 },
}

impl Schedule {
    /// None if there is no automatic compaction.
    pub(crate) fn new(mode: AutoCompaction, now: Instant) -> Option<Self> {
        match mode {
            AutoCompaction::Off => None,
            AutoCompaction::Periodic(period) => Some(Self::Periodic {
                period,
                samples: VecDeque::new(),
                last: now,
                first: true,
                compacted: 0,
            }),
            AutoCompaction::Revision(keep) => Some(Self::Revision { keep, compacted: 0 }),
        }
    }

    /// Time between two calls of [`Self::due_revision`].
    pub(crate) fn interval(&self) -> Duration {
        match self {
            Self::Periodic { period, .. } => (*period).min(HOUR) / 10,
            Self::Revision { .. } => REVISION_INTERVAL,
        }
    }

    /// Records the current revision. Must be called once at startup, and after each interval.
    pub(crate) fn record_revision(&mut self, revision: i64) {
        let interval = self.interval();
        if let Self::Periodic { period, samples, .. } = self {
            samples.push_back(revision);
            let samples_max = (period.as_nanos() / interval.as_nanos().max(1)) as usize + 1;
            while samples.len() > samples_max {
                samples.pop_front();
            }
        }
    }

    /// The revision at which a compaction is due now.
    pub(crate) fn due_revision(&self, now: Instant, revision: i64) -> Option<i64> {
        match self {
            Self::Periodic { period, samples, last, first, compacted } => {
                let wait = if *first { *period } else { (*period).min(HOUR) };
                let oldest = *samples.front()?;
                (now.duration_since(*last) >= wait && oldest != *compacted).then_some(oldest)
            }
            Self::Revision { keep, compacted } => {
                let target = revision - keep;
                (target > 0 && target != *compacted).then_some(target)
            }
        }
    }

    /// Called when the store has been compacted at `revision`, either by this schedule or by a client.
    pub(crate) fn mark_compacted(&mut self, now: Instant, revision: i64) {
        match self {
            Self::Periodic { last, first, compacted, .. } => {
                *last = now;
                *first = false;
                *compacted = revision;
            }
            Self::Revision { compacted, .. } => *compacted = revision,
        }
    }
}

/// Runs automatic compaction on schedule.
pub(crate) async fn run(mode: AutoCompaction, reader: &Reader, proposer: Proposer<'_>) {
    let Some(mut schedule) = Schedule::new(mode, clock::now()) else {
        return;
    };
    let (kind, period, keep) = match schedule {
        Schedule::Periodic { period, .. } => {
            ("periodic", Some(tracing::field::debug(period)), None)
        }
        Schedule::Revision { keep, .. } => ("revision", None, Some(keep)),
    };
    loop {
        schedule.record_revision(reader.current_revision());
        tokio::time::sleep(schedule.interval()).await;
        if !proposer.is_leader() {
            continue;
        }
        let now = clock::now();
        let Some(revision) = schedule.due_revision(now, reader.current_revision()) else {
            continue;
        };
        tracing::info!(
            revision,
            "compact-period" = period,
            "revision-compaction-retention" = keep,
            "starting auto {kind} compaction"
        );
        let request = CompactionRequest { revision, physical: false };
        match proposer.compact(request).await {
            Ok(()) | Err(Error::Compacted) => {
                schedule.mark_compacted(now, revision);
                tracing::info!(
                    revision,
                    "compact-period" = period,
                    "revision-compaction-retention" = keep,
                    took = ?clock::since(now),
                    "completed auto {kind} compaction"
                );
            }
            Err(error) => {
                tracing::warn!(
                    revision,
                    "compact-period" = period,
                    "revision-compaction-retention" = keep,
                    "retry-interval" = ?schedule.interval(),
                    error = error.status().1,
                    "failed auto {kind} compaction"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn periodic(period: Duration, now: Instant) -> Schedule {
        Schedule::new(AutoCompaction::Periodic(period), now).expect("auto compaction is enabled")
    }

    #[test]
    fn periodic_mode_waits_for_and_retains_one_full_period() {
        let start = Instant::now();
        let minute = Duration::from_secs(60);
        let mut schedule = periodic(10 * minute, start);
        assert_eq!(schedule.interval(), minute);
        for tick in 0..10 {
            schedule.record_revision(i64::from(tick) * 100 + 1);
            if tick < 9 {
                let now = start + minute * (tick + 1);
                assert_eq!(schedule.due_revision(now, 5000), None, "minute {}", tick + 1);
            }
        }
        let now = start + 10 * minute;
        assert_eq!(schedule.due_revision(now, 5000), Some(1), "the revision of ten minutes ago");
        schedule.mark_compacted(now, 1);
        schedule.record_revision(1001);
        assert_eq!(schedule.due_revision(now + minute, 5000), None);
    }

    #[test]
    fn long_period_compacts_hourly_after_the_first_compaction() {
        let start = Instant::now();
        let mut schedule = periodic(10 * HOUR, start);
        assert_eq!(schedule.interval(), HOUR / 10);
        (1..=101).for_each(|sample| schedule.record_revision(sample));
        assert_eq!(schedule.due_revision(start + 9 * HOUR, 500), None);
        assert_eq!(schedule.due_revision(start + 10 * HOUR, 500), Some(1));
        schedule.mark_compacted(start + 10 * HOUR, 1);
        (102..=111).for_each(|sample| schedule.record_revision(sample));
        assert_eq!(schedule.due_revision(start + 11 * HOUR, 500), Some(11));
    }

    #[test]
    fn revision_mode_retains_the_configured_number_of_revisions() {
        let mut schedule = Schedule::new(AutoCompaction::Revision(1000), Instant::now())
            .expect("auto compaction is enabled");
        assert_eq!(schedule.due_revision(Instant::now(), 900), None);
        assert_eq!(schedule.due_revision(Instant::now(), 1500), Some(500));
        schedule.mark_compacted(Instant::now(), 500);
        assert_eq!(schedule.due_revision(Instant::now(), 1500), None);
    }
}

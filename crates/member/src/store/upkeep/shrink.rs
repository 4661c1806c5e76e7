//! Defragments the database file when much of it is unused, and new data will not need that space soon.
//!
//! A compaction frees space on all members at the same time. To stagger their defragmentations without exchanging
//! messages, the members wait for time slots that are derived from their positions in the member list.

use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_mvcc::Reader;
use etched_settings::{Config, Gate};

use super::on_thread;
use crate::state::background::Threads;
use crate::state::clock::{self, JobTicker};
use crate::store::database::Store;
use crate::store::flush::defragment::Error;

const GATE: Gate = Gate::AutoDefrag;
/// Minimum unused space that justifies a defragmentation.
const UNUSED_BYTES_MIN: u64 = 4 << 20;
/// The space must stay unused for this long. The growth rate of the store is measured during this time.
const OBSERVATION_TIME: Duration = Duration::from_secs(10);
/// The file is left alone if the store would refill it within this time, which is two Kubernetes compaction intervals.
const REFILL_HORIZON: Duration = Duration::from_secs(600);
/// A slot lasts this long, plus one second for each [`COPY_BYTES_PER_SECOND`] of the store.
const SLOT_TIME: Duration = Duration::from_secs(2);
/// Assumed throughput of a throttled defragmentation.
const COPY_BYTES_PER_SECOND: u64 = 10 << 20;
/// Initial backoff after a copy that failed or freed nothing. It quadruples with each further such copy.
const BACKOFF_MIN: Duration = Duration::from_secs(60);
const BACKOFF_MAX: Duration = Duration::from_hours(24);

/// The store's sizes at one periodic check.
#[derive(Debug, Clone, Copy)]
struct Sample {
    /// Without the dead records, which the cleaner bounds, and which would return after a copy.
    file_bytes: u64,
    /// The size in bytes that a defragmented copy of the file would have.
    live_bytes: u64,
    quota_bytes: Option<u64>,
    /// The number of members with an earlier slot.
    rank: u32,
}

/// Decides when a defragmentation is due.
#[derive(Debug)]
struct Schedule {
    /// The time since which enough space has been unused, the minimum size of the rows since then, and their largest
    /// growth from that minimum.
    waiting: Option<(Instant, u64, u64)>,
}

impl Schedule {
    const fn new() -> Self {
        Self { waiting: None }
    }

    fn is_due(&mut self, now: Instant, sample: Sample) -> bool {
        let Sample { file_bytes, live_bytes, quota_bytes, rank } = sample;
        let unused = file_bytes.saturating_sub(live_bytes);
        // Near the quota, a smaller gain justifies a defragmentation.
        let is_large = quota_bytes.is_some_and(|quota| file_bytes > quota - quota / 10);
        if unused < UNUSED_BYTES_MIN.max(live_bytes / if is_large { 4 } else { 2 }) {
            self.waiting = None;
            return false;
        }
        let (since, lowest, grown) = self.waiting.get_or_insert((now, live_bytes, 0));
        *lowest = live_bytes.min(*lowest);
        *grown = (live_bytes - *lowest).max(*grown);
        let waited = now.duration_since(*since);
        let grown = *grown;
        let slot = SLOT_TIME + Duration::from_secs(live_bytes / COPY_BYTES_PER_SECOND);
        if waited < OBSERVATION_TIME + slot * rank {
            return false;
        }
        self.waiting = None;
        grown as f64 * REFILL_HORIZON.div_duration_f64(waited) < unused as f64
    }
}

/// Runs automatic defragmentation. `rank` returns the number of members with an earlier time slot.
pub(crate) async fn run(
    ticker: JobTicker,
    config: &Config,
    store: &Arc<Store>,
    reader: &Reader,
    threads: &Threads,
    rank: impl Fn() -> usize,
    defragment: impl AsyncFn() -> Result<(), Error>,
) {
    let mut schedule = Schedule::new();
    let mut backoff = BACKOFF_MIN;
    let mut has_warned = false;
    while config.has(GATE) {
        tokio::time::sleep_until(ticker.next_tick()).await;
        // Wait for a compaction to finish, because the copy would otherwise include records that are about to be
        // removed.
        let before = sample(store, reader, rank());
        let is_due = !store.flush.is_removing() && schedule.is_due(clock::now(), before);
        if !is_due || store.flush.defragment_lock().try_lock().is_err() {
            continue;
        }
        let check = |store: &Arc<Store>| {
            let checked = store.storage.check_space_for_copy();
            store.measure_file();
            checked
        };
        if let Some(Err(error)) = on_thread(threads, store, check).await {
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(error = %error, "cannot shrink the database file by copying it");
            }
            continue;
        }
        has_warned = false;
        match defragment().await {
            Ok(())
                if sample(store, reader, rank()).file_bytes + UNUSED_BYTES_MIN / 2
                    < before.file_bytes =>
            {
                backoff = BACKOFF_MIN;
                continue;
            }
            // The copy freed little or nothing, so back off. On some file systems, a file takes much more space than
            // its pages.
            Ok(()) => {}
            Err(Error::Stopped) => return,
            Err(error) => tracing::warn!(error = %error, "failed to shrink the database file"),
        }
        tokio::time::sleep(backoff).await;
        backoff = BACKOFF_MAX.min(4 * backoff);
    }
}

fn sample(store: &Store, reader: &Reader, rank: usize) -> Sample {
    let sizes = store.file_sizes.measured();
    Sample {
        file_bytes: sizes.file_bytes.saturating_sub(sizes.dead_bytes),
        live_bytes: sizes.live_bytes + reader.memory_bytes() as u64,
        quota_bytes: store.quota_bytes,
        rank: rank as u32,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn sizes(file: u64, live: u64) -> Sample {
        Sample { file_bytes: file * MIB, live_bytes: live * MIB, quota_bytes: None, rank: 0 }
    }

    /// The first second at which a copy is due.
    fn due_at(schedule: &mut Schedule, sample: impl Fn(u64) -> Sample) -> Option<u64> {
        let start = Instant::now();
        (0..300).find(|at| schedule.is_due(start + Duration::from_secs(*at), sample(*at)))
    }

    #[test]
    fn automatic_defragmentation_is_staggered_across_members() {
        let at = |rank| due_at(&mut Schedule::new(), |_| Sample { rank, ..sizes(1000, 100) });
        assert_eq!([0, 1, 2].map(at), [10, 22, 34].map(Some));
    }

    #[test]
    fn small_gain_triggers_defragmentation_only_near_the_quota() {
        assert_eq!(due_at(&mut Schedule::new(), |_| sizes(3, 0)), None);
        assert_eq!(due_at(&mut Schedule::new(), |_| sizes(140, 100)), None);
        let near = Sample { quota_bytes: Some(150 * MIB), ..sizes(140, 100) };
        assert_eq!(due_at(&mut Schedule::new(), |_| near), Some(10));
    }

    #[test]
    fn fast_growing_store_is_not_defragmented() {
        assert_eq!(due_at(&mut Schedule::new(), |at| sizes(500, 100 + at)), None);
        assert_eq!(due_at(&mut Schedule::new(), |at| sizes(500, 100 + at % 4 * 20)), None);
        assert_eq!(due_at(&mut Schedule::new(), |at| sizes(500, 100 + at / 5)), Some(10));
    }
}

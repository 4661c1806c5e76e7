//! The work that follows a compaction entry: computing its hash, and removing old history in slices.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use etched_apply::fatal::Fatal;
use etched_system::size_text;

use super::Apply;
use crate::raft::interface::event::{Event, Waiter};
use crate::state::clock;

/// How long a sweep pauses while a reader is active below the compact revision, or while the flusher is behind.
const BLOCKED_SWEEP_PAUSE: Duration = Duration::from_millis(50);

/// Compactions whose old records are not all removed yet.
#[derive(Default)]
pub(super) struct PendingCompactions {
    /// When the current compaction began.
    began: Option<Instant>,
    /// The number of records that the current compaction has removed.
    removed: u64,
    /// The end of the pause after the last slice.
    pub(super) paused_until: Option<Instant>,
    /// Clients that wait for the compacted records to be removed, each with its compact revision.
    waiters: Vec<(i64, Waiter)>,
    /// Clients whose compaction has been swept. They get a response once the removal reaches the database file.
    swept_waiters: Vec<Waiter>,
}

impl PendingCompactions {
    pub(super) fn take_swept(&mut self) -> Vec<Waiter> {
        std::mem::take(&mut self.swept_waiters)
    }
}

/// Time since `started`, in milliseconds.
fn millis(started: Instant) -> f64 {
    clock::since(started).as_secs_f64() * 1000.0
}

impl Apply {
    /// Called when a compaction is applied. Returns the waiter, unless it must wait for the physical removal.
    pub(super) fn begin_compaction(
        &mut self,
        began: Instant,
        is_physical: bool,
        waiter: Option<Waiter>,
    ) -> Option<Waiter> {
        self.compactions.began.get_or_insert(began);
        let revision = self.member.reader.compact_revision();
        tracing::info!(revision, "compact tree index");
        self.member.store.flush.sweeping.store(self.applier.is_sweeping(), Ordering::Release);
        if !is_physical {
            return waiter;
        }
        self.compactions.waiters.push((revision, waiter?));
        self.member.raft.status.removals_awaited.fetch_add(1, Ordering::Relaxed);
        None
    }

    /// Computes the hash of a compaction on another thread, which reads the store while apply continues.
    pub(super) fn run_hash_job(&self, job: etched_mvcc::HashJob) {
        let member = Arc::clone(&self.member);
        let work = move || {
            etched_system::lower_priority();
            match job.run(&|| !member.store.flush.is_stopping()) {
                Ok(None) => {}
                Ok(Some(hash)) => tracing::info!(
                    hash = hash.hash,
                    revision = hash.revision,
                    "compact-revision" = hash.compact_revision,
                    "storing new hash"
                ),
                Err(error) => member.raft.inbox.push(Event::unreadable(error.to_string())),
            }
            member.raft.inbox.push(Event::HashDone);
        };
        if let Err(error) = self.member.lifecycle.threads.spawn("compact-hash", work) {
            tracing::warn!(error = %error, "skipping the hash of this compaction: cannot start a thread");
        }
    }

    /// When the next slice of old history is due. None if no compaction is in progress.
    pub(crate) fn next_sweep(&self) -> Option<Instant> {
        let due = self.compactions.paused_until.unwrap_or(self.member.lifecycle.started);
        self.applier.is_sweeping().then_some(due)
    }

    /// Removes one slice of old history, if one is due.
    pub(crate) fn sweep_if_due(&mut self) -> Result<(), Fatal> {
        if self.next_sweep().is_some_and(|due| due <= clock::now()) { self.sweep() } else { Ok(()) }
    }

    /// Removes one slice of old history. A pause follows each slice, so that the compaction does not delay requests.
    pub(crate) fn sweep(&mut self) -> Result<(), Fatal> {
        let now = clock::now();
        let pause = if !self.member.store.flush.is_removal_queue_full() && self.sweep_slice() {
            self.finish_batch()?;
            self.member.store.flush.sweeping.store(self.applier.is_sweeping(), Ordering::Release);
            self.member.config.compaction_pause
        } else {
            BLOCKED_SWEEP_PAUSE
        };
        self.compactions.paused_until = Some(now + pause);
        Ok(())
    }

    /// Sweeps one batch of compacted revisions from the index. Returns false if the sweep cannot proceed, either
    /// because a reader is active below the compact revision or because the compaction is not in the database file yet.
    fn sweep_slice(&mut self) -> bool {
        let started = clock::now();
        let limit = self.member.store.flush.begin_sweep(self.member.reader.compact_revision());
        let Some(swept) = self.applier.sweep_to(limit, self.member.config.compaction_batch) else {
            return false;
        };
        let metrics = &self.member.metrics;
        metrics.compaction_pause.observe(millis(started));
        metrics.compaction_keys.inc_by(swept.records as u64);
        self.compactions.removed += swept.records as u64;
        if let Some(finished) = swept.finished {
            let compactions = &mut self.compactions;
            let covered = compactions.waiters.extract_if(.., |(revision, _)| *revision <= finished);
            compactions.swept_waiters.extend(covered.map(|(_, waiter)| waiter));
            let took = clock::since(compactions.began.unwrap_or(self.member.lifecycle.started));
            let removed_keys = std::mem::take(&mut compactions.removed);
            if let Some(began) = compactions.began.take() {
                metrics.compaction_total.observe(millis(began));
            }
            compactions.began = self.applier.is_sweeping().then(clock::now);
            self.member.raft.mark_compacted();
            let sizes = self.member.store.measured_sizes();
            tracing::info!(
                "compact-revision" = finished,
                ?took,
                "number-of-keys-compacted" = removed_keys,
                "current-db-size-bytes" = sizes.total_bytes,
                "current-db-size" = size_text(sizes.total_bytes),
                "current-db-size-in-use-bytes" = sizes.in_use_bytes,
                "current-db-size-in-use" = size_text(sizes.in_use_bytes),
                "finished scheduled compaction"
            );
        }
        true
    }
}

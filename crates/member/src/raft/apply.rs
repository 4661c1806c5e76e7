//! Applies committed entries. Passes the results to clients, the flusher, watch streams, metrics and the log.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use etched_apply::answer::{Answer, Outcome};
use etched_apply::applier::{ApplyResult, Notice};
use etched_apply::entry::with_decoded;
use etched_apply::error::Error;
use etched_apply::fatal::Fatal;
use etched_apply::quota;
use etched_apply::raft_request::{Decoded, Request};
use etched_cluster::conf_change::{self, ConfChangeError};
use etched_consensus::{Entry, EntryKind};
use etched_failpoints::{Failpoint, hit};
use etched_metrics::Operation;
use etched_proto::etcdserverpb::AlarmType;
use etched_storage::Applied;
use etched_wal::disk::Disk;

use super::RaftThread;
use crate::raft::event::{Event, Waiter};
use crate::{report, slow_apply};

/// Most bytes of entries whose changes go to the flusher together. A start may have to apply the whole log.
const APPLIED_BYTES_MAX: usize = 8 << 20;
/// Pause of a compaction while a reader reads below the compact revision, or while the flusher has enough records to
/// remove.
const BLOCKED_SWEEP_PAUSE: Duration = Duration::from_millis(50);

/// Compactions whose old records are not all removed yet.
#[derive(Default)]
pub(super) struct PendingCompactions {
    /// When the present compaction began.
    began: Option<Instant>,
    /// Clients that wait until its records are gone.
    waiters: Vec<Waiter>,
    /// Clients whose compaction is swept. They are answered when its records are gone from the file.
    swept_waiters: Vec<Waiter>,
}

/// Time since `started`, in milliseconds.
fn millis(started: Instant) -> f64 {
    started.elapsed().as_secs_f64() * 1000.0
}

impl<D: Disk> RaftThread<D> {
    pub(super) fn apply(&mut self, entries: Vec<Entry>) -> Result<(), Fatal> {
        if entries.is_empty() {
            return Ok(());
        }
        self.shared.timings.committed(!self.node.syncs_inline());
        let length =
            |entries: &[Entry]| entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        let (mut bytes, mut behind) = (0, length(&entries));
        let fits = |entry: &Entry, _: &Entry| {
            bytes += entry.data.len();
            let fits = bytes < APPLIED_BYTES_MAX;
            bytes = if fits { bytes } else { 0 };
            fits
        };
        for part in entries.chunk_by(fits) {
            behind -= length(part);
            self.apply_part(part, self.log_bytes().saturating_sub(behind as u64))?;
        }
        // A client that has its answer and asks for the status must find the index of its entry there.
        self.update_status();
        self.deliver();
        self.reads.applied(self.applied.index);
        for job in self.applier.take_hash_jobs() {
            self.run_hash_job(job);
        }
        Ok(())
    }

    /// Applies entries, and passes their changes to the flusher together. `log_bytes` is the size of the log up to the
    /// last of them.
    fn apply_part(&mut self, entries: &[Entry], log_bytes: u64) -> Result<(), Fatal> {
        let Some(last) = entries.last() else { return Ok(()) };
        for entry in entries {
            match entry.index <= self.replayed {
                true => report::without_logging(|| self.apply_entry(entry))?,
                false => self.apply_entry(entry)?,
            }
        }
        self.applied = Applied { index: last.index, term: last.term };
        self.node.applied(last.index);
        self.finish_batch(log_bytes)
    }

    /// Wakes watch streams, and hands the batch's changes to the flusher.
    fn finish_batch(&mut self, log_bytes: u64) -> Result<(), Fatal> {
        let batch = self.applier.finish_batch(self.applied)?;
        let shared = &self.shared;
        if !batch.wakes.is_empty() {
            shared.wakes.wake(batch.wakes);
        }
        if batch.revoked_leases {
            shared.revoked.notify_waiters();
        }
        self.quota_is_used_up = shared.exceeds_quota(0);
        let swept_waiters = std::mem::take(&mut self.compactions.swept_waiters);
        shared.flush.push(batch.commit, batch.record_bytes, log_bytes, swept_waiters);
        Ok(())
    }

    fn apply_entry(&mut self, entry: &Entry) -> Result<(), Fatal> {
        if entry.kind != EntryKind::Normal {
            hit(Failpoint::BeforeApplyOneConfChange);
            return self.apply_conf_change(entry);
        }
        hit(Failpoint::BeforeApplyOneEntryNormal);
        with_decoded(entry, |decoded| self.apply_request(entry, decoded))
    }

    fn apply_request(&mut self, entry: &Entry, decoded: Option<Decoded>) -> Result<(), Fatal> {
        let Some(decoded) = decoded else {
            if self.node.is_leader() && entry.term == self.node.term() {
                self.promote_lessor();
            }
            return Ok(());
        };
        let waiter = self.waiters.remove(&decoded.id);
        let Some(request) = decoded.request else { return Ok(()) };
        let (operation, put_bytes) = (Operation::of(&request), put_bytes(&request));
        let exceeds_quota = self.quota_is_used_up && quota::adds_data(&request);
        let started = Instant::now();
        let now = started.saturating_duration_since(self.shared.started);
        let ApplyResult { answer, notice } =
            self.applier.apply(entry.index, &decoded.caller, request, now, waiter.is_some())?;
        let took = started.elapsed();
        self.shared.timings.applied(decoded.id, entry.index, started, took);
        if exceeds_quota && answer.is_ok() {
            // A client of another member with a larger quota was not refused. One alarm for each batch is enough: it is
            // applied in a later one.
            self.quota_is_used_up = false;
            self.shared.raise(AlarmType::Nospace);
        }
        if let Some(notice) = notice {
            self.follow_notice(&notice, now);
        }
        self.count(operation, put_bytes, &answer, took);
        let revision = self.applier.revision();
        self.report(&slow_apply::AppliedEntry { entry, took, result: &answer, revision });
        if matches!(answer, Ok(Answer::Compacted { .. })) {
            self.compactions.began = Some(started);
        }
        match waiter {
            Some(waiter) if matches!(answer, Ok(Answer::Compacted { physical: true })) => {
                self.shared.raft_status.removals_awaited.fetch_add(1, Ordering::Relaxed);
                self.compactions.waiters.push(waiter);
            }
            Some(waiter) => self.answer(waiter, Outcome { result: answer, revision }),
            None => {}
        }
        Ok(())
    }

    fn count(
        &self,
        operation: Operation,
        put_bytes: u64,
        answer: &Result<Answer, Error>,
        took: Duration,
    ) {
        let metrics = &self.shared.metrics;
        // As in etcd, a compaction below the last one is no failure.
        let success = matches!(answer, Ok(_) | Err(Error::Compacted));
        metrics.applied(operation, success, took);
        match answer {
            Ok(Answer::Put(_)) => {
                metrics.mvcc_put.inc();
                self.shared.raft_status.put_bytes.fetch_add(put_bytes, Ordering::Relaxed);
            }
            Ok(Answer::DeleteRange(_)) => metrics.mvcc_delete.inc(),
            Ok(Answer::Txn(_)) => metrics.mvcc_txn.inc(),
            Ok(Answer::LeaseGranted { ttl, .. }) => {
                metrics.lease_granted.inc();
                metrics.lease_ttl.observe(*ttl as f64);
            }
            Ok(Answer::LeaseRevoked) => metrics.lease_revoked.inc(),
            Ok(Answer::Compacted { .. }) => {
                metrics.index_pause.observe(took.as_secs_f64() * 1000.0);
            }
            _ => {}
        }
    }

    fn report(&self, applied: &slow_apply::AppliedEntry<'_>) {
        let expected = self.shared.config.warning_apply;
        if applied.took > expected {
            self.shared.metrics.slow_apply.inc();
            applied.report_slow(expected);
        }
        if let Err(error) = applied.result
            && !matches!(error, Error::Compacted)
        {
            applied.report_failed(error);
        }
    }

    /// Counts and logs a rare change, and updates state of this member that is not replicated.
    fn follow_notice(&self, notice: &Notice, now: Duration) {
        let metrics = &self.shared.metrics;
        match notice {
            Notice::AlarmRaised { member_id, kind } => {
                metrics.count_alarm(*member_id, *kind, 1.0);
                report::alarm(*member_id, *kind);
            }
            Notice::AlarmDisarmed { member_id, kind } => {
                metrics.count_alarm(*member_id, *kind, -1.0);
                report::disarmed(*member_id, *kind);
            }
            Notice::ClusterVersion { before, now } => {
                report::version(&self.shared, before.as_deref(), now);
                metrics.cluster_version(before.as_deref(), now);
            }
            Notice::Auth { request, changed } => {
                self.shared.auth.after_apply(request, *changed, now);
            }
        }
    }

    fn apply_conf_change(&mut self, entry: &Entry) -> Result<(), Fatal> {
        let change = conf_change::decode(entry)?;
        let result = match self.applier.validate(&change) {
            Ok(valid) => {
                let conf_state = self.node.apply_conf_change(&change)?;
                report::change(&self.shared, &valid);
                let done = valid.clone();
                let members = self.applier.change_members(valid, conf_state);
                self.update_connections(&done);
                Ok(Answer::Members(members))
            }
            // raft does not get this change, because its members stay the same too.
            Err(ConfChangeError::Refused(refusal)) => {
                let error = refusal.to_string();
                tracing::error!(error, "Validation on configuration change failed");
                Err(refusal.into())
            }
            Err(ConfChangeError::Malformed(reason)) => {
                return Err(conf_change::bad(entry, reason).into());
            }
        };
        if self.is_own_removal(&change) && result.is_ok() {
            // The client gets its answer in `finish_own_removal`.
            self.own_removal.applied = Some(Instant::now());
        } else if let Some(waiter) = self.waiters.remove(&change.id) {
            self.answer(waiter, Outcome { result, revision: self.applier.revision() });
        }
        Ok(())
    }

    /// Computes a compaction's hash on another thread, which reads the store while entries go on being applied.
    fn run_hash_job(&self, job: etched_mvcc::HashJob) {
        let shared = Arc::clone(&self.shared);
        let work = move || {
            crate::background::lower_priority();
            match job.run(&|| !shared.flush.is_stopping()) {
                Ok(None) => {}
                Ok(Some(hash)) => tracing::info!(
                    hash = hash.hash,
                    revision = hash.revision,
                    "compact-revision" = hash.compact_revision,
                    "storing new hash"
                ),
                Err(error) => shared.inbox.push(Event::Unreadable(error.to_string())),
            }
            shared.inbox.push(Event::Wake);
        };
        if let Err(error) = self.shared.threads.spawn("compact-hash", work) {
            tracing::warn!(error = %error, "no hash of this compaction: cannot start a thread");
        }
    }

    /// Removes one slice of old history. The next one comes after a pause, so that requests are not delayed.
    pub(super) fn sweep(&mut self, now: Instant) -> Result<(), Fatal> {
        let pause = if !self.shared.flush.removes_enough() && self.sweep_slice() {
            self.finish_batch(self.log_bytes())?;
            self.shared.config.compaction_pause
        } else {
            BLOCKED_SWEEP_PAUSE
        };
        self.next_sweep = now + pause;
        Ok(())
    }

    /// Returns false while a reader still reads below the compact revision.
    fn sweep_slice(&mut self) -> bool {
        let started = Instant::now();
        let Some(swept) = self.applier.sweep(self.shared.config.compaction_batch) else {
            return false;
        };
        let metrics = &self.shared.metrics;
        metrics.compaction_pause.observe(millis(started));
        metrics.compaction_keys.inc_by(swept.records as u64);
        if let Some(finished) = swept.finished {
            let compactions = &mut self.compactions;
            compactions.swept_waiters.append(&mut compactions.waiters);
            if let Some(began) = compactions.began.take() {
                metrics.compaction_total.observe(millis(began));
            }
            self.shared.mark_compacted(finished);
        }
        true
    }
}

/// Bytes of the key and value of a put.
fn put_bytes(request: &Request) -> u64 {
    match request {
        Request::Put(request) => (request.key.len() + request.value.len()) as u64,
        _ => 0,
    }
}

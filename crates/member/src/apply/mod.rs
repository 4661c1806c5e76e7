//! Applies committed entries. Passes the results to clients, the flusher, watch streams, metrics and the log.
//!
//! ```text
//! entries ──> Applier ──> changes ──> FlushQueue
//!                ├──> events ──> watch streams
//!                └──> outcomes ──> network threads
//! ```
//! [`Apply`] does not depend on raft. It may read the database file, so in a cluster it runs on a dedicated thread
//! ([`thread`]).

mod compactions;
pub(crate) mod hasher;
mod long_requests;
mod slow;
pub(crate) mod thread;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use etched_apply::applier::{Applier, ApplyResult, Notice};
use etched_apply::entry::with_decoded;
use etched_apply::error::Error;
use etched_apply::fatal::Fatal;
use etched_apply::quota;
use etched_apply::raft_request::{DecodedEntry, Request};
use etched_apply::response::{ApplyResponse, Outcome};
use etched_apply::v2_request::V2Request;
use etched_audit::{Audit, Deletion, is_proposer};
use etched_cluster::conf_change::{self, Change, ConfChangeError};
use etched_consensus::{ConfChange, Entry, EntryKind};
use etched_failpoints::{Failpoint, hit};
use etched_member_metrics::Operation;
use etched_mvcc::{Record, Revision};
use etched_proto::etcdserverpb::AlarmType;
use etched_proto::mvccpb::KeyValue;
use etched_proto::raftpb::ConfState;
use etched_storage::Applied;
use prost::Message as _;
use rustc_hash::FxHashSet;

use crate::apply::hasher::Hasher;
use crate::cluster::report;
use crate::raft::waiters::{ResponseBatch, Waiters};
use crate::state::clock;
use crate::state::member::MemberState;
use crate::watch::permissions::{end_forbidden_watches, holders_of_deleted_role};
use compactions::PendingCompactions;

/// Maximum size of the entries in one batch for the flusher. At startup, the whole WAL may have to be applied.
const BATCH_BYTES_MAX: usize = 8 << 20;

/// Maximum duration of a batch. Clients receive their responses when the batch ends.
const BATCH_TIME: Duration = Duration::from_millis(20);

/// The state of apply.
pub(crate) struct Apply {
    applier: Applier,
    member: Arc<MemberState>,
    waiters: Arc<Waiters>,
    responses: ResponseBatch,
    compactions: PendingCompactions,
    hasher: Hasher,
    /// Deletions in the current batch that still have to be written to the audit log.
    unaudited_deletions: Vec<Deletion>,
    /// Whether this member's quota was used up when the last batch was applied.
    quota_exceeded: bool,
    /// The last applied entry. Its index is at most the commit index, and is published to other threads when the batch
    /// ends.
    applied: Applied,
    /// Bytes of the entries in the current batch.
    batch_bytes: usize,
    /// The record of applied entries, if a test has requested one.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) journal: Option<Journal>,
}

/// A record of the applied entries, for tests that compare members.
#[cfg(any(test, feature = "testing"))]
#[derive(Debug, Default)]
pub struct Journal {
    /// Each entry, the error if apply rejected it, and the store's revision after the entry.
    pub entries: Vec<(Entry, Option<Error>, i64)>,
    /// The new records of these entries.
    pub records: Vec<(Revision, Record)>,
}

impl Apply {
    /// Creates the apply state. `applied` is the last entry that the store of `applier` contains.
    pub(crate) fn new(
        applier: Applier,
        member: Arc<MemberState>,
        waiters: Arc<Waiters>,
        applied: Applied,
    ) -> Self {
        member.raft.status.applied.store(applied.index, Ordering::Release);
        Self {
            applier,
            responses: ResponseBatch::new(&member.raft.mailboxes),
            hasher: Hasher::new(&member, applied.index),
            member,
            waiters,
            compactions: PendingCompactions::default(),
            unaudited_deletions: Vec::new(),
            quota_exceeded: false,
            applied,
            batch_bytes: 0,
            #[cfg(any(test, feature = "testing"))]
            journal: None,
        }
    }

    /// Applies normal entries (not membership changes) and responds to their clients.
    ///
    /// A batch ends after [`BATCH_TIME`] and before an expensive entry, so that slow entries do not delay earlier ones.
    /// No new batch starts once `should_stop` returns true.
    pub(crate) fn apply(
        &mut self,
        entries: &[Entry],
        should_stop: impl Fn() -> bool,
    ) -> Result<(), Fatal> {
        let mut batch_deadline = clock::now() + BATCH_TIME;
        let bytes_max = BATCH_BYTES_MAX.min(self.member.store.flush.step_capacity_bytes());
        for (position, entry) in entries.iter().enumerate() {
            let mut is_compaction = false;
            assert_eq!(
                entry.kind,
                EntryKind::Normal,
                "conf changes are applied by the raft thread"
            );
            hit(Failpoint::BeforeApplyOneEntryNormal);
            let finished_at = with_decoded(entry, |decoded| {
                let request = decoded.as_ref().and_then(|decoded| decoded.request.as_ref());
                is_compaction = matches!(request, Some(Request::Compaction(_)));
                if self.batch_bytes > 0 && request.is_some_and(|request| self.is_expensive(request))
                {
                    self.finish_batch()?;
                }
                self.apply_entry_with(entry, |apply| apply.apply_request(entry, decoded))
            })?;
            let is_last = position + 1 == entries.len();
            // A compaction ends the batch. Later changes may need the space that the compaction frees, so they must not
            // be in the same commit.
            if finished_at >= batch_deadline
                || self.batch_bytes >= bytes_max
                || is_compaction
                || is_last
            {
                self.finish_batch()?;
                if is_last || should_stop() {
                    break;
                }
                batch_deadline = clock::now() + BATCH_TIME;
            }
        }
        for job in self.applier.take_hash_jobs() {
            self.run_hash_job(job);
        }
        Ok(())
    }

    /// Applies a membership change. Unless the change is rejected, `apply_in_raft` is called to apply it to the raft
    /// node. Returns the change and its response, which the caller sends to the client.
    pub(crate) fn apply_conf_change(
        &mut self,
        entry: &Entry,
        change: &ConfChange,
        apply_in_raft: impl FnOnce() -> Result<ConfState, etched_consensus::Error>,
    ) -> Result<Result<(Change, ApplyResponse), Error>, Fatal> {
        hit(Failpoint::BeforeApplyOneConfChange);
        let result = self.apply_entry_with(entry, |apply| {
            match apply.applier.validate_conf_change(change) {
                Ok(validated) => {
                    let conf_state = apply_in_raft()?;
                    Hasher::before_conf_change(
                        &apply.member.cluster,
                        &apply.member.repair,
                        entry.index,
                        change,
                    );
                    report::change(&apply.member.identity, &apply.member.cluster, &validated);
                    let members = apply.applier.change_members(validated.clone(), conf_state);
                    Ok(Ok((validated, ApplyResponse::Members(members))))
                }
                // The rejected change is not passed to raft, whose configuration must stay unchanged too.
                Err(ConfChangeError::Refused(refusal)) => {
                    let error = refusal.to_string();
                    tracing::error!(error, "Validation on configuration change failed");
                    Ok(Err(refusal.into()))
                }
                Err(ConfChangeError::Malformed(reason)) => {
                    Err(conf_change::malformed_error(entry, reason).into())
                }
            }
        })?;
        self.record_entry(entry, result.as_ref().err());
        self.finish_batch()?;
        Ok(result)
    }

    /// Runs `work`, which applies `entry`. Logging is suppressed for entries that are replayed at startup.
    fn apply_entry_with<T>(
        &mut self,
        entry: &Entry,
        work: impl FnOnce(&mut Self) -> Result<T, Fatal>,
    ) -> Result<T, Fatal> {
        assert_eq!(entry.index, self.applied.index + 1, "each entry is applied once, in order");
        assert!(entry.term >= self.applied.term, "entry {} has an older term", entry.index);
        debug_assert!(
            entry.index <= self.member.raft.status.commit.load(Ordering::Acquire),
            "entry {} is applied before its commit is published",
            entry.index
        );
        self.applied = Applied { index: entry.index, term: entry.term };
        self.member.raft.status.visible.store(entry.index, Ordering::Release);
        self.batch_bytes += entry.data.len();
        match entry.index <= self.member.raft.replayed {
            true => report::without_logging(|| work(self)),
            false => work(self),
        }
    }

    /// Wakes watch streams, passes the changes of the batch to the flusher, and sends the responses.
    fn finish_batch(&mut self) -> Result<(), Fatal> {
        let batch = self.applier.finish_batch(self.applied)?;
        let member = &self.member;
        let status = &self.member.raft.status;
        self.hasher.finish_batch(
            &member.cluster,
            &member.repair,
            self.applied.index,
            &batch.commit.records,
        );
        if let Some(audit) = member.audit.as_ref() {
            self.unaudited_deletions
                .drain(..)
                .for_each(|deletion| audit_deletion(audit, &deletion, &batch.commit.records));
        }
        #[cfg(any(test, feature = "testing"))]
        if let Some(journal) = &mut self.journal {
            journal.records.extend(batch.commit.records.iter().cloned());
        }
        if !batch.wakes.is_empty() {
            member.wakes.wake(batch.wakes);
        }
        if batch.revoked_leases {
            member.leases.revoked.notify_waiters();
        }
        member.store.file_sizes.add(&batch.commit);
        member.store.file_sizes.set_key_bytes(member.reader.key_bytes());
        member.quotas.on_applied(batch.record_bytes);
        self.quota_exceeded = member.space.exceeds_quota(0);
        let bytes = std::mem::take(&mut self.batch_bytes);
        if bytes > 0 {
            member.store.note_logged(member.reader.memory_bytes(), member.raft.budgets.unstored);
        }
        let unapplied = status.unapplied_bytes.fetch_sub(bytes, Ordering::AcqRel);
        assert!(unapplied >= bytes, "the raft thread counts entries before it queues them");
        // A Status request that follows a response must report at least the index of that response's entry.
        status.applied.store(self.applied.index, Ordering::Release);
        let log_bytes = status.wal_bytes.load(Ordering::Relaxed);
        let log_bytes = log_bytes.saturating_sub((unapplied - bytes) as u64);
        member.store.flush.push(
            batch.commit,
            batch.record_bytes,
            log_bytes,
            self.compactions.take_swept(),
        );
        status.handed_to_flusher.store(self.applied.index, Ordering::Release);
        self.waiters.update_pending_count(status);
        self.responses.deliver();
        self.waiters.release_reads(self.applied.index);
        Ok(())
    }

    /// Applies the request in an entry, and returns the time at which applying it finished.
    fn apply_request(
        &mut self,
        entry: &Entry,
        decoded: Option<DecodedEntry>,
    ) -> Result<Instant, Fatal> {
        let started = clock::now();
        if decoded.is_none() {
            self.promote_lessor(entry.term);
        }
        let waiter = decoded.as_ref().and_then(|decoded| self.waiters.take(decoded.id));
        let Some(DecodedEntry { id, caller, request: Some(request), .. }) = decoded else {
            if let Some(v2_request) =
                V2Request::from_entry(entry).filter(V2Request::is_client_write)
            {
                tracing::error!(
                    index = entry.index,
                    path = v2_request.path,
                    "skipped a write of the v2 API; only members of etcd 3.5 keep such data"
                );
            }
            self.record_entry(entry, None);
            return Ok(started);
        };
        let operation = Operation::from_request(&request);
        let put_bytes = put_bytes(&request);
        let revoked_lease = if let Request::LeaseRevoke(revoke) = &request { revoke.id } else { 0 };
        let exceeds_quota = self.quota_exceeded && quota::adds_data(&request);
        let now = started.saturating_duration_since(self.member.lifecycle.started);
        let is_replayed = entry.index <= self.member.raft.replayed;
        let is_audited = waiter.is_some()
            || (revoked_lease != 0 && !is_replayed && is_proposer(self.member.member_id, id));
        if let Request::ClusterMemberAttrSet(publication) = &request {
            self.observe_start(publication.member_id, id, started);
        }
        let revision_before = self.applier.revision();
        let former_holders = holders_of_deleted_role(self.member.auth.users(), &request);
        let ApplyResult { response, notice } =
            self.applier.apply(entry.index, &caller, request, now, waiter.is_some())?;
        let took = clock::since(started);
        self.member.timings.applied(id, entry.index, started, took);
        if exceeds_quota && response.is_ok() {
            // A member with a larger quota accepted the request. One alarm per batch is enough, because the alarm is
            // applied in a later batch.
            self.quota_exceeded = false;
            slow::report_exceeded_quota(self.member.config.quota_bytes.unwrap_or_default());
            self.member.alarms.raise_alarm(AlarmType::Nospace);
        }
        if let Some(notice) = notice {
            if let Some(audit) = self.member.audit.as_ref()
                && !is_replayed
            {
                audit.on_applied(self.member.member_id, id, &notice, self.applier.revision());
            }
            self.handle_notice(&notice, now, &former_holders);
        }
        if let Err(error) = response {
            self.member.older_etcd.check_disputed_refusal(entry, &caller, error);
        }
        self.record_metrics(operation, put_bytes, &response, took);
        self.hasher.on_result(&self.member.auth, &response, revoked_lease);
        self.record_entry(entry, response.as_ref().err());
        let revision = self.applier.revision();
        if revision > revision_before && !is_audited && self.member.audit.is_some() {
            self.unaudited_deletions.push(Deletion {
                revision,
                user: caller.username,
                lease: revoked_lease,
                is_replayed,
            });
        }
        self.log_slow_or_failed(&slow::AppliedEntry { entry, took, result: &response, revision });
        let waiter = match response {
            Ok(ApplyResponse::Compacted { physical }) => {
                self.begin_compaction(started, physical, waiter)
            }
            _ => waiter,
        };
        if let Some(waiter) = waiter {
            self.responses.add(waiter, Outcome { result: response, revision });
        }
        Ok(started + took)
    }

    /// Records that a peer has started, before its publication is applied. Until this member is published itself, it
    /// applies entries of unknown age.
    fn observe_start(&self, peer: u64, request_id: u64, now: Instant) {
        let member = &self.member;
        if peer != member.member_id.get() && member.lifecycle.is_published() {
            let is_restart = member
                .cluster
                .read()
                .members
                .get(&peer)
                .is_some_and(|existing| !existing.client_urls.is_empty());
            member.metrics.peer_starts.observe(peer, request_id, is_restart, now);
        }
    }

    /// Called after each entry.
    #[cfg_attr(
        not(any(test, feature = "testing")),
        expect(unused_variables, reason = "for the journal")
    )]
    fn record_entry(&mut self, entry: &Entry, error: Option<&Error>) {
        let revision = self.applier.revision();
        self.hasher.on_applied(&self.member.repair, entry, revision);
        #[cfg(any(test, feature = "testing"))]
        if let Some(journal) = &mut self.journal {
            journal.entries.push((entry.clone(), error.copied(), revision));
        }
    }

    /// Called for the first entry of a term. If the local member leads that term, it starts to expire leases. All
    /// earlier entries, which may contain lease checkpoints, have been applied by now.
    fn promote_lessor(&self, term: u64) {
        let member = &self.member;
        // The raft thread changes the term before it takes this lock to demote the lessor. Checking the term under the
        // lock therefore prevents a promotion after the demotion.
        let mut lessor = member.leases.lessor.lock();
        if member.raft.status.leading_term.load(Ordering::Acquire) != term {
            return;
        }
        if !lessor.is_primary() {
            // A former leader that is partitioned but still running may renew leases for two election timeouts.
            let timeouts = 1 + u32::from(member.raft.status.after_failover.load(Ordering::Acquire));
            lessor.promote(member.lifecycle.now(), timeouts * member.config.election_timeout);
        }
        member.raft.became_leader.notify_one();
    }

    /// Evicts the records up to `upto` from memory, now that they are in the database file.
    fn flushed(&mut self, upto: Revision) {
        self.member.store.flush.free_later(self.applier.evict_flushed(upto));
    }

    fn record_metrics(
        &self,
        operation: Operation,
        put_bytes: u64,
        response: &Result<ApplyResponse, Error>,
        took: Duration,
    ) {
        let metrics = &self.member.metrics;
        // As in etcd, a compaction at an already compacted revision does not count as a failure.
        let success = matches!(response, Ok(_) | Err(Error::Compacted));
        metrics.observe_apply(operation, success, took);
        match response {
            Ok(ApplyResponse::Put(_)) => {
                metrics.mvcc_put.inc();
                self.member.raft.status.put_bytes.fetch_add(put_bytes, Ordering::Relaxed);
            }
            Ok(ApplyResponse::DeleteRange(_)) => metrics.mvcc_delete.inc(),
            Ok(ApplyResponse::Txn(_)) => metrics.mvcc_txn.inc(),
            Ok(ApplyResponse::LeaseGranted { ttl, .. }) => {
                metrics.lease_granted.inc();
                metrics.lease_ttl.observe(*ttl as f64);
            }
            Ok(ApplyResponse::LeaseRevoked) => metrics.lease_revoked.inc(),
            Ok(ApplyResponse::Compacted { .. }) => {
                metrics.index_pause.observe(took.as_secs_f64() * 1000.0);
            }
            _ => {}
        }
    }

    fn log_slow_or_failed(&self, applied: &slow::AppliedEntry<'_>) {
        let expected = self.member.config.warning_apply;
        if applied.took > expected {
            self.member.metrics.slow_apply.inc();
            applied.report_slow(expected);
        }
        if let Err(error) = applied.result
            && !matches!(error, Error::Compacted)
        {
            applied.report_failed(error);
        }
    }

    /// Handles an infrequent change, such as an alarm or a new cluster version: updates the metrics, logs the change,
    /// and updates local state that is not replicated.
    fn handle_notice(&self, notice: &Notice, now: Duration, former_holders: &FxHashSet<String>) {
        let metrics = &self.member.metrics;
        match notice {
            Notice::AlarmRaised { member_id, kind } => {
                metrics.count_alarm(*member_id, *kind, 1.0);
                report::alarm(&self.member.reader, *member_id, *kind);
                if *kind == AlarmType::Nospace as i32 {
                    self.member.raft.status.nospace_proposed.store(false, Ordering::Release);
                    self.member.raft.alarm_raised.notify_waiters();
                }
            }
            Notice::AlarmDisarmed { member_id, kind } => {
                metrics.count_alarm(*member_id, *kind, -1.0);
                report::disarmed(*member_id, *kind);
                let own_alarm = (self.member.member_id.get(), AlarmType::Nospace as i32);
                if (*member_id, *kind) == own_alarm
                    && self.applied.index > self.member.raft.replayed
                {
                    self.member.store.own_alarm.disarmed();
                }
            }
            Notice::ClusterVersion { before: old_version, now } => {
                report::version(&self.member.identity, old_version.as_deref(), now);
                metrics.set_cluster_version(old_version.as_deref(), now);
            }
            Notice::LeaseRevoked { .. } => {}
            Notice::Auth { request, changed } => {
                self.member.auth.after_apply(request, *changed, now);
                if *changed {
                    let MemberState { auth, hub, wakes, .. } = &*self.member;
                    end_forbidden_watches(auth, hub, wakes, request, former_holders);
                }
            }
        }
    }
}

/// Bytes of the key and value of a put.
fn put_bytes(request: &Request) -> u64 {
    match request {
        Request::Put(request) => (request.key.len() + request.value.len()) as u64,
        _ => 0,
    }
}

/// Records a deletion that no local request caused in the audit log. `records` are the batch's, in revision order.
fn audit_deletion(audit: &Audit, deletion: &Deletion, records: &[(Revision, Record)]) {
    let remaining =
        &records[records.partition_point(|(revision, _)| revision.main < deletion.revision)..];
    let at_revision =
        remaining.iter().take_while(|(revision, _)| revision.main == deletion.revision);
    let keys = at_revision.filter(|(_, record)| record.tombstone).map(|(_, record)| {
        KeyValue::decode(record.bytes.clone()).expect("the record was encoded in this batch").key
    });
    audit.log_deletion(deletion, keys);
}

//! Decides which proposals enter the next batch.
//!
//! ```text
//! local clients ──> waiting (new data) ──memory and WAL have space──> next batch ──> raft
//!               └─> deletions, alarms ... ────────────────────────────^
//! other members ──> raft, or held until this member can accept them
//! ```
//! A proposal may have to wait for a leader, or for the log, apply or the flusher to catch up. It is dropped if its
//! client stops waiting. A member that has lost its WAL refuses changes.

use std::sync::atomic::{Ordering, fence};

use bytes::Bytes;
use etched_apply::error::Error;
use etched_apply::quota;
use etched_apply::raft_request::{self, RequestKind};
use etched_proto::raftpb::{self, EntryType};
use etched_wal::disk::Disk;

use super::dropped::Reason;
use super::{Fatal, RaftThread};
use crate::state::clock;

/// Maximum total size of the proposals in one batch. Without this limit, a few hundred large values would be held in
/// memory twice, and the first proposal would have to wait for the last.
const BATCH_BYTES_MAX: usize = 16 << 20;

/// No entries are proposed while this many committed entries are waiting for apply. etcd rejects requests at the same
/// threshold.
const UNAPPLIED_MAX: u64 = 5_000;

/// Entries from peers are dropped while the size of the changes queued for apply and the flusher is at least this
/// multiple of `Backlog::unstored_bytes_max`.
const PEER_ENTRIES_MEMORY_FACTOR: usize = 4;

impl<D: Disk> RaftThread<D> {
    pub(super) fn propose_own(&mut self, kind: RequestKind, message: &impl prost::Message) {
        let id = self.member.raft.ids.next();
        self.next_batch.push((id, raft_request::encode_message(id, kind, message)));
    }

    /// Returns whether a leader is known. Returns false while the local leader is confirming its leadership after a
    /// pause.
    pub(super) fn has_leader(&self) -> bool {
        self.node.leader().is_some() && self.leadership_check.is_none()
    }

    /// Returns whether the WAL or apply is so far behind that this member stops proposing.
    pub(super) fn is_behind(&self) -> bool {
        self.log.has_too_many_waiting_bytes() || self.apply_is_behind()
    }

    const fn apply_is_behind(&self) -> bool {
        self.last_committed - self.applied >= UNAPPLIED_MAX
    }

    /// Whether any proposal waits.
    pub(super) fn has_proposals(&self) -> bool {
        !self.next_batch.is_empty()
            || !self.waiting.is_empty()
            || !self.forwarded.is_empty()
            || self.has_changes()
    }

    fn has_changes(&self) -> bool {
        !self.changes.is_empty() || !self.forwarded_changes.is_empty()
    }

    /// Returns whether [`Self::drain_proposals`] could submit any queued proposal now.
    pub(super) fn can_propose(&self) -> bool {
        let has_local = !self.waiting.is_empty() && self.has_space_for_data()
            || !self.changes.is_empty() && self.node.accepts_conf_changes()
            || !self.forwarded_changes.is_empty() && self.accepts_forwarded_changes();
        has_local && self.has_leader() && !self.is_behind()
            || !self.forwarded.is_empty() && self.accepts_forwarded()
    }

    pub(super) fn drain_proposals(&mut self) -> Result<(), Fatal> {
        self.node.set_lacks_wal(self.member.raft.lacks_wal(), raft_request::is_transient);
        if self.node.lacks_wal() {
            self.refuse_changes();
        }
        if self.node.leader().is_some() && self.member.raft.leader().is_none() {
            self.end_wait_for_leader();
        }
        self.propose_forwarded();
        if !self.has_leader() || self.is_behind() {
            self.drop_abandoned();
            self.drop_abandoned_changes();
            return Ok(());
        }
        if self.member.space.disk_is_full() {
            self.refuse_new_data();
        }
        if self.has_space_for_data() {
            let max_bytes = self.memory_left().min(self.log.batch_bytes_max());
            self.take_waiting(max_bytes.min(BATCH_BYTES_MAX));
        } else {
            self.drop_abandoned();
        }
        self.propose_changes()?;
        if self.next_batch.is_empty() {
            return Ok(());
        }
        self.member.timings.taken(&self.next_batch);
        if self.node.syncs_inline() {
            self.node.propose(self.next_batch.drain(..).map(|(_, data)| data))?;
        } else if !self.propose_batch()? {
            // A leadership transfer is in progress. Keep these proposals for the next leader, except for revocations of
            // expired leases, because a new leader restarts the TTL of every lease.
            self.drop_abandoned();
            let waiters = &self.waiters;
            self.next_batch
                .retain(|(id, data)| waiters.contains(*id) || !raft_request::is_lease_revoke(data));
        }
        Ok(())
    }

    /// Records that a leader is now known, and drops the proposals whose clients have timed out. A write that times out
    /// without ever seeing a leader fails with [`Error::DeadlineExceeded`], which the Go client retries, so such a
    /// write must never be proposed. After this call, timeouts return a different error.
    pub(super) fn end_wait_for_leader(&mut self) {
        let now = self.member.lifecycle.now().as_nanos() as u64;
        self.member.raft.status.leader_elected_at.store(now, Ordering::Release);
        // Pairs with the fence in `timeout_error`: either the client's thread sees this time, or this thread sees the
        // cancellation.
        fence(Ordering::SeqCst);
        self.drop_abandoned();
    }

    /// Moves up to `bytes_max` bytes of proposals that add data to the next batch. The first proposal is always moved,
    /// because space is reserved for it.
    fn take_waiting(&mut self, bytes_max: usize) {
        let mut bytes = 0;
        let fits = |(_, data): &&(u64, Bytes)| {
            let is_first = bytes == 0;
            bytes += data.len();
            is_first || bytes <= bytes_max
        };
        let count = self.waiting.iter().take_while(fits).count();
        self.next_batch.extend(self.waiting.drain(..count));
    }

    /// Returns whether there is space for another proposal that adds data. If not, apply or the log thread sends an
    /// event once space is available.
    fn has_space_for_data(&self) -> bool {
        self.memory_left() > 0 && self.log.has_space()
    }

    /// Bytes of the committed changes that are not in the database file yet.
    pub(super) fn unstored_bytes(&self) -> usize {
        self.member.backlog.unstored_bytes()
    }

    /// Returns the remaining byte budget for records that are not yet in the database file.
    pub(super) fn memory_left(&self) -> usize {
        self.member.backlog.unstored_bytes_max().saturating_sub(self.unstored_bytes())
    }

    /// Returns whether apply and the flusher are so far behind that entries from peers are dropped.
    fn store_is_behind(&self) -> bool {
        self.unstored_bytes()
            >= PEER_ENTRIES_MEMORY_FACTOR * self.member.backlog.unstored_bytes_max()
    }

    /// Returns whether the entries in a leader's message can be accepted now.
    ///
    /// A leader sends up to 64 MiB at once. These entries would form one WAL file, which cannot be removed until all of
    /// them are in the database file. When disk space is low, committed entries therefore count against the limit as
    /// soon as they arrive. Uncommitted entries never count, because committing them may require another entry.
    pub(super) fn accepts_entries(&self, message: &raftpb::Message) -> bool {
        let Some(last) = message.entries.last() else { return true };
        let flush = &self.member.store.flush;
        let fits = || {
            let committed = self.node.commit().saturating_sub(self.applied) as usize;
            let bytes: usize = self.node.unapplied().take(committed).map(|data| data.len()).sum();
            // Use the lower limit for entries that are already committed, because dropping them delays no quorum.
            let factor =
                if last.index() <= message.commit() { 1 } else { PEER_ENTRIES_MEMORY_FACTOR };
            bytes + self.member.reader.memory_bytes()
                < flush.disk_capacity_bytes().saturating_mul(factor)
        };
        !self.store_is_behind() && (!flush.has_little_space() || fits())
    }

    /// Rejects proposals that add data while the disk is full, with the error of `Space::check_quota`. The
    /// NOSPACE alarm is about to be raised, so apply would reject these proposals anyway, and in the WAL they would use
    /// space that deletions need. Other proposals are not affected.
    fn refuse_new_data(&mut self) {
        let adds_data = |data: &Bytes| {
            let decoded = raft_request::decode(data.clone());
            decoded.is_ok_and(|decoded| decoded.request.as_ref().is_some_and(quota::adds_data))
        };
        for (id, data) in std::mem::take(&mut self.waiting) {
            if !adds_data(&data) {
                self.next_batch.push((id, data));
                continue;
            }
            match self.waiters.take(id) {
                Some(waiter) => self.respond(waiter, Err(Error::NoSpace)),
                None => self.waiting.push((id, data)),
            }
        }
    }

    /// Rejects the queued changes. The server's own notes, such as lease checkpoints, have no waiter and are kept.
    fn refuse_changes(&mut self) {
        let waiters = &self.waiters;
        let mut refused = Vec::new();
        for queue in [&mut self.waiting, &mut self.next_batch] {
            queue.retain(|(id, data)| {
                raft_request::is_transient(data)
                    || waiters.take(*id).map(|waiter| refused.push(waiter)).is_none()
            });
        }
        refused.extend(self.changes.drain(..).filter_map(|change| waiters.take(change.id)));
        for waiter in refused {
            self.respond(waiter, Err(Error::FilesGone));
        }
    }

    /// Handles a proposal forwarded by a peer, or queues it if it cannot be accepted yet.
    pub(super) fn on_forwarded(&mut self, message: raftpb::Message) {
        // A proposal that is bound to another term is dropped at once.
        let is_stale = ![0, self.node.term()].contains(&message.term());
        let is_transient = |entry: &raftpb::Entry| raft_request::is_transient(entry.data());
        let needs_no_wal =
            || self.has_capacity_for_forwarded() && message.entries.iter().all(is_transient);
        if self.accepts_forwarded() || is_stale || needs_no_wal() {
            return self.step_proposal(message);
        }
        // After a pause, the message may have waited since the pause began. It must not reach another leader long after
        // its client has timed out.
        let since = self.leadership_check.map_or_else(clock::now, |check| check.since);
        if !self.forwarded.hold(message, since, self.member.raft.budgets.held_proposals) {
            self.dropped.count(Reason::TooManyHeld);
        }
    }

    /// Returns whether forwarded proposals can be accepted. A follower only relays them, so the state of its disks is
    /// irrelevant.
    fn accepts_forwarded(&self) -> bool {
        self.has_capacity_for_forwarded() && !self.leads_without_wal()
    }

    fn has_capacity_for_forwarded(&self) -> bool {
        let is_behind = || {
            self.log.holds_forwarded_proposals() || self.apply_is_behind() || self.store_is_behind()
        };
        self.has_leader()
            && self.node.accepts_proposals()
            && !(self.node.is_leader() && is_behind())
    }

    fn propose_forwarded(&mut self) {
        if self.forwarded.is_empty() || !self.accepts_forwarded() {
            return;
        }
        let timeout = self.member.config.request_timeout();
        for message in self.forwarded.take_all(clock::now(), timeout) {
            self.step_proposal(message);
        }
    }

    fn step_proposal(&mut self, mut message: raftpb::Message) {
        let delays_expiry = |entry: &mut raftpb::Entry| {
            entry.r#type() == EntryType::EntryNormal
                && entry.data.as_ref().is_some_and(|data| self.delays_expiry(data))
        };
        if message.entries.extract_if(.., delays_expiry).count() > 0 {
            self.dropped.count(Reason::DelaysExpiry);
            if message.entries.is_empty() {
                return;
            }
        }
        let is_conf_change = |entry: &raftpb::Entry| entry.r#type() == EntryType::EntryConfChange;
        if !self.node.accepts_conf_changes() && message.entries.iter().any(is_conf_change) {
            let bytes_max = self.member.raft.budgets.held_proposals;
            if !self.forwarded_changes.hold(message, clock::now(), bytes_max) {
                self.dropped.count(Reason::TooManyHeld);
            }
        } else if let Err(error) = self.node.step(message) {
            self.dropped.count(Reason::Proposal(error));
        }
    }

    fn accepts_forwarded_changes(&self) -> bool {
        self.node.accepts_conf_changes() && !self.leads_without_wal()
    }

    fn leads_without_wal(&self) -> bool {
        self.node.is_leader() && self.node.lacks_wal()
    }

    fn propose_changes(&mut self) -> Result<(), Fatal> {
        // A membership change must not take effect long after its client has timed out.
        self.drop_abandoned_changes();
        let timeout = self.member.config.request_timeout();
        while self.accepts_forwarded_changes()
            && !self.forwarded_changes.is_empty()
            && let Some(message) = self.forwarded_changes.pop(clock::now(), timeout)
        {
            self.step_proposal(message);
        }
        // Only one membership change may be in flight. The others stay queued until it is applied.
        while self.node.accepts_conf_changes() && !self.changes.is_empty() {
            let change = self.changes.remove(0);
            if self.node.leaves_no_voter(&change) {
                if let Some(waiter) = self.waiters.take(change.id) {
                    self.respond(waiter, Err(Error::NotEnoughStarted));
                }
            } else if !self.node.propose_conf_change(&change)? {
                tracing::warn!("dropped a membership change: raft did not accept the proposal");
            }
        }
        Ok(())
    }

    pub(super) fn drop_abandoned_changes(&mut self) {
        let waiters = &self.waiters;
        self.changes.retain(|change| {
            !waiters.remove_if_cancelled(change.id) && waiters.contains(change.id)
        });
    }

    /// Drops queued proposals whose clients have timed out. Those clients do not expect the write to happen much later.
    pub(super) fn drop_abandoned(&mut self) {
        let waiters = &self.waiters;
        self.waiting.retain(|(id, _)| !waiters.remove_if_cancelled(*id));
        self.next_batch.retain(|(id, _)| !waiters.remove_if_cancelled(*id));
    }
}

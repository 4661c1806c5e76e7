//! The leader's lease maintenance: revoking expired leases, and checkpointing the remaining TTL of long ones.
//!
//! Both are proposed in the leader's own term. If the leader has been deposed, the entries stay in its local log, where
//! the next leader overwrites them. A leader that is not accepting proposals creates neither kind of entry, because the
//! entries would be forwarded to the next leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etched_apply::expiry;
use etched_apply::raft_request::{self, DecodedEntry, Request, RequestKind};
use etched_lease::{EXPIRY_PASS_INTERVAL, FULL_PASS_INTERVAL, Lessor};
use etched_proto::etcdserverpb as pb;
use etched_wal::disk::Disk;
use prost::Message as _;

use super::RaftThread;
use crate::store::flush::deletions::{GUARANTEED_TOMBSTONE_BYTES, lease_reserve, tombstone_bytes};

/// Number of unapplied entries that adds one interval to the delay before the next pass over the expired leases. The
/// delay grows because each pass reads all unapplied entries.
const UNAPPLIED_PER_PAUSE: u64 = 2000;

/// Timeout for acquiring the lessor lock. Apply holds the lock for longer when it revokes a lease with very many keys.
const LESSOR_LOCK_TIMEOUT: Duration = Duration::from_millis(1);

/// The state of the leader's passes over its leases.
#[derive(Debug)]
pub(super) struct LeaseExpiry {
    pub(super) next_pass: Instant,
    /// The current expiry delay and the time at which it was computed; see [`RaftThread::delay_lease_expiry`].
    delay: (Duration, Instant),
    /// The total tombstone bytes of the proposed revocations, and the log index that the database file must reach to
    /// contain all of those revocations.
    unstored: (u64, u64),
    /// Expired leases that a pass has skipped, because unapplied entries may replace them with new leases. See
    /// [`RaftThread::delays_expiry`].
    skipped: BTreeSet<i64>,
}

impl LeaseExpiry {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            next_pass: now,
            delay: (Duration::ZERO, now),
            unstored: (0, 0),
            skipped: BTreeSet::new(),
        }
    }
}

impl<D: Disk> RaftThread<D> {
    /// Proposes revocations and checkpoints that are due. Returns the time until the next call.
    pub(super) fn propose_due_leases(&mut self, now: Instant) -> Duration {
        // A leader that may be losing leadership proposes nothing, because its entries would be forwarded to the new
        // leader.
        let is_leader = self.node.is_leader() && self.leadership_check.is_none();
        if !is_leader || self.node.is_transferring_leadership() || self.is_behind() {
            return EXPIRY_PASS_INTERVAL;
        }
        if !self.forwarded.is_empty() {
            // Wait until the forwarded proposals are appended, so that the next pass sees them in the raft log.
            return EXPIRY_PASS_INTERVAL;
        }
        self.delay_lease_expiry(now);
        if self.node.is_quorum_overdue() {
            // Do not revoke leases without recent contact with a quorum. The leader's entries may still reach members
            // whose renewals cannot reach the leader.
            return EXPIRY_PASS_INTERVAL;
        }
        let has_more = [self.revoke_expired(), self.checkpoint_leases()].contains(&true);
        if !has_more {
            return EXPIRY_PASS_INTERVAL;
        }
        let unapplied = self.node.last_index().saturating_sub(self.applied);
        let pauses = u32::try_from(1 + unapplied / UNAPPLIED_PER_PAUSE).unwrap_or(u32::MAX);
        (FULL_PASS_INTERVAL * pauses).min(EXPIRY_PASS_INTERVAL)
    }

    /// Delays lease expiry by the time that renewals wait for this leader's disk or for a confirmation round. No lease
    /// may expire because of such a wait. Afterwards the delay shrinks by half a second per second, so that pending
    /// renewals complete first.
    ///
    /// A new leader starts without a delay, because it resets all leases to their full TTL.
    pub(super) fn delay_lease_expiry(&mut self, now: Instant) {
        let (previous, since) = self.expiry.delay;
        let decayed = previous.saturating_sub(now.saturating_duration_since(since) / 2);
        let longest_wait = self.node.disk_wait_time().max(self.reads.oldest_renewal_age(now));
        let delay = if self.node.is_leader() { decayed.max(longest_wait) } else { Duration::ZERO };
        if delay != previous {
            let Some(mut lessor) = self.member.leases.lessor.try_lock_for(LESSOR_LOCK_TIMEOUT)
            else {
                return;
            };
            lessor.set_expiry_delay(delay);
        }
        self.expiry.delay = (delay, now);
    }

    /// Proposes to revoke expired leases. Returns whether there may be more.
    fn revoke_expired(&mut self) -> bool {
        if self.member.cluster.read().has_alarm(pb::AlarmType::Corrupt) {
            // Apply would refuse each of these entries, and the next pass would propose them again.
            return false;
        }
        if self.member.space.admit_tombstones().is_err() {
            // These leases are revoked when the disk has space for the tombstones of their keys.
            return false;
        }
        let member = Arc::clone(&self.member);
        let Some(mut lessor) = member.leases.lessor.try_lock_for(LESSOR_LOCK_TIMEOUT) else {
            return true;
        };
        self.expiry.skipped.retain(|id| lessor.is_expired(*id));
        let mut expired = lessor.expired(member.lifecycle.now(), etched_lease::EXPIRED_PER_PASS);
        if expired.is_empty() {
            return false;
        }
        let has_more = lessor.has_more_expired();
        self.retain_revocable(&mut expired, &lessor);
        drop(lessor);
        let regranted = expiry::regranted_leases(self.unapplied());
        self.expiry.skipped.extend(expired.extract_if(.., |id| regranted.contains(id)));
        for id in expired {
            member.metrics.lease_expired.inc();
            let revoke = pb::LeaseRevokeRequest { id }.encode_to_vec();
            let id = member.raft.ids.next();
            let caller = member.auth.internal_caller();
            let data =
                raft_request::encode_with_caller(id, &caller, RequestKind::LeaseRevoke, &revoke);
            member.audit.as_ref().inspect(|audit| audit.on_expiry_proposed(id));
            self.next_batch.push((id, data));
        }
        has_more
    }

    /// Removes from `expired` the leases whose tombstones would not fit into the database file. Revoking them would
    /// block every later change, even a compaction. The lessor reports these leases again later.
    fn retain_revocable(&mut self, expired: &mut Vec<i64>, lessor: &Lessor) {
        let space = self.member.raft.status.deletion_space.load(Ordering::Acquire);
        // Records can take up twice their size in the database file.
        let space = space.saturating_sub(2 * self.unstored_bytes() as u64);
        if space >= lease_reserve(lessor) {
            return;
        }
        let (used_before, index) = self.expiry.unstored;
        let used_before = if index > self.stored { used_before } else { 0 };
        let space = space.max(GUARANTEED_TOMBSTONE_BYTES);
        let count = expired.len();
        let mut used_bytes = used_before;
        expired.retain(|id| {
            let bytes: u64 = lessor.keys_of(*id).map(|key| tombstone_bytes(key.len())).sum();
            let fits = used_bytes + bytes <= space;
            used_bytes += if fits { bytes } else { 0 };
            fits
        });
        if used_bytes > used_before {
            let proposed = (self.next_batch.len() + expired.len()) as u64;
            self.expiry.unstored = (used_bytes, self.node.last_index() + proposed);
        }
        if expired.len() < count {
            tracing::warn!(
                leases = count - expired.len(),
                "what-to-do" =
                    "make room on the disk of the data directory, or delete keys and compact",
                "expired leases are not revoked yet: the disk has no room for the deletion of their keys"
            );
        }
    }

    /// Returns the leases that unapplied entries grant or revoke. Empty if all entries up to `index` are applied.
    pub(super) fn changing_leases(&self, index: u64) -> Vec<i64> {
        if index <= self.applied {
            Vec::new()
        } else {
            expiry::changed_leases(self.node.unapplied())
        }
    }

    /// The entries that will be applied before the next proposal.
    fn unapplied(&self) -> impl Iterator<Item = Bytes> {
        self.node.unapplied().chain(self.next_batch.iter().map(|(_, data)| data.clone()))
    }

    /// Returns whether a client's proposal must be dropped, because it revokes an expired lease that a pass has skipped.
    ///
    /// Only apply can tell whether the user may revoke the lease. A user without that right could therefore keep it
    /// alive, by always having a revocation and a grant in the log.
    pub(super) fn delays_expiry(&self, data: &Bytes) -> bool {
        if self.expiry.skipped.is_empty() || !raft_request::is_lease_revoke(data) {
            return false;
        }
        let Ok(DecodedEntry { request: Some(Request::LeaseRevoke(revoke)), .. }) =
            raft_request::decode(data.clone())
        else {
            return false;
        };
        let lessor = || self.member.leases.lessor.try_lock_for(LESSOR_LOCK_TIMEOUT);
        self.expiry.skipped.contains(&revoke.id)
            && lessor().is_some_and(|lessor| lessor.is_expired(revoke.id))
    }

    /// Proposes lease checkpoints. Returns whether more checkpoints may be due than fit into one proposal.
    fn checkpoint_leases(&mut self) -> bool {
        let now = self.member.lifecycle.now();
        let Some(mut lessor) = self.member.leases.lessor.try_lock_for(LESSOR_LOCK_TIMEOUT) else {
            return true;
        };
        let mut due = lessor.due_checkpoints(now, etched_lease::CHECKPOINTS_PER_PROPOSAL);
        if due.is_empty() {
            return false;
        }
        let has_more = due.len() == etched_lease::CHECKPOINTS_PER_PROPOSAL;
        let regranted = expiry::regranted_leases(self.unapplied());
        for skipped in due.extract_if(.., |due| regranted.contains(&due.id)) {
            lessor.skip_checkpoint(skipped.id, now);
        }
        drop(lessor);
        if due.is_empty() {
            return has_more;
        }
        let checkpoints = due
            .into_iter()
            .map(|due| pb::LeaseCheckpoint { id: due.id, remaining_ttl: due.remaining_ttl });
        let request = pb::LeaseCheckpointRequest { checkpoints: checkpoints.collect() };
        self.propose_own(RequestKind::LeaseCheckpoint, &request);
        has_more
    }
}

#[cfg(test)]
mod tests {
    use etched_authentication::NoCredentials;
    use etched_sim::SimDisk;

    use super::*;
    use crate::leases::local::renew_one;
    use crate::state::member::MemberState;
    use crate::testing;
    use etched_settings::{Config, Gate};

    async fn propose(member: &MemberState, kind: RequestKind, request: impl prost::Message) {
        let outcome = member.proposals.submit(NoCredentials, kind, &request.encode_to_vec()).await;
        outcome.expect("the disk works").result.expect("the request is applied");
    }

    async fn grant(member: &MemberState, id: i64, ttl: i64) {
        propose(member, RequestKind::LeaseGrant, pb::LeaseGrantRequest { id, ttl }).await;
    }

    async fn checkpoint(member: &MemberState, id: i64, remaining_ttl: i64) {
        let checkpoints = vec![pb::LeaseCheckpoint { id, remaining_ttl }];
        propose(member, RequestKind::LeaseCheckpoint, pb::LeaseCheckpointRequest { checkpoints })
            .await;
    }

    /// The remaining seconds of a lease on the leader.
    fn remaining_seconds(member: &MemberState, id: i64) -> i64 {
        let lease = member.leases.lessor.lock().time_to_live(id, member.lifecycle.now(), false);
        lease.expect("the lease exists").remaining.expect("the lessor is primary")
    }

    #[test]
    fn lease_checkpoint_survives_a_restart_until_the_lease_is_renewed() {
        let disk = SimDisk::new();
        let member = || testing::start_as(&disk, testing::config()).expect("the member starts");
        testing::with_member(member(), async |state, _| {
            grant(&state, 7, 600).await;
            checkpoint(&state, 7, 100).await;
            checkpoint(&state, 8, 100).await;
            assert!(
                remaining_seconds(&state, 7) > 500,
                "a checkpoint takes effect at the next promotion"
            );
        });
        testing::with_member(member(), async |state, _| {
            assert!(
                (1..=101).contains(&remaining_seconds(&state, 7)),
                "{}",
                remaining_seconds(&state, 7)
            );
            assert_eq!(renew_one(&state, 7).await, Ok(600));
        });
        testing::with_member(member(), async |state, _| {
            assert!(
                remaining_seconds(&state, 7) > 500,
                "the renewal survives a restart: {}",
                remaining_seconds(&state, 7)
            );
        });
    }

    #[test]
    fn leader_checkpoints_remaining_ttl_when_the_gate_is_enabled() {
        let config = Config {
            // A checkpoint records less than the full TTL only after at least one second has passed.
            lease_checkpoint_interval: Duration::from_millis(1100),
            gates: [(Gate::LeaseCheckpoint, true)].into(),
            ..testing::config()
        };
        let disk = SimDisk::new();
        let member = || testing::start_as(&disk, config.clone()).expect("the member starts");
        testing::with_member(member(), async |state, _| {
            grant(&state, 7, 600).await;
            let applied = || state.raft.status.applied.load(Ordering::Acquire);
            let before = applied();
            let mut puts = 0;
            let began = Instant::now();
            while applied() <= before + puts {
                assert!(began.elapsed() < Duration::from_secs(60), "no checkpoint was proposed");
                puts += 1;
                propose(
                    &state,
                    RequestKind::Put,
                    pb::PutRequest { key: "k".into(), ..Default::default() },
                )
                .await;
            }
            let mut lessor = state.leases.lessor.lock();
            lessor.promote(state.lifecycle.now(), Duration::ZERO);
            drop(lessor);
            assert!(remaining_seconds(&state, 7) < 599, "{}", remaining_seconds(&state, 7));
        });
    }
}

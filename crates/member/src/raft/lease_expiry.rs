//! The leader's work on leases: it revokes expired ones, and stores the remaining time of long ones.
//!
//! Both are proposed in the leader's own term. A deposed leader has them only in its own log, where the next leader
//! overwrites them. A leader that takes no proposals proposes none of them, because they would be forwarded to the
//! next leader.

use std::time::{Duration, Instant};

use bytes::Bytes;
use etched_apply::expiry;
use etched_apply::raft_request::{self, Decoded, Field, Request};
use etched_auth_store::Action;
use etched_proto::etcdserverpb as pb;
use etched_wal::disk::Disk;
use prost::Message as _;

use super::RaftThread;

/// Each pass over expired leases reads all entries that are not applied. For each so many of them, the pause before the
/// next pass grows by its usual time.
const UNAPPLIED_PER_PAUSE: u64 = 2000;

impl<D: Disk> RaftThread<D> {
    /// Called when the first entry of this leader's term is applied. Leases expire on this member from now on. All
    /// earlier entries are applied too, and some of them may have the remaining time of leases.
    pub(super) fn promote_lessor(&self) {
        let mut lessor = self.shared.lessor.lock();
        if !lessor.is_primary() {
            lessor.promote(self.shared.now(), self.shared.config.election_timeout);
        }
        self.shared.became_leader.notify_one();
    }

    /// Proposes revocations and checkpoints that are due. Returns the time until the next call.
    pub(super) fn propose_due_leases(&mut self) -> Duration {
        self.delay_lease_expiry(Instant::now());
        let leads = self.node.is_leader() && self.leadership_check.is_none();
        if !leads || self.node.is_handing_over() || self.log.has_too_many_waiting_bytes() {
            // A leader that is being replaced does not propose any either, because its entries would go to the new
            // leader.
            return etched_lease::EXPIRY_PASS_INTERVAL;
        }
        if !self.forwarded.is_empty() {
            // These proposals get into the log first. The next pass sees them there.
            return etched_lease::EXPIRY_PASS_INTERVAL;
        }
        let has_more = [self.revoke_expired(), self.checkpoint_leases()].contains(&true);
        if !has_more {
            return etched_lease::EXPIRY_PASS_INTERVAL;
        }
        let unapplied = self.node.last_index().saturating_sub(self.applied.index);
        let pauses = u32::try_from(1 + unapplied / UNAPPLIED_PER_PAUSE).unwrap_or(u32::MAX);
        (etched_lease::FULL_PASS_INTERVAL * pauses).min(etched_lease::EXPIRY_PASS_INTERVAL)
    }

    /// While this leader's disk does not answer, renewals wait. The other members would still commit a revocation. So
    /// leases expire later by the time for which the disk has not answered. After that, this delay shrinks by half a
    /// second per second, so that the waiting renewals are answered first.
    ///
    /// A new leader begins without a delay, because it gives all leases their full time again.
    pub(super) fn delay_lease_expiry(&mut self, now: Instant) {
        let since = now.saturating_duration_since(self.expiry_delay.1);
        let left = self.expiry_delay.0.saturating_sub(since / 2);
        let leads = self.node.is_leader();
        let delay = if leads { left.max(self.node.disk_waits()) } else { Duration::ZERO };
        if delay != self.expiry_delay.0 {
            self.shared.lessor.lock().set_expiry_delay(delay);
        }
        self.expiry_delay = (delay, now);
    }

    /// Proposes to revoke expired leases. Returns whether there may be more than one pass takes.
    fn revoke_expired(&mut self) -> bool {
        if self.shared.cluster.read().has_alarm(pb::AlarmType::Corrupt) {
            // Apply would refuse each of these entries, and the next pass would propose them again.
            return false;
        }
        if self.shared.admit_tombstones().is_err() {
            // These leases are revoked when the disk has room for the tombstones of their keys.
            return false;
        }
        let now = self.shared.now();
        let mut expired = self.shared.lessor.lock().expired(now, etched_lease::EXPIRED_PER_PASS);
        let has_more = expired.len() == etched_lease::EXPIRED_PER_PASS;
        if !expired.is_empty() {
            let replaced =
                expiry::replaced(self.unapplied().filter(|data| !self.is_forbidden(data)));
            expired.retain(|id| !replaced.contains(id));
        }
        for id in expired {
            self.shared.metrics.lease_expired.inc();
            let revoke = pb::LeaseRevokeRequest { id }.encode_to_vec();
            let (id, caller) = (self.shared.ids.next(), self.shared.auth.own_caller());
            self.ready
                .push((id, raft_request::encode_for(id, &caller, Field::LeaseRevoke, &revoke)));
        }
        has_more
    }

    /// The entries that will be applied before the next proposal.
    fn unapplied(&self) -> impl Iterator<Item = Bytes> {
        self.node.unapplied().chain(self.ready.iter().map(|(_, data)| data.clone()))
    }

    /// Whether an entry is a revocation that its user may not make. With these, any user could keep an expired lease.
    fn is_forbidden(&self, data: &Bytes) -> bool {
        if !raft_request::revokes(data) || !self.shared.auth.is_enabled() {
            return false;
        }
        let Ok(Decoded { caller, request: Some(Request::LeaseRevoke(revoke)), .. }) =
            raft_request::decode(data.clone())
        else {
            return false;
        };
        self.shared.auth.authorize(&caller, Action::WriteLease(revoke.id), &*self.shared).is_err()
    }

    /// Proposes to store the remaining time of leases. Returns whether there may be more than one proposal holds.
    fn checkpoint_leases(&mut self) -> bool {
        let now = self.shared.now();
        let mut due =
            self.shared.lessor.lock().due_checkpoints(now, etched_lease::CHECKPOINTS_PER_PROPOSAL);
        if due.is_empty() {
            return false;
        }
        let has_more = due.len() == etched_lease::CHECKPOINTS_PER_PROPOSAL;
        // Forbidden revocations count here too: a missing checkpoint can only make a lease longer.
        let replaced = expiry::replaced(self.unapplied());
        for skipped in due.extract_if(.., |due| replaced.contains(&due.id)) {
            self.shared.lessor.lock().skip_checkpoint(skipped.id, now);
        }
        if due.is_empty() {
            return has_more;
        }
        let checkpoints = due
            .into_iter()
            .map(|due| pb::LeaseCheckpoint { id: due.id, remaining_ttl: due.remaining_ttl });
        let request = pb::LeaseCheckpointRequest { checkpoints: checkpoints.collect() };
        self.propose_own(Field::LeaseCheckpoint, &request);
        has_more
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;
    use std::time::Instant;

    use etched_authentication::NoCredentials;
    use etched_sim::SimDisk;

    use super::*;
    use crate::config::{Config, Feature};
    use crate::leases::renew_one_here;
    use crate::member_state::MemberState;
    use crate::testing;

    async fn propose(shared: &MemberState, field: Field, request: impl prost::Message) {
        let outcome = shared.propose(NoCredentials, field, &request.encode_to_vec()).await;
        outcome.expect("a working disk").result.expect("applied");
    }

    async fn grant(shared: &MemberState, id: i64, ttl: i64) {
        propose(shared, Field::LeaseGrant, pb::LeaseGrantRequest { id, ttl }).await;
    }

    async fn checkpoint(shared: &MemberState, id: i64, remaining_ttl: i64) {
        let checkpoints = vec![pb::LeaseCheckpoint { id, remaining_ttl }];
        propose(shared, Field::LeaseCheckpoint, pb::LeaseCheckpointRequest { checkpoints }).await;
    }

    /// The remaining seconds of a lease on the leader.
    fn left(shared: &MemberState, id: i64) -> i64 {
        let lease = shared.lessor.lock().time_to_live(id, shared.now(), false);
        lease.expect("a lease").remaining.expect("a leader")
    }

    #[test]
    fn what_another_leader_recorded_is_kept_over_a_restart_without_the_gate_and_a_renewal_clears_it()
     {
        let disk = SimDisk::new();
        let member = || testing::start_as(&disk, testing::config()).expect("a member");
        testing::with_member(member(), async |shared, _| {
            grant(&shared, 7, 600).await;
            checkpoint(&shared, 7, 100).await;
            checkpoint(&shared, 8, 100).await;
            assert!(left(&shared, 7) > 500, "it counts from the next promotion on");
        });
        testing::with_member(member(), async |shared, _| {
            assert!((1..=101).contains(&left(&shared, 7)), "{}", left(&shared, 7));
            assert_eq!(renew_one_here(&shared, 7).await, Ok(600));
        });
        testing::with_member(member(), async |shared, _| {
            assert!(left(&shared, 7) > 500, "what a client was told holds: {}", left(&shared, 7));
        });
    }

    #[test]
    fn with_the_gate_a_leader_records_what_long_leases_have_to_go() {
        let gate = Feature { name: "LeaseCheckpoint", beta: false, enabled: true };
        let config = Config {
            // A lease has no checkpoint with less than its whole time before a second has passed.
            lease_checkpoint_interval: Duration::from_millis(1100),
            features: vec![gate],
            ..testing::config()
        };
        let disk = SimDisk::new();
        let member = || testing::start_as(&disk, config.clone()).expect("a member");
        testing::with_member(member(), async |shared, _| {
            grant(&shared, 7, 600).await;
            let applied = || shared.raft_status.applied.load(Ordering::Acquire);
            let (before, mut puts) = (applied(), 0);
            let began = Instant::now();
            while applied() <= before + puts {
                assert!(began.elapsed() < Duration::from_secs(60), "nothing is recorded");
                puts += 1;
                propose(
                    &shared,
                    Field::Put,
                    pb::PutRequest { key: "k".into(), ..Default::default() },
                )
                .await;
            }
            let mut lessor = shared.lessor.lock();
            lessor.promote(shared.now(), Duration::ZERO);
            drop(lessor);
            assert!(left(&shared, 7) < 599, "{}", left(&shared, 7));
        });
    }
}

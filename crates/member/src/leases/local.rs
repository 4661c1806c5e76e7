//! Renews leases in the local lessor when this member is the leader.

use std::time::Duration;

use etched_apply::error::Error;
use etched_apply::raft_request::{self, RequestKind};
use etched_lease::{CHECKPOINTS_PER_PROPOSAL, Lessor, RenewError};
use etched_member_metrics::Metrics;
use etched_proto::etcdserverpb as pb;
use parking_lot::MutexGuard;

use super::RenewedTtl;
use crate::leases::table::Leases;
use crate::lifecycle::Lifecycle;
use crate::raft::interface::event::Event;
use crate::raft::interface::handle::RaftHandle;
use crate::state::member::MemberState;

/// Maximum delay before an uncertain renewal is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Renews leases, and returns the result for each.
///
/// # Errors
/// [`Error::NotLeader`]: the caller must forward all of these renewals to the leader. [`Error::Timeout`],
/// [`Error::Stopped`].
pub async fn renew(member: &MemberState, ids: &[i64]) -> Result<Vec<RenewedTtl>, Error> {
    let mut with_checkpoint = Vec::new();
    for chunk in ids.chunks(CHECKPOINTS_PER_PROPOSAL) {
        let mut lessor = lock_lessor(&member.leases).await;
        let now = member.lifecycle.now();
        for id in chunk {
            match lessor.renew(*id, now) {
                Ok(renewed) if renewed.clear_checkpoint => with_checkpoint.push(*id),
                Err(RenewError::NotPrimary) => return Err(Error::NotLeader),
                Ok(_) | Err(_) => {}
            }
        }
    }
    for chunk in with_checkpoint.chunks(CHECKPOINTS_PER_PROPOSAL) {
        clear_checkpoints(&member.raft, chunk);
    }
    // A former leader must not confirm that a lease still exists.
    let changing_leases = member.reads.confirm_leader().await?;
    // The TTL in the response counts from now, so renew the leases again after the confirmation.
    let mut lessor = lock_lessor(&member.leases).await;
    let renew = |id: &i64| {
        let renewed = renew_confirmed(&member.lifecycle, &member.metrics, &mut lessor, *id)?;
        Ok(renewed.filter(|_| changing_leases.binary_search(id).is_err()))
    };
    ids.iter().map(renew).collect()
}

/// Renews a lease on a member whose leadership is confirmed.
///
/// # Errors
/// [`Error::NotLeader`].
pub(super) fn renew_confirmed(
    lifecycle: &Lifecycle,
    metrics: &Metrics,
    lessor: &mut Lessor,
    id: i64,
) -> Result<RenewedTtl, Error> {
    match lessor.renew(id, lifecycle.now()) {
        Ok(renewed) if !renewed.clear_checkpoint => {
            metrics.lease_renewed.inc();
            Ok(Some(renewed.ttl))
        }
        // The result is uncertain, because the revocation of an expired lease may still fail. It becomes certain once
        // the revocation is applied.
        Ok(_) | Err(RenewError::Expired) => Ok(None),
        Err(RenewError::LeaseNotFound) => Ok(Some(0)),
        Err(RenewError::NotPrimary) => Err(Error::NotLeader),
    }
}

/// Renews one lease, and waits until the result is certain.
///
/// # Errors
/// As [`renew`].
pub async fn renew_one(member: &MemberState, id: i64) -> Result<i64, Error> {
    loop {
        let revoked = member.leases.revoked.notified();
        if let [Some(ttl)] = renew(member, &[id]).await?[..] {
            return Ok(ttl);
        }
        // By the next attempt, a pending grant or checkpoint reset may have been applied.
        let _ = tokio::time::timeout(RETRY_INTERVAL, revoked).await;
    }
}

/// Locks the lessor without blocking for long, because this thread may have to send heartbeats. Apply can hold the lock
/// for a long time while it revokes a lease with many keys.
pub(super) async fn lock_lessor(leases: &Leases) -> MutexGuard<'_, Lessor> {
    const WAIT: Duration = Duration::from_millis(1);
    loop {
        if let Some(lessor) = leases.lessor.try_lock_for(WAIT) {
            return lessor;
        }
        tokio::time::sleep(WAIT).await;
    }
}

/// Proposes to clear the checkpoints of these leases. Otherwise the next leader would expire them earlier than the
/// returned TTL promises. Their renewals stay uncertain until the entry is applied, but do not delay the rest of the
/// round.
fn clear_checkpoints(raft: &RaftHandle, ids: &[i64]) {
    let cleared = ids.iter().map(|id| pb::LeaseCheckpoint { id: *id, remaining_ttl: 0 });
    let id = raft.ids.next();
    let request = pb::LeaseCheckpointRequest { checkpoints: cleared.collect() };
    let data = raft_request::encode_message(id, RequestKind::LeaseCheckpoint, &request);
    raft.mailbox().send(Event::Propose { id, data, waiter: None });
}

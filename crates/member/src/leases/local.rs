//! Renews leases with the lessor of this member, if it leads.

use std::time::Duration;

use etched_apply::error::Error;
use etched_apply::raft_request::{self, RequestKind};
use etched_lease::{CHECKPOINTS_PER_PROPOSAL, Lessor, RenewError};
use etched_metrics::Metrics;
use etched_proto::etcdserverpb as pb;
use parking_lot::MutexGuard;

use super::RenewedTtl;
use crate::leases::table::Leases;
use crate::lifecycle::Lifecycle;
use crate::raft::interface::event::Event;
use crate::state::member::MemberState;

/// The longest pause before an uncertain renewal is made again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Renews leases, and returns the result for each.
///
/// # Errors
/// [`Error::NotLeader`]: the leader has to renew all of these leases. [`Error::Timeout`], [`Error::Stopped`].
pub async fn renew(member: &MemberState, ids: &[i64]) -> Result<Vec<RenewedTtl>, Error> {
    let mut with_checkpoint = Vec::new();
    for part in ids.chunks(CHECKPOINTS_PER_PROPOSAL) {
        let mut lessor = lock_lessor(&member.leases).await;
        let now = member.now();
        for id in part {
            match lessor.renew(*id, now) {
                Ok(renewed) if renewed.clear_checkpoint => with_checkpoint.push(*id),
                Err(RenewError::NotPrimary) => return Err(Error::NotLeader),
                Ok(_) | Err(_) => {}
            }
        }
    }
    for part in with_checkpoint.chunks(CHECKPOINTS_PER_PROPOSAL) {
        clear_checkpoints(member, part);
    }
    // A former leader must not confirm that a lease still exists.
    let changing = member.confirm_leader().await?;
    // The TTL in a response counts from now, so the leases are renewed once more.
    let mut lessor = lock_lessor(&member.leases).await;
    let renew = |id: &i64| {
        let renewed = renew_confirmed(&member.lifecycle, &member.metrics, &mut lessor, *id)?;
        Ok(renewed.filter(|_| changing.binary_search(id).is_err()))
    };
    ids.iter().map(renew).collect()
}

/// Renews a lease, for a member that knows that it leads.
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
        // The revocation of an expired lease may still fail. After it is applied, the response is certain.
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
        // After the pause, the lease may be granted or its checkpoint cleared.
        let _ = tokio::time::timeout(RETRY_INTERVAL, revoked).await;
    }
}

/// Locks the lessor without blocking this thread for long, because it may have to send heartbeats. Apply holds the
/// lessor for long while it revokes a lease with very many keys.
pub(super) async fn lock_lessor(leases: &Leases) -> MutexGuard<'_, Lessor> {
    const WAIT: Duration = Duration::from_millis(1);
    loop {
        if let Some(lessor) = leases.lessor.try_lock_for(WAIT) {
            return lessor;
        }
        tokio::time::sleep(WAIT).await;
    }
}

/// Proposes to clear the stored remaining time of leases. Otherwise, the next leader would expire them before the time
/// that this one answers. These renewals are uncertain until that is applied; the others of the round do not wait.
fn clear_checkpoints(member: &MemberState, ids: &[i64]) {
    let cleared = ids.iter().map(|id| pb::LeaseCheckpoint { id: *id, remaining_ttl: 0 });
    let id = member.raft.ids.next();
    let request = pb::LeaseCheckpointRequest { checkpoints: cleared.collect() };
    let data = raft_request::encode_message(id, RequestKind::LeaseCheckpoint, &request);
    member.raft.mailbox().send(Event::Propose { id, data, waiter: None });
}

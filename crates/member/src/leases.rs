//! The leader renews leases here. A follower forwards renewals to the leader, see `peers/leader.rs`.

use etched_apply::raft_request::Field;
use etched_authentication::NoCredentials;
use etched_lease::{CHECKPOINTS_PER_PROPOSAL, RenewError};
use etched_proto::etcdserverpb as pb;
use prost::Message as _;

use crate::member_state::MemberState;

/// The TTL of a renewed lease in seconds, or 0 if there is no such lease. None if that is not certain yet: then the
/// lease has to be renewed in a request of its own.
pub type RenewedTtl = Option<i64>;

/// This member does not lead, so its lessor cannot renew leases.
#[derive(Debug, PartialEq, Eq)]
pub struct NotPrimary;

/// Renews leases with this member's own lessor. That works on the leader only. Adds the result for each lease to
/// `renewed`.
///
/// # Errors
/// [`NotPrimary`]: the leader has to renew all of these leases.
pub async fn renew_here(
    shared: &MemberState,
    ids: &[i64],
    renewed: &mut Vec<RenewedTtl>,
) -> Result<(), NotPrimary> {
    let mut on_record = Vec::new();
    for id in ids {
        let result = shared.lessor.lock().renew(*id, shared.now());
        renewed.push(match result {
            Ok(lease) if lease.clear_checkpoint => {
                on_record.push(renewed.len());
                None
            }
            Ok(lease) => {
                shared.metrics.lease_renewed.inc();
                Some(lease.ttl)
            }
            Err(RenewError::LeaseNotFound) => Some(0),
            Err(RenewError::Expired) => None,
            Err(RenewError::NotPrimary) => return Err(NotPrimary),
        });
    }
    for part in on_record.chunks(CHECKPOINTS_PER_PROPOSAL) {
        clear_checkpoints(shared, part.iter().map(|at| ids[*at])).await?;
        for at in part {
            renewed[*at] = Some(renew_one_here(shared, ids[*at]).await?);
        }
    }
    Ok(())
}

/// Renews one lease, and waits until the result is certain.
///
/// # Errors
/// [`NotPrimary`]: the leader has to renew the lease.
pub async fn renew_one_here(shared: &MemberState, id: i64) -> Result<i64, NotPrimary> {
    loop {
        let revoked = shared.revoked.notified();
        let renewed = shared.lessor.lock().renew(id, shared.now());
        match renewed {
            Ok(renewed) if !renewed.clear_checkpoint => {
                shared.metrics.lease_renewed.inc();
                return Ok(renewed.ttl);
            }
            Ok(_) => clear_checkpoints(shared, [id]).await?,
            // The revocation of this lease is proposed, but not applied. After that the answer is certain.
            Err(RenewError::Expired) => revoked.await,
            Err(RenewError::LeaseNotFound) => return Ok(0),
            Err(RenewError::NotPrimary) => return Err(NotPrimary),
        }
    }
}

/// Clears the stored remaining time of leases. Otherwise, the next leader would expire them before the time that this
/// one answers.
async fn clear_checkpoints(
    shared: &MemberState,
    ids: impl IntoIterator<Item = i64>,
) -> Result<(), NotPrimary> {
    let cleared = ids.into_iter().map(|id| pb::LeaseCheckpoint { id, remaining_ttl: 0 });
    let body = pb::LeaseCheckpointRequest { checkpoints: cleared.collect() }.encode_to_vec();
    let cleared = Box::pin(shared.propose(NoCredentials, Field::LeaseCheckpoint, &body)).await;
    // This member may have lost the leadership, so the caller asks the leader.
    cleared.map(drop).map_err(|_| NotPrimary)
}

//! Renews the leases of all streams in batches. A round is one leadership confirmation on the leader, or one request
//! from a follower to the leader.
//!
//! A round takes one or two round trips, regardless of its size. The number of leases that a member can keep alive
//! therefore depends neither on peer latency nor on the number of streams.

use std::sync::Arc;

use etched_apply::error::Error;
use tokio::time::Instant;

use super::{RenewedTtl, forward, local};
use crate::leases::table::Leases;
use crate::leases::table::{Renewal, RenewalQueue};
use crate::raft::interface::handle::RaftHandle;
use crate::state::member::MemberState;

/// Maximum number of renewals in a round. This keeps the request below the 64 KiB that etcd reads.
const BATCH_MAX: usize = 2048;
/// Maximum number of concurrent rounds. Further renewals are queued for the next round.
const ROUNDS_MAX: usize = 4;
/// Maximum number of concurrent rounds if the leader renews only one lease per request. Each round needs a connection.
const UNBATCHED_ROUNDS_MAX: usize = 56;

/// Queues renewals. Retries go to the front, because later responses on their stream wait for them.
pub(super) fn submit(
    member: &Arc<MemberState>,
    renewals: impl DoubleEndedIterator<Item = Renewal>,
    is_retry: bool,
) {
    let mut queue = member.leases.renewals.lock();
    if is_retry {
        renewals.rev().for_each(|renewal| queue.waiting.push_front(renewal));
    } else {
        queue.waiting.extend(renewals);
    }
    let (batch_max, rounds_max) = limits(&member.raft, &queue);
    let new_tasks =
        queue.waiting.len().div_ceil(batch_max).min(rounds_max.saturating_sub(queue.tasks));
    queue.tasks += new_tasks;
    for _ in 0..new_tasks {
        tokio::task::spawn_local(run(Arc::clone(member)));
    }
}

/// Returns the maximum batch size and the maximum number of concurrent rounds for the current leader.
fn limits(raft: &RaftHandle, queue: &RenewalQueue) -> (usize, usize) {
    match queue.unbatched_leader.is_some_and(|unbatched| raft.leader() == Some(unbatched)) {
        true => (1, UNBATCHED_ROUNDS_MAX),
        false => (BATCH_MAX, ROUNDS_MAX),
    }
}

/// Runs rounds until the queue is empty.
async fn run(member: Arc<MemberState>) {
    while let Some((ids, mut batch)) = next_batch(&member.leases, &member.raft) {
        // Give a renewal a full attempt even if it has waited long in the queue.
        let deadline = batch[0].deadline.max(Instant::now() + member.config.election_timeout);
        // The deadline that a renewal would have if it arrived now.
        let latest_deadline = Instant::now() + member.config.request_timeout();
        let result = round(&member, &ids, deadline).await;
        if let (Ok(_), &[id]) = (&result, &ids[..]) {
            // Older renewals of this lease may have been requeued by a round in which the leader renewed only the first
            // lease of the batch. This result completes them too.
            let is_older =
                |renewal: &Renewal| renewal.id == id && renewal.deadline <= latest_deadline;
            batch.extend(member.leases.renewals.lock().take(is_older));
        }
        let mut batch = batch.into_iter();
        // Send errors are ignored, because a closed stream needs no result.
        match result {
            Ok(renewed) => {
                // If the round had a single lease, its result applies to every renewal of that lease.
                let count = if ids.len() == 1 { batch.len() } else { renewed.len() };
                for (ttl, renewal) in renewed.into_iter().cycle().take(count).zip(batch.by_ref()) {
                    let _ = renewal.results.send((renewal.number, Ok(ttl)));
                }
                submit(&member, batch, true);
            }
            Err(error) => {
                let must_fail =
                    |renewal: &Renewal| renewal.deadline <= deadline || error == Error::Stopped;
                let (failed, to_retry): (Vec<_>, Vec<_>) = batch.partition(must_fail);
                for renewal in failed {
                    let _ = renewal.results.send((renewal.number, Err(error)));
                }
                submit(&member, to_retry.into_iter(), true);
            }
        }
    }
}

/// Dequeues the lease ids and renewals for the next round. Returns `None` if the queue is empty, in which case the
/// calling task must exit.
fn next_batch(leases: &Leases, raft: &RaftHandle) -> Option<(Vec<i64>, Vec<Renewal>)> {
    let mut queue = leases.renewals.lock();
    let (batch_max, _) = limits(raft, &queue);
    let waiting = std::iter::from_fn(|| queue.waiting.pop_front());
    let mut batch: Vec<_> =
        waiting.filter(|renewal| !renewal.results.is_closed()).take(batch_max).collect();
    let ids: Vec<i64> = batch.iter().map(|renewal| renewal.id).collect();
    if batch_max == 1 {
        // Clients resend a renewal until they get a response. With one round per duplicate, the queue would keep
        // growing.
        batch.extend(queue.take(|renewal| ids.contains(&renewal.id)));
    }
    queue.tasks -= usize::from(batch.is_empty());
    (!batch.is_empty()).then_some((ids, batch))
}

/// Runs one round. Returns the result for each lease, or only for the first lease if the leader does not support
/// batches.
async fn round(
    member: &MemberState,
    ids: &[i64],
    deadline: Instant,
) -> Result<Vec<RenewedTtl>, Error> {
    if member.raft.is_leader() {
        match local::renew(member, ids).await {
            Err(Error::NotLeader) => {}
            renewed => return renewed,
        }
    }
    let response = forward::renew_at_leader(member, ids, deadline).await?;
    if response.supports_batches || ids.len() > 1 {
        // This member may have been elected while it waited. It would then never get a response that corrects the
        // record.
        let remote_leader = member.raft.leader().filter(|leader| *leader != member.member_id);
        member.leases.renewals.lock().unbatched_leader =
            remote_leader.filter(|_| !response.supports_batches);
    }
    Ok(response.renewed)
}

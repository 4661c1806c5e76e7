//! Retries proposals that were lost in a leader change or with a connection.
//!
//! ```text
//! proposed in term T ──> applied: the client is answered
//!                   ├──> an entry of a later term is applied first: it is lost, and proposed again
//!                   └──> the member reconnects to the leader: it is resent, and the leader drops duplicates
//! ```
//! This applies only to [bound](etched_consensus::Binding) proposals whose clients are still waiting. Membership
//! changes and the leader's revocations of expired leases are never retried. Neither are the proposals that were in
//! flight when the member received a snapshot, because the snapshot does not reveal which requests it includes.

use etched_consensus::Proposed;
use etched_proto::MemberId;
use etched_wal::disk::Disk;

use super::{Event, Fatal, RaftThread};

impl<D: Disk> RaftThread<D> {
    /// Proposes the next batch in a multi-member cluster. Returns false and keeps the batch if no leader accepts it.
    pub(super) fn propose_batch(&mut self) -> Result<bool, Fatal> {
        match self.node.propose_bound(self.next_batch.iter().map(|(_, data)| data.clone()))? {
            Proposed::Refused => return Ok(false),
            Proposed::Unbound => self.next_batch.clear(),
            Proposed::Bound(binding) => self.waiters.bind(binding, self.next_batch.drain(..)),
        }
        Ok(true)
    }

    /// Moves lost proposals to the front of the next batch, because they have waited the longest. Called before each
    /// batch is proposed.
    pub(super) fn retry_lost_proposals(&mut self) {
        let Some(term) = self.node.term_of(self.applied).filter(|term| *term > self.applied_term)
        else {
            return;
        };
        self.applied_term = term;
        // Apply removes an entry's waiter before it advances the applied index.
        let lost = self.waiters.unbind_before(term);
        if !lost.is_empty() {
            tracing::info!(
                requests = lost.len(),
                "resubmitting proposals that a former leader lost"
            );
            self.next_batch.splice(..0, lost);
        }
    }

    /// Called when a snapshot ends this run. The next run proposes only the requests that are not in flight.
    pub(super) fn leave_waiters_to_next_run(&mut self) {
        if self.member.raft.leader().is_none() {
            // The calls choose their timeout error from this run's status, which will never show another leader.
            self.end_wait_for_leader();
        }
        let mut events = Vec::new();
        for (id, data) in self.next_batch.drain(..).chain(self.waiting.drain(..)) {
            if let waiter @ Some(_) = self.waiters.take(id) {
                events.push(Event::Propose { id, data, waiter });
            }
        }
        let in_flight = self.waiters.take_all().into_iter();
        events.extend(in_flight.map(|(id, waiter)| Event::Await { id, waiter }));
        self.member.raft.leave_waiters(events);
    }

    /// Returns whether an entry of a later term is about to be applied, which reveals lost proposals.
    pub(super) fn awaits_later_term(&self) -> bool {
        self.applied_term < self.node.term()
            && self.node.term_of(self.last_committed) > Some(self.applied_term)
    }

    /// Called when `peer` has opened a stream. Messages in its previous stream may be lost.
    pub(super) fn on_connected(&mut self, peer: MemberId) {
        if self.node.leader() != Some(peer) {
            return;
        }
        self.reads.leader_changed(crate::state::clock::now());
        for batch in self.waiters.bound().chunk_by(|a, b| a.0 == b.0) {
            self.node.forward(batch[0].0, batch.iter().map(|(.., data)| data.clone()));
        }
    }
}

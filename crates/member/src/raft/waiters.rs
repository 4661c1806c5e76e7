//! The clients that are waiting for apply. The raft thread registers them, and apply sends their responses.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use etched_apply::response::Outcome;
use etched_consensus::Binding;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

use crate::network_thread::Mailbox;
use crate::raft::interface::event::{ReadWaiter, Waiter};
use crate::raft::interface::status::RaftStatus;

/// Clients that wait for an entry to be applied.
#[derive(Debug, Default)]
pub(crate) struct Waiters {
    /// Pending proposals, keyed by request id.
    pub(crate) proposals: Mutex<FxHashMap<u64, Proposal>>,
    /// Linearizable reads, each with the index that must be applied before it.
    reads: Mutex<Vec<(u64, ReadWaiter)>>,
}

/// A request whose client waits.
#[derive(Debug)]
pub(crate) struct Proposal {
    waiter: Waiter,
    /// The binding and the data of the proposal, kept while it is in flight so that it can be proposed again.
    bound: Option<(Binding, Bytes)>,
}

impl Waiters {
    pub(crate) fn add(&self, id: u64, waiter: Waiter) {
        self.proposals.lock().insert(id, Proposal { waiter, bound: None });
    }

    /// Records the binding under which a batch was proposed.
    pub(crate) fn bind(&self, binding: Binding, batch: impl Iterator<Item = (u64, Bytes)>) {
        let mut proposals = self.proposals.lock();
        for (id, data) in batch {
            if let Some(proposal) = proposals.get_mut(&id) {
                proposal.bound = Some((binding, data));
            }
        }
    }

    /// Returns the bound requests whose clients are still waiting, with their ids, in batch order.
    pub(crate) fn bound(&self) -> Vec<(Binding, u64, Bytes)> {
        let proposals = self.proposals.lock();
        let waiting = proposals.iter().filter(|(_, proposal)| !proposal.waiter.sender.is_closed());
        let mut bound: Vec<_> = waiting
            .filter_map(|(id, proposal)| {
                proposal.bound.clone().map(|(binding, data)| (binding, *id, data))
            })
            .collect();
        bound.sort_unstable_by_key(|(binding, id, _)| (*binding, *id));
        bound
    }

    /// Unbinds and returns the requests that are bound to a term before `term`, in batch order.
    pub(crate) fn unbind_before(&self, term: u64) -> Vec<(u64, Bytes)> {
        let mut bound = self.bound();
        let mut proposals = self.proposals.lock();
        bound.retain(|(binding, id, _)| {
            binding.term < term
                && proposals.get_mut(id).and_then(|proposal| proposal.bound.take()).is_some()
        });
        bound.into_iter().map(|(_, id, data)| (id, data)).collect()
    }

    /// Removes and returns the waiter of a request.
    pub(crate) fn take(&self, id: u64) -> Option<Waiter> {
        self.proposals.lock().remove(&id).map(|proposal| proposal.waiter)
    }

    /// Removes and returns the waiters of all requests. Their bindings are dropped, so they cannot be proposed again.
    pub(crate) fn take_all(&self) -> Vec<(u64, Waiter)> {
        self.proposals.lock().drain().map(|(id, proposal)| (id, proposal.waiter)).collect()
    }

    /// Removes the waiter of a request if its client has canceled. Returns whether it was removed.
    pub(crate) fn remove_if_cancelled(&self, id: u64) -> bool {
        let mut proposals = self.proposals.lock();
        let is_cancelled =
            proposals.get(&id).is_some_and(|proposal| proposal.waiter.sender.is_closed());
        is_cancelled && proposals.remove(&id).is_some()
    }

    /// Whether a client waits for a request.
    pub(crate) fn contains(&self, id: u64) -> bool {
        self.proposals.lock().contains_key(&id)
    }

    /// Removes the waiters of all canceled requests. The waiter of a lost proposal might otherwise never be removed.
    pub(crate) fn purge(&self) {
        self.proposals.lock().retain(|_, proposal| !proposal.waiter.sender.is_closed());
        self.reads.lock().retain(|(_, reader)| !reader.is_closed());
    }

    /// Updates the number of waiting proposals in `status`.
    pub(crate) fn update_pending_count(&self, status: &RaftStatus) {
        let proposals = self.proposals.lock();
        status.pending.store(proposals.len() as u64, Ordering::Relaxed);
    }

    /// Releases a read as soon as `index` is applied.
    pub(crate) fn add_read(&self, index: u64, reader: ReadWaiter, status: &RaftStatus) {
        // Apply advances the applied index before it takes this lock, so it cannot miss a read that is added here.
        let mut reads = self.reads.lock();
        if index > status.applied.load(Ordering::Acquire) {
            return reads.push((index, reader));
        }
        // The client may have canceled the request.
        let _ = reader.send(());
    }

    /// Releases the reads that wait for an index up to `applied`.
    pub(crate) fn release_reads(&self, applied: u64) {
        for (_, reader) in self.reads.lock().extract_if(.., |(index, _)| *index <= applied) {
            let _ = reader.send(());
        }
    }
}

/// Collects outcomes, so that each network thread receives one message per batch.
pub(crate) struct ResponseBatch {
    threads: Vec<(Arc<Mailbox>, Vec<Delivery>)>,
}

/// An outcome, and the client that waits for it.
type Delivery = (oneshot::Sender<Outcome>, Outcome);

impl ResponseBatch {
    pub(crate) fn new(mailboxes: &[Arc<Mailbox>]) -> Self {
        Self {
            threads: mailboxes.iter().map(|mailbox| (Arc::clone(mailbox), Vec::new())).collect(),
        }
    }

    pub(crate) fn add(&mut self, waiter: Waiter, outcome: Outcome) {
        self.threads[waiter.thread].1.push((waiter.sender, outcome));
    }

    pub(crate) fn deliver(&mut self) {
        for (mailbox, outcomes) in &mut self.threads {
            if !outcomes.is_empty() {
                mailbox.deliver(outcomes);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_is_released_only_when_its_index_is_applied() {
        let waiters = Waiters::default();
        let status = RaftStatus::default();
        status.applied.store(6, Ordering::Release);
        let [mut old, mut next, mut later] = [6, 7, 8].map(|index| {
            let (sender, receiver) = oneshot::channel();
            waiters.add_read(index, sender, &status);
            receiver
        });
        assert!(old.try_recv().is_ok() && next.try_recv().is_err());
        waiters.release_reads(7);
        assert!(next.try_recv().is_ok() && later.try_recv().is_err());
    }
}

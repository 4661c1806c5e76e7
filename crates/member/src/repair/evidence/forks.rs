//! Cuts off a connected peer once its raft log turns out to have forked from the local one.
//!
//! A fork becomes visible only with the first request of the new history. A peer on the old history can connect just
//! before that request is applied.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::history::LogHistory;

#[derive(Debug, Default)]
pub(crate) struct Forks {
    /// For each peer: the history it sent when it last connected, and whether that now contradicts the local history.
    peers: Mutex<BTreeMap<u64, (LogHistory, bool)>>,
    /// Whether any peer is forked. This is the fast path for each raft message.
    any_forked: AtomicBool,
}

impl Forks {
    /// Called when a peer connects. etcd peers send no history.
    pub(crate) fn on_connected(&self, member_id: u64, mut history: LogHistory, own: &LogHistory) {
        // Clear these two fields, because they go stale quickly.
        history.restored = None;
        history.served = Vec::new();
        self.peers.lock().insert(member_id, (history, false));
        self.compare(own);
    }

    /// Rechecks all peers. Called when the local history gains a new fact.
    pub(crate) fn compare(&self, own: &LogHistory) {
        let mut peers = self.peers.lock();
        peers.values_mut().for_each(|(history, is_forked)| *is_forked = own.contradicts(history));
        self.any_forked.store(peers.values().any(|(_, is_forked)| *is_forked), Ordering::Release);
    }

    pub(crate) fn forget(&self, member_id: u64) {
        self.peers.lock().remove(&member_id);
    }

    pub(crate) fn is_forked(&self, member_id: u64) -> bool {
        self.any_forked.load(Ordering::Acquire)
            && self.peers.lock().get(&member_id).is_some_and(|(_, is_forked)| *is_forked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_with_a_differing_entry_counts_as_forked_until_it_reconnects() {
        let forks = Forks::default();
        let mut own = LogHistory::default();
        own.record(4, 2, None);
        let mut old = own.clone();
        old.record(5, 2, Some(1));
        forks.on_connected(7, old, &own);
        forks.on_connected(8, own.clone(), &own);
        assert!(!forks.is_forked(7));
        own.record(5, 2, Some(2));
        forks.compare(&own);
        assert!(forks.is_forked(7) && !forks.is_forked(8));
        forks.on_connected(7, LogHistory::default(), &own);
        assert!(!forks.is_forked(7));
    }
}

//! Cuts a connected member off when a fork between both logs becomes visible.
//!
//! A new history shows only with its first request. A member of the old one can connect just before that.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::history::History;

#[derive(Debug, Default)]
pub(crate) struct Forks {
    /// The history with which each member has last connected, and whether it contradicts that of this member by now.
    shown: Mutex<BTreeMap<u64, (History, bool)>>,
    /// Whether any peer is forked. This is the fast path for each raft message.
    any: AtomicBool,
}

impl Forks {
    /// Called when a member connects. etcd shows no history.
    pub(crate) fn connected(&self, member_id: u64, mut history: History, own: &History) {
        // These two fields go stale quickly, so they are not kept.
        (history.restored, history.served) = (None, Vec::new());
        self.shown.lock().insert(member_id, (history, false));
        self.compare(own);
    }

    /// Called when the history of this member has a new fact.
    pub(crate) fn compare(&self, own: &History) {
        let mut shown = self.shown.lock();
        shown.values_mut().for_each(|(history, is_apart)| *is_apart = own.contradicts(history));
        self.any.store(shown.values().any(|(_, is_apart)| *is_apart), Ordering::Release);
    }

    pub(crate) fn forget(&self, member_id: u64) {
        self.shown.lock().remove(&member_id);
    }

    pub(crate) fn is_apart(&self, member_id: u64) -> bool {
        self.any.load(Ordering::Acquire)
            && self.shown.lock().get(&member_id).is_some_and(|(_, is_apart)| *is_apart)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_apart_from_the_first_different_request_until_it_connects_with_another_log() {
        let (forks, mut own) = (Forks::default(), History::default());
        own.note(4, 2, None);
        let mut old = own.clone();
        old.note(5, 2, Some(1));
        forks.connected(7, old, &own);
        forks.connected(8, own.clone(), &own);
        assert!(!forks.is_apart(7));
        own.note(5, 2, Some(2));
        forks.compare(&own);
        assert!(forks.is_apart(7) && !forks.is_apart(8));
        forks.connected(7, History::default(), &own);
        assert!(!forks.is_apart(7));
    }
}

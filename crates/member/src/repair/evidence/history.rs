//! Determines whether two members share the same raft log.
//!
//! Ids are derived from the peer URLs and the cluster token. A cluster that was restored, rolled back or bootstrapped
//! again therefore has the same ids as the old one, and raft would mix their logs. A [`LogHistory`] holds a few facts
//! about one member's committed entries. Facts from members of the same cluster never contradict each other, however
//! incomplete they are.
//!
//! Every fork starts with a restart, and therefore with a new term. The first request of a term has a random id.

use serde::{Deserialize, Serialize};

/// The term of the initial entries written by a bootstrap or a restore. Every leader has a higher term.
pub(crate) const FIRST_TERM: u64 = 1;
/// The `origin` of a cluster that started with an empty store.
pub(crate) const EMPTY_ORIGIN: i64 = 1;
/// The `origin` of a cluster that was created before any of its members recorded a history.
pub(crate) const UNRECORDED_ORIGIN: i64 = 0;

/// Maximum number of terms in a history. When it is exceeded, the two oldest terms are kept, along with as many of the
/// newest terms as fit.
const TERMS_MAX: usize = 24;

/// What a member knows about the committed entries of its cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogHistory {
    /// The store's revision when the raft log began. A member that joined later learns it from its peers.
    pub origin: Option<i64>,
    /// Whether the log began with the restore of a snapshot at `EMPTY_ORIGIN`, which `origin` does not show. Older
    /// releases do not record this, so it never makes a contradiction.
    pub from_empty_snapshot: bool,
    /// The local member's id, if the member was restored and has not yet received an entry from a leader.
    pub restored: Option<u64>,
    /// The members that have served clients.
    pub served: Vec<u64>,
    /// The known terms, in ascending order.
    terms: Vec<Term>,
}

/// A range of entries, `first` to `last`, that are known to have this term. The term may extend beyond the range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Term {
    term: u64,
    first: u64,
    last: u64,
    /// The index and checksum of the earliest known request in this term.
    request: Option<(u64, u32)>,
}

impl Term {
    fn contradicts(&self, other: &Self) -> bool {
        let requests = self.request.zip(other.request);
        self.term < other.term && self.last >= other.first
            || other.term < self.term && other.last >= self.first
            || requests.is_some_and(|(own, other)| own.0 == other.0 && own.1 != other.1)
    }
}

impl LogHistory {
    /// Whether the two histories cannot belong to the same cluster.
    pub fn contradicts(&self, other: &Self) -> bool {
        let has_served =
            |history: &Self, id: Option<u64>| id.is_some_and(|id| history.served.contains(&id));
        self.origin.zip(other.origin).is_some_and(|(own, other)| own != other)
            || has_served(self, other.restored)
            || has_served(other, self.restored)
            || self.terms.iter().any(|own| other.terms.iter().any(|other| own.contradicts(other)))
    }

    /// Whether the log is known to have begun with a restore.
    pub(crate) fn began_with_restore(&self) -> bool {
        self.origin > Some(EMPTY_ORIGIN) || self.from_empty_snapshot
    }

    /// Whether no entry of any leader is known to be committed.
    pub(crate) fn is_unused(&self) -> bool {
        self.terms.is_empty()
    }

    /// Returns the index and term of the last known entry.
    pub fn last(&self) -> (u64, u64) {
        self.terms.last().map_or((0, 0), |term| (term.last, term.term))
    }

    /// Adds a committed entry, with its checksum if it is a request.
    pub(crate) fn record(&mut self, index: u64, term: u64, checksum: Option<u32>) {
        if term <= FIRST_TERM {
            return;
        }
        self.restored = None;
        self.add(Term {
            term,
            first: index,
            last: index,
            request: checksum.map(|sum| (index, sum)),
        });
    }

    /// Copies the facts about the start of the log from another member of the same cluster.
    pub(crate) fn inherit(&mut self, other: &Self) {
        assert!(!self.contradicts(other), "only histories of the same log are merged");
        if self.origin.is_none() {
            self.origin = other.origin;
            self.from_empty_snapshot = other.from_empty_snapshot;
        }
        let (last, _) = self.last();
        for term in other.terms.iter().take(2).filter(|term| term.first <= last) {
            self.add(Term { last: term.last.min(last), ..*term });
        }
    }

    /// Keeps only the facts that hold for a log whose last committed entry has this index and term. The facts are saved
    /// separately from the WAL, which an operator may have replaced since.
    pub(crate) fn truncate(&mut self, index: u64, term: u64) {
        self.terms.retain(|existing| existing.first <= index);
        for existing in &mut self.terms {
            existing.last = existing.last.min(index);
            existing.request.take_if(|(request_index, _)| *request_index > index);
        }
        let end = Term { term, first: index, last: index, request: None };
        if term <= FIRST_TERM || self.terms.iter().any(|existing| existing.contradicts(&end)) {
            *self = Self::default();
        }
        self.record(index, term, None);
    }

    /// Returns the facts to persist, leaving out those that change with every entry.
    pub(crate) fn to_persistent(&self) -> Self {
        let mut persistent = self.clone();
        if let Some(newest) = persistent.terms.last_mut() {
            newest.last = newest.first;
        }
        persistent
    }

    fn add(&mut self, new: Term) {
        match self.terms.binary_search_by_key(&new.term, |existing| existing.term) {
            Ok(position) => {
                let existing = &mut self.terms[position];
                (existing.first, existing.last) =
                    (existing.first.min(new.first), existing.last.max(new.last));
                existing.request = existing.request.into_iter().chain(new.request).min();
            }
            Err(position) => self.terms.insert(position, new),
        }
        if self.terms.len() > TERMS_MAX {
            self.terms.remove(2);
        }
    }
}

#[cfg(test)]
mod tests {
    use etched_sim::Rng;

    use super::*;

    /// The history of a log with these terms and checksums, from index 4 on.
    fn history_with(entries: &[(u64, u32)]) -> LogHistory {
        let mut history = LogHistory::default();
        for ((term, checksum), index) in entries.iter().zip(4..) {
            history.record(index, *term, Some(*checksum));
        }
        history
    }

    #[test]
    fn histories_of_the_same_log_never_contradict() {
        let mut rng = Rng::new(1);
        for _ in 0..200 {
            let length = 1 + rng.below_u64(6);
            let term = |index: u64| 2 + index / length;
            let [mut first, other] = [(); 2].map(|()| {
                let mut history = LogHistory::default();
                let one_in = 1 + rng.below(9);
                for index in (1..200).filter(|_| rng.below(one_in) == 0) {
                    history.record(index, term(index), Some(index as u32));
                }
                let end = 1 + rng.below_u64(250);
                history.truncate(end, term(end));
                assert_eq!(history.last(), (end, term(end)));
                history
            });
            let last = first.last();
            first.inherit(&other.to_persistent());
            assert!(!first.contradicts(&other) && first.terms.len() <= TERMS_MAX);
            assert_eq!(first.last(), last);
        }
    }

    #[test]
    fn every_kind_of_fork_is_detected_from_both_sides() {
        let old = LogHistory {
            origin: Some(1),
            served: vec![7],
            ..history_with(&[(2, 1), (2, 2), (4, 3), (4, 4)])
        };
        for (kind, new) in [
            ("formed again, in the same term", history_with(&[(2, 9)])),
            ("formed again, in another term", history_with(&[(3, 9)])),
            ("rolled back into a term", history_with(&[(2, 1), (3, 9)])),
            ("rolled back to the end of a term", history_with(&[(2, 1), (2, 2), (4, 9)])),
            ("restored", LogHistory { origin: Some(40), ..LogHistory::default() }),
            (
                "restored again",
                LogHistory { origin: Some(1), restored: Some(7), ..LogHistory::default() },
            ),
        ] {
            assert!(old.contradicts(&new) && new.contradicts(&old), "{kind}");
        }
        let late = LogHistory { origin: Some(1), restored: Some(8), ..LogHistory::default() };
        assert!(!old.contradicts(&late));
    }

    #[test]
    fn truncation_drops_the_origin_of_a_different_log() {
        let saved = LogHistory { origin: Some(1), ..history_with(&[(2, 1), (2, 2), (4, 3)]) };
        for (index, term, origin) in [(3, 1, None), (5, 3, None), (5, 2, Some(1))] {
            let mut history = saved.clone();
            history.truncate(index, term);
            assert_eq!(history.origin, origin);
        }
    }
}

//! Keeps a hash of the changes made by each entry, so that members can compare any range of entries.
//!
//! The hash of a range is the difference between two running sums. Members therefore do not have to start hashing at
//! the same index, and nothing is persisted. Each entry also has a state hash, which covers the revision, the leases
//! and the users after that entry.
//!
//! Each hash has two variants: one includes the set of leases, and the other excludes it.

use std::collections::VecDeque;

use crate::repair::protocol::RollingHash;

/// Maximum number of entries whose hashes are kept. They take two megabytes, and cover a few seconds at the highest
/// write rates.
const ENTRIES_MAX: usize = 1 << 17;

/// The hashes of the last applied entries.
#[derive(Debug, Default)]
pub(crate) struct RollingHashes {
    /// The index of the newest entry.
    last: u64,
    /// For each entry: the running sum of change hashes, and the hash of the state after it.
    entries: VecDeque<([u32; 2], [u32; 2])>,
}

impl RollingHashes {
    pub(crate) const fn last(&self) -> u64 {
        self.last
    }

    /// The hashes of the entries after `from`, up to `to`.
    pub(crate) fn get(&self, from: u64, to: u64) -> RollingHash {
        let at = |index: u64| {
            let offset = usize::try_from(self.last.checked_sub(index)?).ok()?;
            self.entries.iter().nth_back(offset)
        };
        let [[state, changes], without_leases] = [0, 1].map(|nth| {
            let changes =
                at(from).zip(at(to)).map(|(from, to)| to.0[nth].wrapping_sub(from.0[nth]));
            [at(to).map(|(_, state)| state[nth]), changes]
        });
        RollingHash { state, changes, without_leases: state.and(Some(without_leases)) }
    }

    pub(crate) fn push(&mut self, hash: [u32; 2], state: [u32; 2]) {
        let sum = self
            .entries
            .back()
            .map_or([0; 2], |(sum, _)| [0, 1].map(|nth| sum[nth].wrapping_add(hash[nth])));
        if self.entries.len() == ENTRIES_MAX {
            self.entries.pop_front();
        }
        self.entries.push_back((sum, state));
        self.last += 1;
    }

    pub(crate) fn restart_at(&mut self, index: u64, state: [u32; 2]) {
        self.entries.clear();
        self.entries.push_back(([0; 2], state));
        self.last = index;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_hash_is_independent_of_the_start_index() {
        let [early, late] = [3, 6].map(|first| {
            let mut hashes = RollingHashes::default();
            hashes.restart_at(first, [first as u32, 0]);
            (first as u32 + 1..=9)
                .for_each(|index| hashes.push([u32::MAX - index, index], [index, 0]));
            hashes
        });
        assert_eq!(early.get(6, 8), late.get(6, 8));
        assert_ne!(early.get(6, 8).changes, early.get(7, 8).changes);
        assert_eq!(
            late.get(5, 8),
            RollingHash { state: Some(8), changes: None, without_leases: Some([Some(0), None]) }
        );
        assert_eq!(late.get(8, 10), RollingHash::default());
    }
}

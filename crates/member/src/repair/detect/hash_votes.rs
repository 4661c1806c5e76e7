//! Decides what to do when members' hashes differ. No other module stops a member or replaces its data for that reason.
//!
//! A vote does not show which data are right: the majority may have been restored from the wrong file. A member is
//! therefore repaired only if it has diverged from a process that it previously agreed with. The etcd-compatible
//! corruption checks only raise the CORRUPT alarm, and do not affect the verdict.

use std::collections::{BTreeMap, BTreeSet};

/// The hash of one member.
#[derive(Debug, Clone, Copy)]
pub(super) struct HashVote {
    pub(super) member_id: u64,
    pub(super) hash: u32,
    /// Whether the whole stores of the local process and the voting process have matched at some point since both
    /// started. Also true if the local process received all its data from its peers.
    pub(super) has_agreed: bool,
}

/// The result of a comparison. If several hashes are compared, the greatest outcome wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HashVoteOutcome {
    /// A quorum has this member's hash.
    Agreed,
    /// Too few members responded.
    Unknown,
    /// Voters differ, and no hash has a quorum. The alarm CORRUPT is raised.
    Split,
    /// A quorum has another hash. This member stops, and an operator decides.
    Outvoted,
    /// A quorum has a different hash, and includes a process that previously agreed with the local one. The local
    /// member is repaired.
    Diverged,
}

/// Counts the votes. The first vote must be the local member's.
pub(super) fn tally(votes: &[HashVote], voters: &BTreeSet<u64>) -> HashVoteOutcome {
    let mut groups = BTreeMap::<u32, Vec<&HashVote>>::new();
    for vote in votes.iter().filter(|vote| voters.contains(&vote.member_id)) {
        groups.entry(vote.hash).or_default().push(vote);
    }
    match groups.iter().find(|(_, group)| group.len() > voters.len() / 2) {
        Some((hash, _)) if *hash == votes[0].hash => HashVoteOutcome::Agreed,
        Some((_, group)) if group.iter().any(|vote| vote.has_agreed) => HashVoteOutcome::Diverged,
        Some(_) => HashVoteOutcome::Outvoted,
        None if groups.len() > 1 => HashVoteOutcome::Split,
        None => HashVoteOutcome::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_counts_as_diverged_only_if_outvoted_after_an_earlier_agreement() {
        use HashVoteOutcome::{Agreed, Diverged, Outvoted, Split, Unknown};
        for (hashes, agreed, expected) in [
            (&[(1, 7), (2, 7), (3, 8)][..], 3, Agreed),
            (&[(1, 7), (2, 8), (3, 8)], 0, Outvoted),
            (&[(1, 7), (2, 8), (3, 8)], 3, Diverged),
            (&[(1, 7), (2, 8), (3, 9)], 3, Split),
            (&[(1, 7), (2, 8)], 2, Split),
            (&[(1, 7)], 0, Unknown),
            // Member 4 is a learner.
            (&[(1, 7), (4, 8)], 4, Unknown),
            (&[(1, 7), (2, 8), (4, 8)], 0, Split),
            (&[(1, 7), (2, 8), (3, 8), (4, 8)], 4, Outvoted),
            (&[(4, 7), (2, 8), (3, 8)], 0, Outvoted),
        ] {
            let vote =
                |&(member_id, hash)| HashVote { member_id, hash, has_agreed: member_id == agreed };
            let votes: Vec<HashVote> = hashes.iter().map(vote).collect();
            assert_eq!(tally(&votes, &BTreeSet::from([1, 2, 3])), expected, "{hashes:?}");
        }
    }
}

//! Derives a commit index from the membership changes in a log.
//!
//! A WAL write stores its entries first and its commit index last. After a torn write, the log can contain two
//! membership changes above its commit index. The member would then campaign with the voters from before both changes,
//! whose quorum need not overlap with a quorum of the current voters. However, a leader appends a membership change
//! only after the previous change is committed, so the last change in a log proves that its predecessor is committed.

use etched_wal::{Entry, EntryKind, HardState};

use crate::convert::ConfChange;

/// Returns the hard state that commits the second-to-last membership change, or `None` if `saved` already does.
pub fn implied_hard_state(saved: HardState, entries: &[Entry]) -> Option<HardState> {
    let uncommitted = entries.iter().rev().take_while(|entry| entry.index > saved.commit);
    let mut changes = uncommitted.filter(|entry| entry.kind == EntryKind::ConfChange);
    // Changes written by a bootstrap or by `--force-new-cluster` have no id. They were not appended one at a time by a
    // leader.
    changes
        .find(|entry| ConfChange::decode(entry.data.clone()).is_ok_and(|change| change.id != 0))?;
    let committed = changes.next()?;
    // The torn write may also have contained a new term. The local member has not sent a vote in that term.
    let vote = if committed.term > saved.term { 0 } else { saved.vote };
    Some(HardState { term: saved.term.max(committed.term), vote, commit: committed.index })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{ConfChangeKind, force_new_cluster};

    #[test]
    fn conf_change_from_a_leader_implies_that_the_previous_one_is_committed() {
        let change =
            ConfChange { id: 7, kind: ConfChangeKind::AddNode, node_id: 4, context: Bytes::new() };
        let entry = |index| {
            let kind =
                if [2, 4, 6].contains(&index) { EntryKind::ConfChange } else { EntryKind::Normal };
            Entry { term: 3, index, kind, data: change.encode() }
        };
        let log: Vec<Entry> = (1..=7).map(entry).collect();
        let state = |term, vote, commit| HardState { term, vote, commit };
        assert_eq!(implied_hard_state(state(3, 9, 1), &log), Some(state(3, 9, 4)));
        assert_eq!(implied_hard_state(state(5, 9, 3), &log), Some(state(5, 9, 4)));
        assert_eq!(implied_hard_state(state(2, 9, 1), &log), Some(state(3, 0, 4)));
        assert_eq!(implied_hard_state(state(3, 9, 4), &log), None);
        assert_eq!(implied_hard_state(state(3, 9, 1), &log[..3]), None);
        let (forced, _) = force_new_cluster(1, &[1, 2, 3], Bytes::new(), state(3, 9, 1));
        assert_eq!(implied_hard_state(state(3, 9, 1), &forced), None);
    }
}

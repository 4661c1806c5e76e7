//! Implements `--force-new-cluster`, which turns one member's data into a single-member cluster.

use bytes::Bytes;
use etched_wal::{Entry, EntryKind, HardState};

use crate::InitialState;
use crate::convert::{ConfChange, ConfChangeKind};

/// Truncates `start` to the entries that are certainly committed, and sets its commit index to the last of them.
/// `is_sole_voter` says whether the local member is the only voter at [`InitialState::applied`]. `follow` applies an
/// entry to a copy of the membership, and returns whether the member is the only voter afterwards.
///
/// Every entry in a sole voter's log is committed. Otherwise only entries up to the commit index are certain, because
/// it is unknown which other members have the later ones.
///
/// # Errors
/// Returns any error from `follow`.
pub fn keep_committed<E>(
    start: &mut InitialState,
    mut is_sole_voter: bool,
    mut follow: impl FnMut(&Entry) -> Result<bool, E>,
) -> Result<(), E> {
    let applied = start.applied;
    let mut commit = start.hard_state.commit.max(applied);
    for entry in start.entries.iter().filter(|entry| entry.index > applied) {
        if entry.index > commit {
            if !is_sole_voter {
                break;
            }
            commit = entry.index;
        }
        is_sole_voter = follow(entry)?;
    }
    start.entries.retain(|entry| entry.index <= commit);
    start.hard_state.commit = commit;
    Ok(())
}

/// Creates the membership changes that leave member `id` as the only member. The new entries are committed, and replace
/// all uncommitted entries in the log. `members` is the membership after the last committed entry, and must omit `id`
/// if that member is a learner. If `id` is not in `members`, it is added with `context` as its [`ConfChange::context`].
///
/// Returns the entries to append, and the hard state to save after them.
pub fn force_new_cluster(
    id: u64,
    members: &[u64],
    context: Bytes,
    hard_state: HardState,
) -> (Vec<Entry>, HardState) {
    let change = |kind, node_id, context| ConfChange { id: 0, kind, node_id, context };
    let others = members.iter().filter(|member| **member != id);
    let mut changes: Vec<ConfChange> =
        others.map(|member| change(ConfChangeKind::RemoveNode, *member, Bytes::new())).collect();
    if !members.contains(&id) {
        // Add the member before removing the others, so that there is always a voter.
        changes.insert(0, change(ConfChangeKind::AddNode, id, context));
    }
    let term = hard_state.term.max(1);
    let first = hard_state.commit + 1;
    let entries = changes.iter().zip(first..).map(|(change, index)| Entry {
        term,
        index,
        kind: EntryKind::ConfChange,
        data: change.encode(),
    });
    let entries: Vec<Entry> = entries.collect();
    let commit = hard_state.commit + entries.len() as u64;
    (entries, HardState { term, commit, ..hard_state })
}

#[cfg(test)]
mod tests {
    use etched_wal::EntryId;

    use super::*;

    fn changes(id: u64, members: &[u64]) -> Vec<(ConfChangeKind, u64)> {
        let state = HardState { term: 3, vote: 2, commit: 10 };
        let (entries, after) = force_new_cluster(id, members, Bytes::new(), state);
        assert_eq!(after, HardState { commit: 10 + entries.len() as u64, ..state });
        assert!(entries.iter().zip(11..).all(|(entry, index)| entry.index == index));
        let read =
            |entry: Entry| ConfChange::decode(entry.data).expect("the change was just encoded");
        entries.into_iter().map(read).map(|change| (change.kind, change.node_id)).collect()
    }

    #[test]
    fn force_new_cluster_on_an_empty_log_uses_term_1() {
        let (entries, state) = force_new_cluster(1, &[], Bytes::new(), HardState::default());
        assert_eq!((entries[0].term, state.term), (1, 1));
    }

    #[test]
    fn uncommitted_entries_are_kept_only_while_the_member_is_the_sole_voter() {
        // Entry 3 is the last entry known to be committed. The entry at index `joins` adds a second voter.
        let kept_entries = |is_sole_voter: bool, joins: u64| {
            let mut start = InitialState {
                hard_state: HardState { term: 1, vote: 1, commit: 3 },
                mark: EntryId::default(),
                entries: (1..=6).map(|index| Entry { index, ..Entry::default() }).collect(),
                conf_state: Default::default(),
                applied: 1,
            };
            let mut followed = Vec::new();
            let result = keep_committed(&mut start, is_sole_voter, |entry| {
                followed.push(entry.index);
                Ok::<_, ()>(entry.index < joins)
            });
            assert_eq!((result, start.entries.len() as u64), (Ok(()), start.hard_state.commit));
            followed
        };
        assert_eq!(kept_entries(false, 0), [2, 3]);
        assert_eq!(kept_entries(true, 5), [2, 3, 4, 5]);
        assert_eq!(kept_entries(true, 9), [2, 3, 4, 5, 6]);
    }

    #[test]
    fn force_new_cluster_removes_other_members_and_adds_the_local_one() {
        use ConfChangeKind::{AddNode, RemoveNode};
        assert_eq!(changes(2, &[1, 2, 3]), [(RemoveNode, 1), (RemoveNode, 3)]);
        assert_eq!(changes(7, &[1, 2]), [(AddNode, 7), (RemoveNode, 1), (RemoveNode, 2)]);
        assert_eq!(changes(1, &[1]), []);
    }
}

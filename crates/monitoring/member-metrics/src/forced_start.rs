//! Tells a mistaken `--force-new-cluster` from a recovery. A recovery is needed only if the quorum is lost, so the
//! voters that the flag removed cannot then be running in sufficient numbers.

use std::collections::BTreeMap;

use etched_proto::MemberId;
use parking_lot::Mutex;

/// The voters before a start with `--force-new-cluster`, and whether each has been seen running since.
#[derive(Debug, Default)]
pub struct ForcedStart(Mutex<BTreeMap<u64, bool>>);

impl ForcedStart {
    pub fn set_former_voters(&self, voters: &[u64]) {
        *self.0.lock() = voters.iter().map(|id| (*id, false)).collect();
    }

    /// Records that a member is running. Other members than the former voters are ignored.
    pub fn observe_running(&self, id: u64) {
        self.0.lock().entry(id).and_modify(|is_running| *is_running = true);
    }

    /// Whether a quorum of the former voters was running, including at least one other than the member `own_id`.
    pub fn has_removed_quorum(&self, own_id: MemberId) -> bool {
        let own_id = own_id.get();
        let voters = self.0.lock();
        let others =
            voters.iter().filter(|(id, is_running)| **is_running && **id != own_id).count();
        others > 0 && others + usize::from(voters.contains_key(&own_id)) > voters.len() / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forced_start_is_flagged_only_if_a_quorum_was_running() {
        let own_id = MemberId::new(1).unwrap();
        for (voters, running, expected) in [
            (&[][..], &[2][..], false),
            (&[1], &[2], false),
            (&[1, 2, 3], &[], false),
            (&[1, 2, 3], &[9], false),
            (&[1, 2, 3], &[2], true),
            (&[2, 3, 4], &[2], false),
            (&[1, 2, 3, 4, 5], &[2, 2], false),
            (&[1, 2, 3, 4, 5], &[2, 3], true),
        ] {
            let start = ForcedStart::default();
            start.set_former_voters(voters);
            running.iter().for_each(|id| start.observe_running(*id));
            assert_eq!(start.has_removed_quorum(own_id), expected, "{voters:?} {running:?}");
        }
    }
}

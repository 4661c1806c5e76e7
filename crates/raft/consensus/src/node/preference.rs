//! Keeps leadership away from members that are configured to avoid it.
//!
//! Such a member campaigns later than the other members. It still wins if it has the longest log, or if no other member
//! can lead. It then transfers leadership as soon as a willing voter, which is one that does not avoid leadership, has
//! caught up. The member also sets a flag in its heartbeat responses, so that a leader chooses a different successor.

use std::collections::BTreeSet;

use etched_proto::MemberId;

use super::{Leadership, Node, PeerProgress};

/// Number of election timeouts to wait before retrying a failed leadership transfer.
const RETRY_ELECTION_TIMEOUTS: usize = 10;
/// Election timeouts for which a leader does not transfer leadership back to its predecessor. The predecessor may be
/// shutting down, or its disk may be hung.
const COOLDOWN_ELECTION_TIMEOUTS: usize = 60;

#[derive(Debug, Default)]
pub(crate) struct Preference {
    /// The other members that avoid the leadership.
    avoiding: BTreeSet<u64>,
    /// The members that do not avoid leadership and have responded to a heartbeat since the last tick. A transfer to an
    /// unresponsive member would block proposals for an election timeout.
    responded: Vec<u64>,
    /// Ticks since this member became leader.
    ticks_as_leader: usize,
    /// Remaining ticks before the next transfer attempt.
    backoff_ticks: usize,
    /// The commit index at the last tick.
    commit: u64,
    /// The member that transferred leadership to the local member, and the term of that transfer.
    pub(super) predecessor: Leadership,
}

impl Node {
    /// Records whether the heartbeat response from `peer` says that it avoids leadership.
    pub(super) fn record_peer_preference(&mut self, peer: u64, avoids_leadership: bool) {
        if !avoids_leadership {
            let Preference { avoiding, responded, .. } = &mut self.preference;
            avoiding.remove(&peer);
            if self.config.avoids_leadership && !responded.contains(&peer) {
                responded.push(peer);
            }
        } else if self.raw.raft.prs().get(peer).is_some() {
            self.preference.avoiding.insert(peer);
        }
    }

    /// Returns the other active voters, best successor first. Members that do not avoid leadership come first, ordered
    /// by how much of the log they have.
    pub(super) fn successors(&self) -> Vec<PeerProgress> {
        let mut others = self.peers();
        others.retain(|peer| peer.id != self.config.id && !peer.is_learner && peer.recent_active);
        others.sort_by_key(|peer| (self.is_willing(peer.id), peer.matched));
        others.reverse();
        others
    }

    /// Returns the target for a leadership transfer. This is `preferred`, unless `preferred` avoids leadership and
    /// another connected voter does not. `is_connected` tells whether a member is reachable.
    pub fn successor(
        &self,
        preferred: MemberId,
        is_connected: impl Fn(MemberId) -> bool,
    ) -> MemberId {
        let is_eligible = |peer: &PeerProgress| {
            peer.id != self.config.id
                && !peer.is_learner
                && self.is_willing(peer.id)
                && is_connected(peer.id)
        };
        let best = self.peers().into_iter().filter(is_eligible).max_by_key(|peer| peer.matched);
        best.filter(|_| !self.is_willing(preferred)).map_or(preferred, |peer| peer.id)
    }

    pub(super) fn is_willing(&self, peer: MemberId) -> bool {
        !self.preference.avoiding.contains(&peer.get())
    }

    /// Transfers leadership away from a leader that avoids it. The leader first waits one election timeout to learn
    /// which members are willing.
    pub(super) fn tick_preference(&mut self) {
        let responded = std::mem::take(&mut self.preference.responded);
        if !self.config.avoids_leadership || !self.is_leader() {
            self.preference.ticks_as_leader = 0;
            self.preference.backoff_ticks = 0;
            return;
        }
        let ticks = self.config.election_ticks;
        let commit = self.commit();
        let term = self.term();
        let state = &mut self.preference;
        (state.ticks_as_leader, state.backoff_ticks) =
            (state.ticks_as_leader + 1, state.backoff_ticks.saturating_sub(1));
        let commit = std::mem::replace(&mut state.commit, commit);
        let predecessor = state.predecessor;
        let is_recent = predecessor.term + 1 == term
            && state.ticks_as_leader < COOLDOWN_ELECTION_TIMEOUTS * ticks;
        if state.ticks_as_leader < ticks
            || state.backoff_ticks > 0
            || self.is_transferring_leadership()
        {
            return;
        }
        let is_eligible = |peer: &PeerProgress| {
            responded.contains(&peer.id.get())
                && peer.matched >= commit
                && !(is_recent && predecessor.leader == Some(peer.id))
        };
        if let Some(peer) = self.successors().into_iter().find(is_eligible) {
            tracing::info!(
                "transferee-member-id" = %format!("{:x}", peer.id),
                "this member avoids the leadership, and another one can lead"
            );
            self.preference.backoff_ticks = RETRY_ELECTION_TIMEOUTS * ticks;
            self.raw.transfer_leader(peer.id.get());
        }
    }
}

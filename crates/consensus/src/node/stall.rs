//! Takes the leadership from a member whose disk hangs.
//!
//! Its followers hear its heartbeats and start no election, but no proposal to it is answered. So it transfers the
//! leadership. If no member takes it within an election timeout, the leader becomes a follower and its heartbeats stop.

use std::time::Duration;

use super::Node;

/// A leader gives up if its oldest append is not on disk after this time.
pub const DISK_STALL_MAX: Duration = Duration::from_secs(5);

/// The state of a leader that gives up.
#[derive(Debug, Default)]
pub(crate) struct Stall {
    /// Ticks since another member was asked to become leader.
    ticks: Option<usize>,
}

impl Stall {
    pub(crate) fn clear(&mut self) {
        self.ticks = None;
    }
}

impl Node {
    /// The time since the oldest append was returned that is not on disk yet.
    pub fn disk_waits(&self) -> Duration {
        self.unsynced.front().map_or(Duration::ZERO, |append| self.now.saturating_sub(append.since))
    }

    /// Whether this leader has waited too long for its disk, and other members could lead.
    pub(crate) fn disk_stalls(&mut self) -> bool {
        let stalls = self.disk_waits() >= DISK_STALL_MAX
            && self.is_leader()
            && !self.raw.raft.prs().is_singleton();
        if !stalls {
            self.stall.clear();
        }
        stalls
    }

    /// Replaces a tick of a leader whose disk hangs. No heartbeats are sent.
    pub(crate) fn give_up_leading(&mut self) {
        let ticks = self.stall.ticks.map_or(0, |ticks| ticks + 1);
        self.stall.ticks = Some(ticks);
        if ticks == 0 {
            tracing::error!(
                "the log's disk has not answered for {DISK_STALL_MAX:?}: another member is to lead"
            );
            self.hand_over(0);
        } else if ticks >= self.config.election_ticks {
            self.step_down();
        }
    }

    /// Transfers the leadership to the best successor, or to the next ones in later `attempt`s.
    /// Returns false if there is none.
    pub fn hand_over(&mut self, attempt: usize) -> bool {
        let others = self.successors();
        let Some(peer) = others.iter().cycle().nth(attempt) else { return false };
        self.transfer_leader(peer.id);
        true
    }
}

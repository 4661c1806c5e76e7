//! The behaviour of a member that applies its own removal.
//!
//! It goes on for a while. The others may not know yet that the removal is committed, and without this member's vote
//! they could not find out: its node tells them (`etched_consensus`). When a voter refuses this member as removed, that
//! voter has the removal on disk. Then this member answers the call for its removal, if it was the one that was asked,
//! and ends ([`MemberState::leave`](crate::member_state::MemberState::leave)). After [`UNHEARD_MAX`] it ends in any case.

use std::time::{Duration, Instant};

use etched_apply::answer::Outcome;
use etched_wal::disk::Disk;

use super::RaftThread;
use crate::raft::event::Waiter;

/// The longest time for which a removed member waits until another one knows of the removal.
const UNHEARD_MAX: Duration = Duration::from_secs(30);

/// A removal that this member has applied and that no other member is known to have applied.
#[derive(Debug)]
pub(super) struct OwnRemoval {
    since: Instant,
    /// The client that asked this member for the removal, with its answer.
    answer: Option<(Waiter, Outcome)>,
}

impl OwnRemoval {
    pub(super) fn new(answer: Option<(Waiter, Outcome)>) -> Self {
        Self { since: Instant::now(), answer }
    }
}

impl<D: Disk> RaftThread<D> {
    /// Ends a removed member as soon as another member knows of the removal, or when that takes too long.
    pub(super) fn finish_own_removal(&mut self) {
        let is_known = *self.shared.removed.borrow();
        let is_over = |removal: &mut OwnRemoval| is_known || removal.since.elapsed() >= UNHEARD_MAX;
        let Some(removal) = self.own_removal.take_if(is_over) else { return };
        if !is_known {
            tracing::warn!(
                "this member was removed, but no other member has confirmed it: ending all the same"
            );
        }
        if let Some((waiter, outcome)) = removal.answer {
            self.answer(waiter, outcome);
            self.deliver();
        }
        self.shared.leave();
    }
}

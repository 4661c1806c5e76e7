//! The in-memory state that clients rely on, and that a member preserves when it restarts to install a snapshot.
//!
//! Other restarts discard this state, because it may come from damaged data.

use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_authentication::KeptTokens;
use etched_member::lifecycle::Transition;
use etched_member::state::clock;
use etched_member::state::member::MemberState;

use crate::state::HeldKeys;

pub struct KeptState {
    tokens: KeptTokens,
    /// The keys of failed Lock and Campaign calls that have not been deleted yet.
    held_keys: Arc<HeldKeys>,
    /// Whether the member had published its name and URLs to the cluster. If so, it accepts clients immediately after
    /// the restart, because under load it might never catch up far enough to apply a new publish proposal.
    is_published: bool,
    taken_at: Instant,
    /// The member's uptime at `taken_at`, before the restart.
    uptime: Duration,
}

impl KeptState {
    /// Takes the state of a member whose threads have ended.
    pub fn take(member: &MemberState, held_keys: Arc<HeldKeys>) -> Self {
        let tokens = member.auth.take_tokens();
        let is_published = member.lifecycle.is_published();
        Self { tokens, held_keys, is_published, taken_at: clock::now(), uptime: member.now() }
    }

    /// Restores the state into a member that has replayed its log but has not started its raft thread. Returns the lock
    /// and election keys that still have to be deleted, which the new services need.
    pub fn restore(self, member: &MemberState) -> Arc<HeldKeys> {
        let later = (self.uptime + clock::since(self.taken_at)).saturating_sub(member.now());
        member.auth.restore_tokens(self.tokens, later);
        if self.is_published {
            member.lifecycle.advance(Transition::Published);
        }
        self.held_keys
    }
}

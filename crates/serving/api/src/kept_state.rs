//! The in-memory state that clients rely on, and that a member preserves when it restarts to install a snapshot.
//!
//! Other restarts discard this state and close all connections, because the state may come from damaged data.

use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_authentication::SavedTokens;
use etched_member::lifecycle::Transition;
use etched_member::state::clock;
use etched_member::state::member::MemberState;
use etched_member::watch::kept::KeptWatches;

use crate::state::Frontend;

pub struct KeptState {
    frontend: Arc<Frontend>,
    tokens: SavedTokens,
    /// Whether the member had published its name and URLs to the cluster. If so, it accepts clients immediately after
    /// the restart, because under load it might never catch up far enough to apply a new publish proposal.
    is_published: bool,
    taken_at: Instant,
    /// The member's uptime at `taken_at`, before the restart.
    uptime: Duration,
}

impl KeptState {
    /// Takes the state of the latest run, whose threads have ended. Frees that run's key index, because the frontend
    /// keeps the run until the next one has built its own.
    pub fn take(frontend: Arc<Frontend>) -> Self {
        let member = &frontend.latest().member;
        member.reader.release_index();
        let tokens = member.auth.copy_tokens();
        let is_published = member.lifecycle.is_published();
        Self {
            frontend,
            tokens,
            is_published,
            taken_at: clock::now(),
            uptime: member.lifecycle.now(),
        }
    }

    /// The watches, which the next run must resume before it replays its log.
    pub fn watches(&self) -> KeptWatches {
        let api = self.frontend.latest();
        KeptWatches::new(&api.member.hub, &api.member.auth)
    }

    /// Restores the state into a member that has replayed its log but has not started its raft thread, and makes that
    /// member the latest run.
    pub fn restore(self, member: &Arc<MemberState>) -> Arc<Frontend> {
        let later =
            (self.uptime + clock::since(self.taken_at)).saturating_sub(member.lifecycle.now());
        member.auth.restore_tokens(self.tokens, later);
        member.raft.adopt_waiters(&self.frontend.latest().member.raft);
        if self.is_published {
            member.lifecycle.advance(Transition::Published);
        }
        self.frontend.begin_run(Arc::clone(member));
        self.frontend
    }
}

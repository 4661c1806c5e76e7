//! Starts the tasks that each network thread runs in addition to its connections.

use std::sync::Arc;

use tokio::task::LocalSet;

use super::{NUMBER, deadlines};
use crate::state::member::MemberState;

/// Registers the current thread as network thread `number`, and spawns the tasks that requests depend on onto `local`.
pub fn enter(local: &LocalSet, member: &Arc<MemberState>, number: usize) {
    NUMBER.set(number);
    local.spawn_local(deadlines::run());
    local.spawn_local(Arc::clone(&member.raft.mailboxes[number]).complete_requests());
    let woken = Arc::clone(member);
    local.spawn_local(async move { woken.wakes.run(number).await });
    let member = Arc::clone(member);
    local.spawn_local(async move {
        member.raft.mailboxes[number].send_events(&member.raft.inbox).await
    });
}

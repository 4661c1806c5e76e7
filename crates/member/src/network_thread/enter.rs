//! Starts the tasks that each network thread runs in addition to its connections.

use std::sync::Arc;

use tokio::task::{LocalSet, spawn_local};

use super::{NUMBER, current, deadlines};
use crate::state::member::MemberState;

/// Registers the current thread as network thread `thread_index`, and [attaches](attach) `member` to it.
pub fn enter(local: &LocalSet, member: &MemberState, thread_index: usize) {
    register(local, thread_index);
    let _guard = local.enter();
    attach(member);
}

/// Registers the current thread as network thread `thread_index`, and spawns its timer onto `local`.
pub fn register(local: &LocalSet, thread_index: usize) {
    NUMBER.set(thread_index);
    local.spawn_local(deadlines::run());
}

/// Spawns the tasks that this thread's requests to `member` depend on. They run until `member` is dropped, so a request
/// that outlives the member's run still receives an error.
pub fn attach(member: &MemberState) {
    let thread_index = current();
    let raft = Arc::clone(&member.raft);
    let wakes = Arc::clone(&member.wakes);
    let tasks = [
        spawn_local(Arc::clone(&raft.mailboxes[thread_index]).complete_requests()),
        spawn_local(async move { wakes.run(thread_index).await }),
        spawn_local(async move { raft.mailboxes[thread_index].send_events(&raft.inbox).await }),
    ];
    let mut phase = member.lifecycle.subscribe();
    spawn_local(async move {
        while phase.changed().await.is_ok() {}
        for task in tasks {
            task.abort();
        }
    });
}

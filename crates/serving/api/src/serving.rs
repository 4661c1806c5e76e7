//! Decides when a member starts accepting clients, what each network thread runs for it, and the order of its shutdown
//! steps. Both the server and the simulation use this module.

use std::sync::Arc;
use std::time::Duration;

use etched_member::cluster::publish;
use etched_member::lifecycle::{Impairment, Lifecycle, Phase, StopReason, Transition};
use etched_member::network_thread;
use etched_member::peers::longest_connected;
use etched_member::raft::interface::event::Event;
use etched_member::state::clock;
use etched_member::state::member::MemberState;
use tokio::sync::watch;

use crate::state::Frontend;

/// How long after startup a member waits for a quorum before it accepts clients. Scripts assume that an open port means
/// a ready server.
const QUORUM_WAIT: Duration = Duration::from_millis(1500);
/// How long each step of shutdown waits for Lock calls. This is shorter than any request timeout, so the remaining
/// callers still receive their error.
const LOCKS_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit for both steps together. It equals the time for which a stopping etcd keeps calls open by default.
const LOCKS_TOTAL_TIMEOUT: Duration = Duration::from_secs(7);

/// Attaches each run of the member to this network thread, together with the thread's lease `pulse`. Never returns.
pub async fn attach_runs<F: Future<Output = ()> + 'static>(
    frontend: Arc<Frontend>,
    pulse: impl Fn(Arc<MemberState>, usize) -> F,
) {
    let mut api = frontend.latest();
    loop {
        network_thread::enter::attach(&api.member);
        let run = api.run;
        let pulse =
            tokio::task::spawn_local(pulse(Arc::clone(&api.member), network_thread::current()));
        api = frontend.started_after(run).await;
        pulse.abort();
    }
}

/// Opens the latest run to clients once it has published its name and URLs to the cluster. A restarted member that finds
/// no leader opens after a short wait instead, so that it can serve requests that need no quorum.
/// [`etched_member::start::visibility`] decides whether such a member is visible to gRPC clients.
pub async fn open_when_ready(frontend: &Frontend, is_restart: bool) {
    let member = &frontend.latest().member;
    let lifecycle = &member.lifecycle;
    let may_serve_alone = is_restart && publish::may_serve_without_quorum(member);
    lifecycle.wait_while_joining(QUORUM_WAIT).await;
    if may_serve_alone {
        lifecycle.advance(Transition::Set(Impairment::Unpublished, true));
    }
    lifecycle.wait_for(Phase::accepts_clients).await;
    if lifecycle.is_published() {
        // After a restart to install a snapshot, raft has not heard from the leader yet. Wait for a leader, because
        // calls that require one would otherwise fail permanently. If the member is cut off again, its clients must
        // learn that as early as they usually do, so that they can renew their leases elsewhere.
        tokio::select! {
            biased;
            () = member.raft.wait_for_leader_other_than(None) => {}
            _ = lifecycle.wait_for(Phase::lacks_quorum) => {}
            () = tokio::time::sleep(member.config.request_timeout()) => {}
        }
    }
    frontend.open();
}

/// Transfers leadership, signals `stop` to listeners and connections, and ends the watches. The connections drain
/// afterwards.
///
/// Pending Lock calls delay the end of the watches, because most locks are held briefly and clients do not retry a
/// failed Lock. Campaign calls cause no delay, because an elected client stays the leader for a long time.
///
/// During that delay, new calls must go to other members, or they would soon fail too. The exception is the same as in
/// etcd, which keeps serving gRPC until its HTTP requests have ended. Lock calls that arrive during that time get their
/// turn after `stop`, when no more can arrive.
///
/// All waiting happens in `pause`, so a caller without an async runtime can pass a function that blocks.
pub async fn end_service(
    frontend: &Frontend,
    stop: &watch::Sender<bool>,
    pause: impl AsyncFn(Duration),
) {
    let member = &frontend.latest().member;
    // Keep-alive streams end once everything else has drained, which must not be before the last wait here.
    let _delays_drain = frontend.draining.subscribe();
    transfer_leadership(member, &pause).await;
    let has_resigned = !member.raft.is_leader();
    let began = clock::now();
    let late_locks = || frontend.late_locking.receiver_count();
    let has_early_locks =
        || frontend.locking.receiver_count() > late_locks() && clock::since(began) < LOCKS_TIMEOUT;
    let keeps_serving = || has_early_locks() && !frontend.http_requests.is_closed();
    wait_for_locks(member, keeps_serving, &pause).await;
    let _ = stop.send(true);
    let late_deadline = (clock::now() + LOCKS_TIMEOUT).min(began + LOCKS_TOTAL_TIMEOUT);
    let has_late_locks = || late_locks() > 0 && clock::now() < late_deadline;
    wait_for_locks(member, || has_early_locks() || has_late_locks(), &pause).await;
    if has_resigned {
        // This member may have been elected while it waited.
        transfer_leadership(member, &pause).await;
    }
    abort_service(frontend, stop);
}

/// Makes shutdown wait for a Lock call, until the returned value is dropped.
pub(crate) fn delay_stop(frontend: &Frontend) -> impl Sized + use<> {
    // The order keeps the difference of the two counts from falling below the number of early calls.
    let pending = frontend.locking.subscribe();
    let late = is_stop_requested(&frontend.latest().member.lifecycle)
        .then(|| frontend.late_locking.subscribe());
    (late, pending)
}

fn is_stop_requested(lifecycle: &Lifecycle) -> bool {
    lifecycle.phase().stop_reason() == Some(StopReason::Requested)
}

/// Signals `stop` to listeners and connections, and ends the watches and the calls that wait for a restart.
pub fn abort_service(frontend: &Frontend, stop: &watch::Sender<bool>) {
    let _ = stop.send(true);
    frontend.end();
    let member = &frontend.latest().member;
    member.raft.drop_waiters();
    member.hub.close();
}

/// Transfers leadership if this member is the leader and another voter is connected.
async fn transfer_leadership(member: &MemberState, pause: &impl AsyncFn(Duration)) {
    let reason = member.lifecycle.phase().stop_reason();
    if !member.raft.is_leader()
        || matches!(reason, Some(StopReason::Removed | StopReason::Snapshot))
    {
        return;
    }
    let Some(successor) = longest_connected(&member.cluster, &member.peers) else { return };
    let deadline = clock::now() + member.config.request_timeout();
    let resigned_term = member.raft.log_position().term;
    let mut has_repeated = false;
    member.raft.send(Event::Resign(successor));
    while !member.raft.is_following() {
        // When all members stop together, no peer is left to take over.
        let successor = longest_connected(&member.cluster, &member.peers);
        let Some(successor) = successor.filter(|_| clock::now() < deadline) else {
            tracing::warn!("leadership transfer failed");
            return;
        };
        // After a partition, this member can win the next election if it has the longest log. It tries only
        // once more, because two stopping members could otherwise pass leadership back and forth.
        let term = member.raft.log_position().term;
        if term > resigned_term && member.raft.is_leader() && !has_repeated {
            has_repeated = true;
            member.raft.send(Event::Resign(successor));
        }
        pause(member.config.heartbeat_interval / 10).await;
    }
}

/// Waits while Lock calls are pending, but only while another voter is connected, through which an Unlock can arrive.
async fn wait_for_locks(
    member: &MemberState,
    is_pending: impl Fn() -> bool,
    pause: &impl AsyncFn(Duration),
) {
    while is_pending()
        && is_stop_requested(&member.lifecycle)
        && longest_connected(&member.cluster, &member.peers).is_some()
    {
        pause(member.config.heartbeat_interval / 10).await;
    }
}

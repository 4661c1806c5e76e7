//! Drops a delayed write from an HTTP/1 client that has closed its connection.
//!
//! The server cannot distinguish such a client from a client that has only half-closed the connection and is still
//! waiting for the response, as `nc -N` does. The decision therefore depends on the member's state. A write that can be
//! proposed promptly is executed. A delayed write is dropped: its client may have timed out and failed over to another
//! member, and the write would overwrite the client's later changes.
//!
//! | the write is delayed if | because |
//! | --- | --- |
//! | the process has just resumed from a pause | the request may have waited in the socket buffer |
//! | it has queued for memory | the request has waited unread behind other large writes |
//! | its auth token was issued by an entry that this member has not applied | it waits until the member catches up |
//! | there is no leader, or the leader changes | it waits for the next leader, and is then proposed again |
//! | the member restarts to install a snapshot | it waits for the next run |

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use etched_authentication::Credentials;
use etched_net::origin::CallContext;

use crate::state::Frontend;
use crate::state::client_closed::has_client_closed;

/// A delayed write first waits this long, so that its connection can read the EOF that follows the request.
const EOF_WAIT: Duration = Duration::from_millis(2);

/// Runs `write`. Returns `None` if the write is delayed and its client has closed the connection. This is checked
/// before each poll of `write`, and therefore before the write is proposed.
pub(super) async fn run_write<T>(
    frontend: &Frontend,
    context: &CallContext,
    credentials: &Credentials,
    write: impl Future<Output = T>,
) -> Option<T> {
    let api = frontend.latest();
    let member = &api.member;
    let leader = member.raft.leader();
    let must_wait = leader.is_none()
        || !member.lifecycle.is_published()
        || member.authorizer.is_token_ahead(credentials)
        || frontend.try_serving().is_none();
    let raft = Arc::clone(&member.raft);
    let run = api.run;
    // A Lock call may wait for longer than this run lasts.
    drop(api);
    let has_just_resumed = || raft.has_just_resumed(&frontend.config);
    let has_queued = context.waits_since.is_some();
    let is_delayed = must_wait || has_queued || has_just_resumed();
    if is_delayed {
        tokio::time::sleep(EOF_WAIT).await;
    }
    let mut leader_changed = pin!(raft.wait_for_leader_other_than(leader));
    // No waker is needed, because the task that reads the EOF also polls the call.
    let abandoned = poll_fn(|cx| {
        if !has_client_closed() {
            Poll::Pending
        } else if is_delayed || has_just_resumed() || frontend.has_restarted(run) {
            Poll::Ready(())
        } else {
            leader_changed.as_mut().poll(cx)
        }
    });
    tokio::select! {
        biased;
        () = abandoned => None,
        output = write => Some(output),
    }
}

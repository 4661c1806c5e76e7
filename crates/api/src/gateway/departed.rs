//! Drops the late write of an HTTP/1 client that has closed its connection.
//!
//! The server cannot tell such a client from one that has closed only its sending side and still waits, as `nc -N` does.
//! So the member's own state decides. A write that the member can propose promptly runs. One that is delayed is dropped:
//! its client may have timed out and gone on at another member, and the write would undo what it has done there.
//!
//! | the write is delayed if | because |
//! | --- | --- |
//! | the process has just been paused | the request may have waited in its socket |
//! | its token is from an entry that is not applied here | it waits until the member has caught up |
//! | there is no leader, or the leader changes | it waits for the next leader, and is then proposed again |

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use etched_authentication::Credentials;
use etched_member::state::member::MemberState;

use crate::state::client_closed::has_client_closed;

/// A delayed write first waits this long, so that its connection can read the EOF that follows the request.
const EOF_WAIT: Duration = Duration::from_millis(2);

/// Runs `write`. Returns None if it is delayed and its client has closed the connection. That is checked before each poll
/// of `write`, and so before its proposal.
pub(super) async fn run_write<T>(
    member: &MemberState,
    credentials: &Credentials,
    write: impl Future<Output = T>,
) -> Option<T> {
    let leader = member.leader();
    let must_wait =
        leader == 0 || !member.lifecycle.is_published() || member.is_token_ahead(credentials);
    let is_delayed = must_wait || has_just_resumed(member);
    if is_delayed {
        tokio::time::sleep(EOF_WAIT).await;
    }
    let mut leader_changed = pin!(member.raft.until_leader_is_not(leader));
    // The task that reads the EOF polls the call too, so that needs no waker.
    let abandoned = poll_fn(|cx| {
        if !has_client_closed() {
            Poll::Pending
        } else if is_delayed || has_just_resumed(member) {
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

fn has_just_resumed(member: &MemberState) -> bool {
    member.raft.has_just_resumed(&member.config)
}

//! Deletes the key of a Lock or Campaign that has failed or was cancelled. A leftover key would block all other clients
//! until its lease ends.
//!
//! The client may have retried the call at another member, and may have won the lock or election with the same key. The
//! deletion is therefore conditional:
//!
//! | case | the key is deleted if |
//! | --- | --- |
//! | within the request timeout, if the key had not won when this member last put it | no retry has put the key since |
//! | otherwise | no retry has put the key since, and an older key exists, so that no call can have won with this key |
//!
//! After the timeout, the condition on an older key also protects a call that was retried at a member running etcd,
//! because etcd does not put the key again.
//!
//! The deletion is retried, because there may be no leader, or the apply step may reject it after users or roles have
//! changed. After a restart to install a snapshot, [`resume_cleanups`] resumes pending deletions.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etched_apply::raft_request::RequestKind;
use etched_apply::response::Outcome;
use etched_member::cluster::peer_versions::{PeerReleases, peer_releases};
use etched_member::lifecycle::StopReason;
use etched_member::state::member::MemberState;
use etched_proto::etcdserverpb as pb;
use prost::Message as _;
use tokio::sync::oneshot;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{Instant, sleep, timeout_at};

use super::client::{compare_create_revision, delete_txn, op, prefix_range};
use crate::state::Api;
use crate::state::held_keys::{HeldKeys, LastPut, PendingDeletion};

use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op;

/// Initial backoff before a deletion is retried. It doubles with each retry.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
/// Maximum backoff. The number of pending deletions is bounded, because a new call for a key that is being deleted
/// waits instead of adding another deletion.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// A key that no call of this member needs any more.
pub(super) struct AbandonedKey {
    pub(super) prefix: Bytes,
    pub(super) key: Bytes,
    pub(super) last_put: LastPut,
}

/// A proposed deletion of an abandoned key.
pub(super) struct Cleanup {
    key: AbandonedKey,
    outcome: oneshot::Receiver<Outcome>,
    /// The member drops the proposal if it has not been forwarded to the leader by this time.
    deadline: Instant,
    is_late: bool,
}

/// Resumes the deletions that the previous run left in [`Api::held_keys`]. Must be called before clients are served.
///
/// The restart made clients retry their calls at other members. Whether a key can be deleted safely therefore depends
/// on whether those members run a release that puts the key again on a retry.
pub fn resume_cleanups(local: &LocalSet, api: &Arc<Api>) {
    let deletions = api.held_keys.pending_deletions();
    if deletions.is_empty() {
        return;
    }
    let api = Arc::clone(api);
    local.spawn_local(async move {
        let timeout = api.member.config.request_timeout();
        // A call that is retried on this member waits for this check, so the check must end before that call times out.
        let peers = peer_releases(&api.member, timeout / 2).await;
        for PendingDeletion { key, last_put, abandoned_at, has_campaign } in deletions {
            let late_at = match peers {
                // All peers put the key again on a retry, so the deletion is safe however long the restart took.
                PeerReleases::AllRecent => Instant::now() + timeout,
                // A Campaign waiting at an etcd member would still win if its key were deleted, at the same time as
                // the next candidate, so keep the key. An unreachable peer may be running etcd.
                PeerReleases::SomeUnreachable | PeerReleases::SomeOlder if has_campaign => {
                    api.held_keys.finish_deletion(&key);
                    continue;
                }
                // Use the same deadline as for a cancelled call.
                PeerReleases::SomeUnreachable => abandoned_at + timeout,
                // A retried Lock may have acquired the lock with this key at the older peer, so use the stricter
                // condition immediately. A Lock that is still waiting there fails once the key is deleted.
                PeerReleases::SomeOlder => abandoned_at,
            };
            let slash = key.iter().rposition(|byte| *byte == b'/').expect("a key is name/lease");
            let key = AbandonedKey { prefix: key.slice(..=slash), key, last_put };
            let cleanup = Cleanup::resume(&api.member, key, late_at);
            let api = Arc::clone(&api);
            spawn_local(async move { cleanup.finish(&api.member, &api.held_keys).await });
        }
    });
}

impl Cleanup {
    /// Proposes the first deletion immediately, because a task might never run if the server is stopping.
    pub(super) fn start(member: &MemberState, key: AbandonedKey) -> Self {
        Self::resume(member, key, Instant::now() + member.config.request_timeout())
    }

    fn resume(member: &MemberState, key: AbandonedKey, late_at: Instant) -> Self {
        let now = Instant::now();
        let is_late = now >= late_at;
        let deadline = if is_late { now + member.config.request_timeout() } else { late_at };
        Self { outcome: key.propose_deletion(member, is_late), key, deadline, is_late }
    }

    /// Repeats the deletion until it is applied or the server stops.
    pub(super) async fn finish(self, member: &MemberState, held_keys: &HeldKeys) {
        let Self { key, mut outcome, mut deadline, mut is_late } = self;
        let mut pause = BACKOFF_MIN;
        let restarts = || member.lifecycle.phase().stop_reason() == Some(StopReason::Snapshot);
        loop {
            match timeout_at(deadline, outcome).await {
                Ok(Ok(outcome)) if outcome.result.is_ok() => break,
                // The raft thread has exited. After a restart to install a snapshot, the member finds the key in
                // `held_keys` and resumes the deletion.
                Ok(Err(_)) if restarts() => return,
                Ok(Err(_)) => break,
                Ok(Ok(_)) | Err(_) => {}
            }
            sleep(pause).await;
            pause = (pause * 2).min(BACKOFF_MAX);
            if Instant::now() >= deadline {
                is_late = true;
                deadline = Instant::now() + member.config.request_timeout();
            }
            outcome = key.propose_deletion(member, is_late);
        }
        held_keys.finish_deletion(&key.key);
    }
}

impl AbandonedKey {
    /// Proposes the deletion as the server itself, because the caller may have lost its permission.
    fn propose_deletion(&self, member: &MemberState, is_late: bool) -> oneshot::Receiver<Outcome> {
        let LastPut { created, precedes_win, .. } = self.last_put;
        let mut txn = delete_txn(&self.key, created);
        txn.compare.push(self.compare_unmodified());
        if is_late || !precedes_win {
            txn = pb::TxnRequest {
                compare: vec![self.compare_oldest()],
                success: Vec::new(),
                failure: vec![op(request_op::Request::RequestTxn(txn))],
            };
        }
        member.propose_as_server(RequestKind::Txn, &txn.encode_to_vec())
    }

    fn compare_unmodified(&self) -> pb::Compare {
        pb::Compare {
            result: CompareResult::Equal as i32,
            target: CompareTarget::Mod as i32,
            key: self.key.clone(),
            target_union: Some(TargetUnion::ModRevision(self.last_put.modified)),
            ..Default::default()
        }
    }

    /// Builds a comparison that holds if no key with the same lock or election name was created before this key.
    fn compare_oldest(&self) -> pb::Compare {
        pb::Compare {
            result: CompareResult::Greater as i32,
            range_end: prefix_range(&self.prefix).range_end,
            ..compare_create_revision(&self.prefix, self.last_put.created - 1)
        }
    }
}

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
//! The deletion is retried, because there may be no leader, the member may restart to install a snapshot, or the apply
//! step may reject it after users or roles have changed.

use std::time::Duration;

use bytes::Bytes;
use etched_apply::raft_request::RequestKind;
use etched_apply::response::Outcome;
use etched_member::state::proposals::Proposals;
use etched_proto::etcdserverpb as pb;
use prost::Message as _;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use super::client::{compare_create_revision, delete_txn, op, prefix_range};
use crate::state::Frontend;
use crate::state::held_keys::LastPut;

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
    /// The run of the member that has the proposal.
    run: u64,
    /// The member drops the proposal if it has not been forwarded to the leader by this time.
    deadline: Instant,
}

impl Cleanup {
    /// Proposes the first deletion immediately, because a task might never run if the server is stopping.
    pub(super) fn start(frontend: &Frontend, key: AbandonedKey) -> Self {
        let api = frontend.latest();
        let deadline = Instant::now() + frontend.config.request_timeout();
        Self {
            outcome: key.propose_deletion(&api.member.proposals, false),
            run: api.run,
            key,
            deadline,
        }
    }

    /// Repeats the deletion until it is applied or the server stops.
    pub(super) async fn finish(self, frontend: &Frontend) {
        let Self { key, mut outcome, mut run, mut deadline } = self;
        let mut is_late = false;
        let mut backoff = BACKOFF_MIN;
        loop {
            match timeout_at(deadline, outcome).await {
                Ok(Ok(outcome)) if outcome.result.is_ok() => break,
                // The raft thread has exited for good.
                Ok(Err(_)) if !frontend.has_restarted(run) => break,
                _ => {}
            }
            sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
            let Ok(api) = frontend.serving().await else { break };
            if Instant::now() >= deadline {
                is_late = true;
                deadline = Instant::now() + frontend.config.request_timeout();
            }
            run = api.run;
            outcome = key.propose_deletion(&api.member.proposals, is_late);
        }
        frontend.held_keys.finish_deletion(&key.key);
    }
}

impl AbandonedKey {
    /// Proposes the deletion as the server itself, because the caller may have lost its permission.
    fn propose_deletion(&self, proposals: &Proposals, is_late: bool) -> oneshot::Receiver<Outcome> {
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
        proposals.submit_as_server(RequestKind::Txn, &txn.encode_to_vec())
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

//! A call waits for a lock or an election by putting a key below its name. This module puts that key, and deletes it if
//! the call fails.
//!
//! ```text
//! Claim ──put_or_find──> QueuedKey ──> the call ──keep()──> it stays
//!   └── see_through <──dropped: the first deletion── an error, or the client has gone
//!           └── deletes again until a deletion is applied
//! ```
//! Calls with the same lease share the place. The last of them gives it up ([`crate::state::Api::held_keys`]).
//!
//! Apply may refuse the server's own deletion because users or roles have changed, or there may be no leader. So the
//! deletion is repeated: a key that stays would block everybody else until its lease ends.

use std::time::Duration;

use bytes::Bytes;
use etched_apply::answer::Outcome;
use etched_apply::error::Error;
use etched_apply::raft_request::Field;
use etched_member::state::spans;
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::KeyValue;
use prost::Message as _;
use tokio::sync::oneshot;
use tonic::Status;

use super::client::{Client, created_at, deletion, first_of, key_of, look, op, transact, under};
use super::watching::{EventKind, KeyWatch};

use pb::range_request::{SortOrder, SortTarget};
use pb::request_op;

/// Pause before a deletion is repeated; it doubles each time.
const REPEAT_PAUSE: Duration = Duration::from_millis(10);
/// Longest pause. The number of repeated deletions is limited: a call that wants such a key waits, and does not add
/// another one.
const REPEAT_PAUSE_MAX: Duration = Duration::from_secs(1);

/// A deletion, and its first attempt.
struct Withdrawal {
    deletion: pb::TxnRequest,
    first: Attempt,
}

/// The outcome of a proposed deletion.
type Attempt = oneshot::Receiver<Outcome>;

/// A call that uses a key, from before it puts the key. When the last call is dropped and none keeps the key, the key
/// is deleted.
struct Claim {
    shared: Client,
    key: Bytes,
    /// Tells the task that repeats the deletion.
    guard: Option<oneshot::Sender<Withdrawal>>,
}

/// A place in the queue. If it is dropped before [`QueuedKey::keep`], by an error or because the client has left, the
/// key is deleted.
pub(super) struct QueuedKey {
    claim: Claim,
    prefix: Bytes,
    pub(super) key: Bytes,
    /// Revision that created the key.
    pub(super) created: i64,
    /// Revision at which the key was put or found.
    pub(super) taken: i64,
    /// The value of the key, if it existed before.
    pub(super) found: Option<Bytes>,
}

impl QueuedKey {
    /// Puts the key of `lease` under `name`, or finds it there. If an earlier key of this name and lease is being
    /// deleted, waits for that, at most for the request timeout.
    ///
    /// # Errors
    /// Those of a transaction.
    pub(super) async fn take(
        shared: &Client,
        name: &[u8],
        lease: i64,
        value: Bytes,
    ) -> Result<Self, Status> {
        let (key, prefix) = key_of(name, lease);
        let put = pb::PutRequest { key: key.clone(), value, lease, ..Default::default() };
        let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
        let txn = pb::TxnRequest {
            compare: vec![created_at(&key, 0)],
            success: vec![op(request_op::Request::RequestPut(put))],
            failure: vec![op(request_op::Request::RequestRange(get))],
        };
        let entering = shared.held_keys.enter(&key);
        if tokio::time::timeout(shared.config.request_timeout(), entering).await.is_err() {
            return Err(Error::Timeout.into());
        }
        let (guard, withdrawal) = oneshot::channel();
        let claim = Claim { shared: shared.clone(), key: key.clone(), guard: Some(guard) };
        let (sender, receiver) = oneshot::channel();
        let shared = shared.clone();
        // This runs in a task of its own. So if the client leaves before the answer is known, the key is still deleted.
        spans::spawn_local(async move {
            let _ = sender.send(put_or_find(claim, prefix, txn).await);
            if let Ok(withdrawal) = withdrawal.await {
                see_through(&shared, withdrawal).await;
                shared.held_keys.withdrawn(&key);
            }
        });
        receiver.await.unwrap_or_else(|_| Err(Error::Stopped.into()))
    }

    /// Waits until there is no older key under the name. Returns the revision of the read that has shown this; None if
    /// there was no older key from the beginning.
    ///
    /// # Errors
    /// The text `lost`, if the key was deleted, for example with its lease.
    pub(super) async fn wait(&self, lost: &str) -> Result<Option<i64>, Status> {
        let mut waited = None;
        loop {
            let own =
                pb::RangeRequest { key: self.key.clone(), keys_only: true, ..Default::default() };
            let (found, revision) = look(&self.claim.shared, vec![own, self.older()]).await?;
            let [own, older] = <[Option<KeyValue>; 2]>::try_from(found).unwrap_or_default();
            if own.is_none_or(|own| own.create_revision != self.created) {
                return Err(Status::unknown(lost));
            }
            let Some(older) = older else { return Ok(waited.map(|()| revision)) };
            waited = Some(());
            self.wait_for_end(older.key, revision).await?;
        }
    }

    /// The newest one of the older keys.
    fn older(&self) -> pb::RangeRequest {
        pb::RangeRequest {
            limit: 1,
            keys_only: true,
            sort_order: SortOrder::Descend as i32,
            sort_target: SortTarget::Create as i32,
            max_create_revision: self.created - 1,
            ..under(&self.prefix)
        }
    }

    /// Waits until this key or the one before it is deleted, or until the watch ends.
    async fn wait_for_end(&self, older: Bytes, revision: i64) -> Result<(), Status> {
        let of = |key| pb::RangeRequest { key, ..Default::default() };
        let watched = [of(older), of(self.key.clone())];
        let mut watching =
            KeyWatch::open(&self.claim.shared, &watched, revision + 1, EventKind::Delete).await?;
        // None means that a compaction has ended the watch. The caller reads again in any case.
        watching.next().await.map(|_| ())
    }

    /// Keeps the key after the end of the call.
    pub(super) fn keep(self) {
        self.claim.shared.held_keys.keep(&self.key, self.created);
    }
}

async fn put_or_find(
    claim: Claim,
    prefix: Bytes,
    txn: pb::TxnRequest,
) -> Result<QueuedKey, Status> {
    let (reply, taken) = transact(&claim.shared, &txn).await?;
    let key = claim.key.clone();
    let found = match reply.responses.first() {
        Some(response) if !reply.succeeded => first_of(response)?,
        _ => {
            claim.shared.held_keys.put(&key, taken);
            None
        }
    };
    let created = found.as_ref().map_or(taken, |kv| kv.create_revision);
    let found = found.map(|kv| kv.value);
    Ok(QueuedKey { claim, prefix, key, created, taken, found })
}

impl Drop for Claim {
    fn drop(&mut self) {
        let Some(created) = self.shared.held_keys.leave(&self.key) else { return };
        let deletion = deletion(&self.key, created);
        // The first deletion is proposed here, and not by the other task, because that task may not run any more when
        // the server stops.
        let first = attempt(&self.shared, &deletion);
        if let Some(guard) = self.guard.take() {
            let _ = guard.send(Withdrawal { deletion, first });
        }
    }
}

/// Proposes a deletion in the name of the server, because the caller may have lost the permission.
fn attempt(shared: &Client, deletion: &pb::TxnRequest) -> Attempt {
    shared.propose_as_server(Field::Txn, &deletion.encode_to_vec())
}

/// Repeats a deletion until it is applied or the server stops.
async fn see_through(shared: &Client, withdrawal: Withdrawal) {
    let Withdrawal { deletion, first: mut outcome } = withdrawal;
    let mut pause = REPEAT_PAUSE;
    loop {
        match tokio::time::timeout(shared.config.request_timeout(), outcome).await {
            Ok(Ok(outcome)) if outcome.result.is_ok() => return,
            // The raft thread has ended.
            Ok(Err(_)) => return,
            Ok(Ok(_)) | Err(_) => {}
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(REPEAT_PAUSE_MAX);
        outcome = attempt(shared, &deletion);
    }
}

//! Queues a call for a lock or an election by putting a key under its name, and waits until that key is the oldest.
//!
//! ```text
//! KeyGuard ──enqueue──> QueuedKey ──wait──> the call wins ──keep()──> the key remains
//!   └──dropped after an error or a client disconnect──> Cleanup deletes the key
//! ```
//!
//! Calls with the same name and lease share one key, and the last of these calls to finish cleans it up
//! ([`crate::state::held_keys`]). In a cluster, a call whose key already exists puts the key again. The new mod
//! revision invalidates the [`Cleanup`] of an earlier call at another member. A call that wins also puts the key again
//! if another call has modified the key in the meantime.

use bytes::Bytes;
use etched_apply::error::Error;
use etched_member::spans;
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::KeyValue;
use tokio::sync::oneshot;
use tonic::Status;

use super::cleanup::{AbandonedKey, Cleanup};
use super::client::{
    Client, first_kv, key_and_prefix, op, prefix_range, put_txn, read_linearizable, transact,
};
use super::key_watch::{EventKind, KeyWatch};
use crate::state::held_keys::LastPut;

use pb::range_request::{SortOrder, SortTarget};
use pb::request_op;

/// Registers a call as a user of a key, starting before the key is put. When the last guard is dropped, the key is
/// deleted unless a call has kept it.
struct KeyGuard {
    client: Client,
    prefix: Bytes,
    key: Bytes,
    /// The revision at which this call last put the key. In a single-member cluster, a call does not put an existing
    /// key again, so this is the existing key's mod revision.
    modified: i64,
    /// Hands the cleanup to the task that retries the deletion.
    cleanup_sender: Option<oneshot::Sender<Cleanup>>,
}

/// A key that is queued for a lock or election. If this value is dropped before [`QueuedKey::keep`] is called, because
/// of an error or a client disconnect, the key is deleted.
pub(super) struct QueuedKey {
    key_guard: KeyGuard,
    pub(super) key: Bytes,
    /// Revision that created the key.
    pub(super) created: i64,
    /// Revision at which the key was put or found.
    pub(super) enqueued_revision: i64,
}

impl QueuedKey {
    /// Puts the key for `lease` under `name`, unless it already exists. If an earlier key with this name and lease is
    /// being deleted, first waits for the deletion, up to the request timeout. If `value` is `None`, an existing key
    /// keeps its value.
    ///
    /// # Errors
    /// Returns the errors of the transaction.
    pub(super) async fn enqueue(
        client: &Client,
        name: &[u8],
        lease: i64,
        value: Option<Bytes>,
    ) -> Result<Self, Status> {
        let (key, prefix) = key_and_prefix(name, lease);
        let entering = client.frontend.held_keys.enter(&key);
        if tokio::time::timeout(client.frontend.config.request_timeout(), entering).await.is_err() {
            return Err(Error::Timeout.into());
        }
        let (cleanup_sender, cleanup) = oneshot::channel();
        let key_guard = KeyGuard {
            client: client.clone(),
            prefix,
            key,
            modified: 0,
            cleanup_sender: Some(cleanup_sender),
        };
        let (sender, receiver) = oneshot::channel();
        let client = client.clone();
        // Run in a separate task, so that the key is deleted even if the client disconnects before the outcome is
        // known.
        spans::spawn_local(async move {
            let queued = key_guard.enqueue(lease, value, || sender.is_closed()).await;
            let _ = sender.send(queued);
            if let Ok(cleanup) = cleanup.await {
                cleanup.finish(&client.frontend).await;
            }
        });
        receiver.await.unwrap_or_else(|_| Err(Error::Stopped.into()))
    }

    /// Waits until there is no older key under the name. Returns the revision of the read that confirmed this, or
    /// `None` if the call did not have to wait.
    ///
    /// # Errors
    /// Fails with `lost_message` if the key was deleted, for example because its lease expired.
    pub(super) async fn wait(&mut self, lost_message: &str) -> Result<Option<i64>, Status> {
        let mut waited = None;
        loop {
            let own =
                pb::RangeRequest { key: self.key.clone(), keys_only: true, ..Default::default() };
            let (found, revision) =
                read_linearizable(&self.key_guard.client, vec![own, self.predecessor_range()])
                    .await?;
            let [own, predecessor] = <[Option<KeyValue>; 2]>::try_from(found).unwrap_or_default();
            let own = own.filter(|own| own.create_revision == self.created);
            let modified = own.ok_or_else(|| Status::unknown(lost_message))?.mod_revision;
            let is_last_writer = modified == self.key_guard.modified;
            let Some(predecessor) = predecessor else {
                if !is_last_writer && !self.key_guard.take_over(self.created).await? {
                    return Err(Status::unknown(lost_message));
                }
                return Ok(waited.map(|()| revision));
            };
            if is_last_writer {
                self.key_guard.record_put(LastPut {
                    created: self.created,
                    modified,
                    precedes_win: true,
                });
            }
            waited = Some(());
            self.wait_for_deletion(predecessor.key, revision).await?;
        }
    }

    /// Returns the range request for the newest key that is older than this one.
    fn predecessor_range(&self) -> pb::RangeRequest {
        pb::RangeRequest {
            limit: 1,
            keys_only: true,
            sort_order: SortOrder::Descend as i32,
            sort_target: SortTarget::Create as i32,
            max_create_revision: self.created - 1,
            ..prefix_range(&self.key_guard.prefix)
        }
    }

    /// Waits until this key or `predecessor` is deleted, or until the watch ends.
    async fn wait_for_deletion(&self, predecessor: Bytes, revision: i64) -> Result<(), Status> {
        let single_key = |key| pb::RangeRequest { key, ..Default::default() };
        let watched = [single_key(predecessor), single_key(self.key.clone())];
        let mut watch =
            KeyWatch::open(&self.key_guard.client, &watched, revision + 1, EventKind::Delete)
                .await?;
        // None means that a compaction has ended the watch. The caller reads again in any case.
        watch.next().await.map(|_| ())
    }

    /// Keeps the key after the end of the call.
    pub(super) fn keep(self) {
        self.key_guard.client.frontend.held_keys.keep(&self.key, self.created);
    }
}

impl KeyGuard {
    async fn enqueue(
        mut self,
        lease: i64,
        value: Option<Bytes>,
        is_cancelled: impl Fn() -> bool,
    ) -> Result<QueuedKey, Status> {
        let key = self.key.clone();
        let put = pb::PutRequest {
            key: key.clone(),
            value: value.clone().unwrap_or_default(),
            lease,
            ..Default::default()
        };
        while !is_cancelled() {
            let (found, revision) = self.create_or_find(put.clone()).await?;
            let created = found.as_ref().map_or(revision, |kv| kv.create_revision);
            let is_queued = match found {
                None => true,
                // A cancelled call must not put the key again, because the client's retry may now be using the key.
                Some(_) if is_cancelled() => false,
                Some(kv) if value.as_ref().is_some_and(|value| *value != kv.value) => {
                    self.put_again(created, put.clone()).await?
                }
                Some(kv) => {
                    self.modified = kv.mod_revision;
                    self.take_over(created).await?
                }
            };
            if is_queued {
                return Ok(QueuedKey {
                    key_guard: self,
                    key,
                    created,
                    enqueued_revision: revision,
                });
            }
        }
        Err(Status::cancelled("context canceled"))
    }

    /// Creates the key unless it exists. Returns the existing key, if any, and the revision of the transaction.
    async fn create_or_find(
        &mut self,
        put: pb::PutRequest,
    ) -> Result<(Option<KeyValue>, i64), Status> {
        let get = pb::RangeRequest { key: self.key.clone(), ..Default::default() };
        let failure = vec![op(request_op::Request::RequestRange(get))];
        let (reply, revision) =
            transact(&self.client, &pb::TxnRequest { failure, ..put_txn(0, put) }).await?;
        match reply.responses.first() {
            Some(response) if !reply.succeeded => Ok((first_kv(response)?, revision)),
            _ => {
                self.record_put(LastPut {
                    created: revision,
                    modified: revision,
                    precedes_win: true,
                });
                Ok((None, revision))
            }
        }
    }

    fn record_put(&mut self, put: LastPut) {
        self.modified = put.modified;
        self.client.frontend.held_keys.record_put(&self.key, put);
    }

    /// Puts the key again, to invalidate any deletion that another member may propose. Returns false if such a deletion
    /// was applied first.
    async fn take_over(&mut self, created: i64) -> Result<bool, Status> {
        if !self.client.has_peers() {
            return Ok(true);
        }
        let key = self.key.clone();
        let put =
            pb::PutRequest { key, ignore_value: true, ignore_lease: true, ..Default::default() };
        self.put_again(created, put).await
    }

    /// Puts the key if it still has the create revision `created`. Returns false if that key no longer exists.
    async fn put_again(&mut self, created: i64, put: pb::PutRequest) -> Result<bool, Status> {
        let (reply, modified) = transact(&self.client, &put_txn(created, put)).await?;
        if reply.succeeded {
            self.record_put(LastPut { created, modified, precedes_win: false });
        }
        Ok(reply.succeeded)
    }
}

impl Drop for KeyGuard {
    fn drop(&mut self) {
        let Some(last_put) = self.client.frontend.held_keys.leave(&self.key) else { return };
        let key = AbandonedKey { prefix: self.prefix.clone(), key: self.key.clone(), last_put };
        let cleanup = Cleanup::start(&self.client.frontend, key);
        if let Some(cleanup_sender) = self.cleanup_sender.take() {
            let _ = cleanup_sender.send(cleanup);
        }
    }
}

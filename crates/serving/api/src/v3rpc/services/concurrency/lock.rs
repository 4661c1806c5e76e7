//! `v3lockpb.Lock`.

use bytes::Bytes;
use etched_apply::error::Error;
use etched_apply::raft_request::RequestKind;
use etched_proto::etcdserverpb as pb;
use etched_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use prost::Message as _;
use tonic::{Request, Status};

use super::client::{Client, delete_txn, lease_or_grant, read_serializable, respond, transact};
use super::queue::QueuedKey;
use crate::serving::delay_stop;
use crate::state::client_closed::has_client_closed;
use crate::tonic_services::lock_server::Lock;
use crate::v3rpc::responses::reply::Reply;

/// etcd's text for a waiter whose key was deleted.
const SESSION_EXPIRED: &str = "mutex: session is expired";

#[tonic::async_trait]
impl Lock for Client {
    async fn lock(&self, request: Request<LockRequest>) -> Reply<LockResponse> {
        respond(lock(self, request.into_inner()).await)
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Reply<UnlockResponse> {
        respond(unlock(self, request.into_inner()).await)
    }
}

async fn lock(client: &Client, request: LockRequest) -> Result<LockResponse, Status> {
    let _delays_stop = delay_stop(&client.frontend);
    let lease = lease_or_grant(client, request.lease).await?;
    let mut queued = QueuedKey::enqueue(client, &request.name, lease, None).await?;
    let revision = queued.wait(SESSION_EXPIRED).await?.unwrap_or(queued.enqueued_revision);
    let header = Some(client.frontend.header(revision));
    let key = queued.key.clone();
    queued.keep();
    Ok(LockResponse { header, key })
}

async fn unlock(client: &Client, request: UnlockRequest) -> Result<UnlockResponse, Status> {
    let delete = pb::DeleteRangeRequest { key: request.key, ..Default::default() };
    if delete.key.is_empty() {
        return Err(Error::EmptyKey.into());
    }
    let revision = match release_known_key(client, &delete.key).await? {
        Some(revision) => revision,
        None => client.propose(RequestKind::DeleteRange, &delete.encode_to_vec(), 0).await?.1,
    };
    Ok(UnlockResponse { header: Some(client.frontend.header(revision)) })
}

/// Deletes the key only if it still has the create revision that this member currently sees. The condition is needed
/// because the proposal may be delayed until after the client has unlocked at another member and reacquired the lock.
/// Returns `None` without deleting anything in a single-member cluster, or if the caller may not read the key.
async fn release_known_key(client: &Client, key: &Bytes) -> Result<Option<i64>, Status> {
    let range = pb::RangeRequest { key: key.clone(), ..Default::default() };
    let has_peers = client.has_peers();
    while has_peers && let Ok((found, _)) = read_serializable(client, vec![range.clone()]).await {
        let created = found.iter().flatten().next().map_or(0, |kv| kv.create_revision);
        let (reply, revision) = transact(client, &delete_txn(key, created)).await?;
        if reply.succeeded {
            return Ok(Some(revision));
        }
        // The comparison failed because this member was behind, and it has now caught up. Do not retry if the client
        // has disconnected, because the key may belong to a lock that the client acquired later.
        if has_client_closed() {
            return Err(Status::cancelled("context canceled"));
        }
    }
    Ok(None)
}

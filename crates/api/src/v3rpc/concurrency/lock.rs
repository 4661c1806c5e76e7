//! `v3lockpb.Lock`.

use std::sync::Arc;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_apply::raft_request::Field;
use etched_authentication::Credentials;
use etched_proto::etcdserverpb as pb;
use etched_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use prost::Message as _;
use tonic::Status;

use super::super::reply::reply;
use super::client::{Client, deletion, lease_of, look_locally, refusal, transact};
use super::queue::QueuedKey;
use crate::state::Api;
use etched_net::grpc::Framed;

/// etcd's text for a waiter whose key was deleted.
const SESSION_EXPIRED: &str = "mutex: session is expired";

pub(crate) async fn lock(
    shared: Arc<Api>,
    request: LockRequest,
    _: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    let shared = Client::new(shared, credentials);
    acquire(shared, request).await.map_err(|status| refusal(&status))
}

async fn acquire(shared: Client, request: LockRequest) -> Result<Framed, Status> {
    let lease = lease_of(&shared, request.lease).await?;
    let place = QueuedKey::take(&shared, &request.name, lease, None).await?;
    let revision = place.wait(SESSION_EXPIRED).await?.unwrap_or(place.taken);
    let header = Some(shared.header(revision));
    let key = place.key.clone();
    place.keep();
    reply(&LockResponse { header, key })
}

pub(crate) async fn unlock(
    shared: Arc<Api>,
    request: UnlockRequest,
    _: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    let shared = Client::new(shared, credentials);
    release(shared, request).await.map_err(|status| refusal(&status))
}

async fn release(shared: Client, request: UnlockRequest) -> Result<Framed, Status> {
    let delete = pb::DeleteRangeRequest { key: request.key, ..Default::default() };
    if delete.key.is_empty() {
        return Err(Error::EmptyKey.into());
    }
    if let Some(revision) = release_known_key(&shared, &delete.key).await? {
        return reply(&UnlockResponse { header: Some(shared.header(revision)) });
    }
    let outcome = shared
        .writes
        .propose(&*shared.credentials, Field::DeleteRange, &delete.encode_to_vec(), 0)
        .await?;
    shared.answer(outcome.result)?;
    reply(&UnlockResponse { header: Some(shared.header(outcome.revision)) })
}

/// Deletes only the key that this member knows. The proposal may be delayed until its client has unlocked at another
/// member, and holds the lock again. None for a single member, and for a caller that may not read the key.
async fn release_known_key(shared: &Client, key: &Bytes) -> Result<Option<i64>, Status> {
    let range = pb::RangeRequest { key: key.clone(), ..Default::default() };
    let has_peers = shared.cluster().members.len() > 1;
    while has_peers && let Ok((found, _)) = look_locally(shared, vec![range.clone()]).await {
        let created = found.iter().flatten().next().map_or(0, |kv| kv.create_revision);
        let (reply, revision) = transact(shared, &deletion(key, created)).await?;
        // Otherwise this member was behind, and has caught up now.
        if reply.succeeded {
            return Ok(Some(revision));
        }
    }
    Ok(None)
}

//! `v3electionpb.Election`.

use bytes::Bytes;
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::KeyValue;
use etched_proto::mvccpb::event::EventType;
use etched_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use futures_util::stream::try_unfold;
use tonic::codegen::BoxStream;
use tonic::{Request, Status};

use super::client::{
    Client, delete_txn, key_and_prefix, lease_or_grant, prefix_range, put_txn, read_linearizable,
    respond, to_service_status, transact,
};
use super::key_watch::{EventKind, KeyWatch};
use super::queue::QueuedKey;
use crate::tonic_services::election_server::Election;
use crate::v3rpc::responses::reply::Reply;

use pb::range_request::{SortOrder, SortTarget};

const NOT_LEADER: &str = "election: not leader";
const NO_LEADER: &str = "election: no leader";
const MISSING_LEADER: &str = "\"leader\" field must be provided";

#[tonic::async_trait]
impl Election for Client {
    async fn campaign(&self, request: Request<CampaignRequest>) -> Reply<CampaignResponse> {
        respond(campaign(self, request.into_inner()).await)
    }

    async fn proclaim(&self, request: Request<ProclaimRequest>) -> Reply<ProclaimResponse> {
        respond(proclaim(self, request.into_inner()).await)
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Reply<ResignResponse> {
        respond(resign(self, request.into_inner()).await)
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Reply<LeaderResponse> {
        respond(leader(self, request.into_inner()).await)
    }

    type ObserveStream = BoxStream<LeaderResponse>;

    /// Streams the current leader and every later change, until the client disconnects.
    async fn observe(&self, request: Request<LeaderRequest>) -> Reply<Self::ObserveStream> {
        let name = request.into_inner().name;
        let observer = Observer { client: self.clone(), name, last: None, watch: None };
        let values = try_unfold(observer, |mut observer| async {
            let value = observer.next().await.map_err(|status| to_service_status(&status))?;
            Ok(Some((value, observer)))
        });
        Ok(tonic::Response::new(Box::pin(values)))
    }
}

async fn campaign(client: &Client, request: CampaignRequest) -> Result<CampaignResponse, Status> {
    let lease = lease_or_grant(client, request.lease).await?;
    let mut queued = QueuedKey::enqueue(client, &request.name, lease, Some(request.value)).await?;
    queued.wait(NOT_LEADER).await?;
    let header = Some(client.frontend.header(queued.enqueued_revision));
    let key = queued.key.clone();
    let rev = queued.created;
    queued.keep();
    let leader = Some(LeaderKey { name: request.name, key, rev, lease });
    Ok(CampaignResponse { header, leader })
}

async fn proclaim(client: &Client, request: ProclaimRequest) -> Result<ProclaimResponse, Status> {
    let leader = request.leader.ok_or_else(|| Status::unknown(MISSING_LEADER))?;
    let lease = lease_or_grant(client, leader.lease).await?;
    let put = pb::PutRequest { key: leader.key, value: request.value, lease, ..Default::default() };
    let (updated, revision) = transact(client, &put_txn(leader.rev, put)).await?;
    if !updated.succeeded {
        return Err(Status::unknown(NOT_LEADER));
    }
    Ok(ProclaimResponse { header: Some(client.frontend.header(revision)) })
}

async fn resign(client: &Client, request: ResignRequest) -> Result<ResignResponse, Status> {
    let leader = request.leader.ok_or_else(|| Status::unknown(MISSING_LEADER))?;
    let (_, revision) = transact(client, &delete_txn(&leader.key, leader.rev)).await?;
    Ok(ResignResponse { header: Some(client.frontend.header(revision)) })
}

async fn leader(client: &Client, request: LeaderRequest) -> Result<LeaderResponse, Status> {
    let (leader, revision) = current_leader(client, &request.name).await?;
    let kv = Some(leader.ok_or_else(|| Status::unknown(NO_LEADER))?);
    Ok(LeaderResponse { header: Some(client.frontend.header(revision)), kv })
}

/// Returns the oldest key under `name`, and the revision of the read.
async fn current_leader(client: &Client, name: &[u8]) -> Result<(Option<KeyValue>, i64), Status> {
    let (found, revision) = read_linearizable(client, vec![oldest_key_range(name)]).await?;
    Ok((found.into_iter().next().flatten(), revision))
}

fn oldest_key_range(name: &[u8]) -> pb::RangeRequest {
    pb::RangeRequest {
        limit: 1,
        sort_order: SortOrder::Ascend as i32,
        sort_target: SortTarget::Create as i32,
        ..prefix_range(&key_and_prefix(name, 0).1)
    }
}

/// Copies the key, which would otherwise keep the value in memory.
fn detached_key(kv: &KeyValue) -> Bytes {
    Bytes::copy_from_slice(&kv.key)
}

/// A response header and the leader's key-value pair.
type Value = (pb::ResponseHeader, KeyValue);

struct Observer {
    client: Client,
    name: Bytes,
    /// The key and mod revision of the last value sent. The key is needed too, because the next leader may have put its
    /// key before that revision.
    last: Option<(Bytes, i64)>,
    /// Watches the key of the leader, while one is known.
    watch: Option<KeyWatch>,
}

impl Observer {
    /// Waits for the leader's next value, skipping a repeat of the value last sent.
    async fn next(&mut self) -> Result<LeaderResponse, Status> {
        loop {
            let found = match self.watch.take() {
                Some(watch) => self.stream_leader_values(watch).await?,
                None => self.find_leader().await?,
            };
            let Some((header, kv)) = found else { continue };
            let current = Some((detached_key(&kv), kv.mod_revision));
            if current != self.last {
                self.last = current;
                return Ok(LeaderResponse { header: Some(header), kv: Some(kv) });
            }
        }
    }

    /// Waits until there is a leader, and watches its key. Returns None if the caller must read again.
    async fn find_leader(&mut self) -> Result<Option<Value>, Status> {
        let (leader, revision) = match current_leader(&self.client, &self.name).await? {
            (Some(leader), revision) => (leader, revision),
            (None, revision) => {
                let candidates = [prefix_range(&key_and_prefix(&self.name, 0).1)];
                let mut watch =
                    KeyWatch::open(&self.client, &candidates, revision + 1, EventKind::Put).await?;
                let first = watch.next().await?.and_then(|(_, event)| event.kv);
                let Some(leader) = first else { return Ok(None) };
                (leader.clone(), leader.mod_revision)
            }
        };
        let key = [pb::RangeRequest { key: detached_key(&leader), ..Default::default() }];
        self.watch = Some(KeyWatch::open(&self.client, &key, revision + 1, EventKind::Any).await?);
        Ok(Some((self.client.frontend.header(revision), leader)))
    }

    /// Waits for the leader's next value. Returns `None` if the leader's key is deleted or the watch has ended.
    async fn stream_leader_values(&mut self, mut watch: KeyWatch) -> Result<Option<Value>, Status> {
        let put = watch.next().await?.filter(|(_, event)| event.r#type() == EventType::Put);
        self.watch = put.is_some().then_some(watch);
        Ok(put.and_then(|(header, event)| Some((header, event.kv?))))
    }
}

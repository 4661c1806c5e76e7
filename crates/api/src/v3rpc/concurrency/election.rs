//! `v3electionpb.Election`.

use std::sync::Arc;

use bytes::Bytes;
use etched_authentication::Credentials;
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::KeyValue;
use etched_proto::mvccpb::event::EventType;
use etched_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use http::{Request, Response};
use tonic::Status;

use super::super::answer_stream::{self, Answers, Gone};
use super::super::call::Call;
use super::super::reply::reply;
use super::client::{Client, deletion, key_of, lease_of, look, refusal, transact, under, update};
use super::queue::QueuedKey;
use super::watching::{EventKind, KeyWatch};
use crate::state::Api;
use etched_net::grpc::{Body, Framed, GrpcRequestBody, Method};

use pb::range_request::{SortOrder, SortTarget};

const NOT_LEADER: &str = "election: not leader";
const NO_LEADER: &str = "election: no leader";
const MISSING_LEADER: &str = "\"leader\" field must be provided";

pub(crate) async fn campaign(
    shared: Arc<Api>,
    request: CampaignRequest,
    _: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    let shared = Client::new(shared, credentials);
    win(shared, request).await.map_err(|status| refusal(&status))
}

async fn win(shared: Client, request: CampaignRequest) -> Result<Framed, Status> {
    let lease = lease_of(&shared, request.lease).await?;
    let place = QueuedKey::take(&shared, &request.name, lease, Some(request.value)).await?;
    place.wait(NOT_LEADER).await?;
    let header = Some(shared.header(place.taken));
    let (key, rev) = (place.key.clone(), place.created);
    place.keep();
    let leader = Some(LeaderKey { name: request.name, key, rev, lease });
    reply(&CampaignResponse { header, leader })
}

pub(crate) async fn proclaim(
    shared: Arc<Api>,
    request: ProclaimRequest,
    _: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    let shared = Client::new(shared, credentials);
    let proclaimed = async {
        let leader = request.leader.ok_or_else(|| Status::unknown(MISSING_LEADER))?;
        let lease = lease_of(&shared, leader.lease).await?;
        let put =
            pb::PutRequest { key: leader.key, value: request.value, lease, ..Default::default() };
        let (updated, revision) = transact(&shared, &update(leader.rev, put)).await?;
        if !updated.succeeded {
            return Err(Status::unknown(NOT_LEADER));
        }
        reply(&ProclaimResponse { header: Some(shared.header(revision)) })
    };
    proclaimed.await.map_err(|status| refusal(&status))
}

pub(crate) async fn resign(
    shared: Arc<Api>,
    request: ResignRequest,
    _: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    let shared = Client::new(shared, credentials);
    let resigned = async {
        let leader = request.leader.ok_or_else(|| Status::unknown(MISSING_LEADER))?;
        let (_, revision) = transact(&shared, &deletion(&leader.key, leader.rev)).await?;
        reply(&ResignResponse { header: Some(shared.header(revision)) })
    };
    resigned.await.map_err(|status| refusal(&status))
}

pub(crate) async fn leader(
    shared: Arc<Api>,
    request: LeaderRequest,
    _: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    let shared = Client::new(shared, credentials);
    let asked = async {
        let (leader, revision) = leader_of(&shared, &request.name).await?;
        let kv = Some(leader.ok_or_else(|| Status::unknown(NO_LEADER))?);
        reply(&LeaderResponse { header: Some(shared.header(revision)), kv })
    };
    asked.await.map_err(|status| refusal(&status))
}

/// The oldest key of the name, and the revision of the read.
async fn leader_of(shared: &Client, name: &[u8]) -> Result<(Option<KeyValue>, i64), Status> {
    let (found, revision) = look(shared, vec![oldest(name)]).await?;
    Ok((found.into_iter().next().flatten(), revision))
}

fn oldest(name: &[u8]) -> pb::RangeRequest {
    pb::RangeRequest {
        limit: 1,
        sort_order: SortOrder::Ascend as i32,
        sort_target: SortTarget::Create as i32,
        ..under(&key_of(name, 0).1)
    }
}

/// Streams the leader and each change of it, until the client leaves.
pub(crate) async fn observe(
    call: Call,
    request: Request<GrpcRequestBody>,
    credentials: Credentials,
) -> Response<Body> {
    let message = match call.in_time(call.only_message::<LeaderRequest>(request)).await {
        Ok(message) => message,
        Err(status) => return call.finish(Err(status)),
    };
    let Call { shared, connection, encoding, deadline, ending, .. } = call;
    let (sender, answers) = Answers::new(Arc::clone(&shared), Method::Observe);
    let shared = Client::new(shared, credentials);
    tokio::task::spawn_local(async move {
        let observe = async |sender: &mut answer_stream::Sender| {
            let mut observer = Observer { shared, name: message.name, last: 0, sender };
            observer.run().await.map_err(|status| refusal(&status))
        };
        answer_stream::run(observe, sender, crate::v3rpc::call::stopped(connection)).await;
    });
    ending.stream(answers, encoding, deadline)
}

struct Observer<'a> {
    shared: Client,
    name: Bytes,
    /// Revision of the last value sent.
    last: i64,
    sender: &'a mut answer_stream::Sender,
}

impl Observer<'_> {
    async fn run(&mut self) -> Result<(), Status> {
        loop {
            let (leader, revision) = match leader_of(&self.shared, &self.name).await? {
                (Some(leader), revision) => (leader, revision),
                (None, revision) => match self.first_from(revision + 1).await? {
                    Some(leader) => (leader.clone(), leader.mod_revision),
                    None => continue,
                },
            };
            let key = leader.key.clone();
            let header = self.shared.header(revision);
            if self.send(header, leader).await.is_err() {
                return Ok(());
            }
            if self.follow(key, revision + 1).await?.is_err() {
                return Ok(());
            }
        }
    }

    /// Waits for the first key of the name after revision `from`. None: read again.
    async fn first_from(&self, from: i64) -> Result<Option<KeyValue>, Status> {
        let all = [under(&key_of(&self.name, 0).1)];
        let mut watching = KeyWatch::open(&self.shared, &all, from, EventKind::Put).await?;
        let seen = watching.next().await?;
        Ok(seen.and_then(|seen| seen.events.into_iter().next()).and_then(|event| event.kv))
    }

    /// Sends each value of the leader until its key is deleted, or until the watch ends.
    async fn follow(&mut self, key: Bytes, from: i64) -> Result<Result<(), Gone>, Status> {
        let key = [pb::RangeRequest { key, ..Default::default() }];
        let mut watching = KeyWatch::open(&self.shared, &key, from, EventKind::Any).await?;
        while let Some(seen) = watching.next().await? {
            for event in seen.events {
                if event.r#type == EventType::Delete as i32 {
                    return Ok(Ok(()));
                }
                let header = seen.header.unwrap_or_default();
                let Some(kv) = event.kv else { continue };
                if self.send(header, kv).await.is_err() {
                    return Ok(Err(Gone));
                }
            }
        }
        Ok(Ok(()))
    }

    /// Sends a value if it is newer than the last one.
    async fn send(&mut self, header: pb::ResponseHeader, kv: KeyValue) -> Result<(), Gone> {
        if kv.mod_revision <= self.last {
            return Ok(());
        }
        self.last = kv.mod_revision;
        let answer = LeaderResponse { header: Some(header), kv: Some(kv) };
        self.sender.push(&answer).await?;
        self.sender.flush().await
    }
}

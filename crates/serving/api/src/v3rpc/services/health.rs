//! `grpc.health.v1.Health`. A responsive server is healthy, except before it has joined its cluster, and during
//! defragmentation if the feature gate StopGRPCServiceOnDefrag is enabled. Probes also fail during a stop.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use etched_apply::error::Error;
use etched_member::lifecycle::{Impairment, Phase, StopReason};
use http::{Request, Response};
use tokio::sync::mpsc;
use tonic::Status;

use crate::state::{Api, Frontend};
use crate::v3rpc::call::Call;
use crate::v3rpc::responses::reply::respond;
use etched_net::grpc::{Body, ChunkSource, Framed, GrpcRequestBody, Method, frame};

/// `HealthCheckRequest`.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct CheckRequest {
    /// Empty for the whole server.
    #[prost(string, tag = "1")]
    pub(crate) service: String,
}

/// `HealthCheckResponse`.
#[derive(Clone, PartialEq, prost::Message)]
struct CheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// `HealthListRequest`.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct HealthListRequest {}

/// `HealthListResponse`: a map, which is a list of entries on the wire.
#[derive(Clone, PartialEq, prost::Message)]
struct ListResponse {
    #[prost(message, repeated, tag = "1")]
    statuses: Vec<ListEntry>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ListEntry {
    #[prost(string, tag = "1")]
    service: String,
    #[prost(message, optional, tag = "2")]
    status: Option<CheckResponse>,
}

const SERVING: i32 = 1;
const NOT_SERVING: i32 = 2;
const SERVICE_UNKNOWN: i32 = 3;

fn serving_status(phase: Phase) -> i32 {
    if phase.has(Impairment::Unpublished) || phase.has(Impairment::Defragmenting) {
        NOT_SERVING
    } else {
        SERVING
    }
}

/// A stopping etcd refuses the connection of a probe. A health watch receives no update from it, and just ends.
fn probe_status(phase: Phase) -> i32 {
    if phase.stop_reason() == Some(StopReason::Requested) {
        NOT_SERVING
    } else {
        serving_status(phase)
    }
}

pub(crate) async fn check(api: Arc<Api>, request: CheckRequest) -> Result<Framed, Status> {
    if request.service.is_empty() {
        return respond(&CheckResponse { status: probe_status(api.member.lifecycle.phase()) });
    }
    Err(Status::not_found("unknown service"))
}

pub(crate) async fn list(api: Arc<Api>, _: HealthListRequest) -> Result<Framed, Status> {
    let overall = CheckResponse { status: probe_status(api.member.lifecycle.phase()) };
    let statuses = vec![ListEntry { service: String::new(), status: Some(overall) }];
    respond(&ListResponse { statuses })
}

/// Streams the current status, then each change. A slow client receives only the latest change.
pub(crate) async fn watch(call: Call, request: Request<GrpcRequestBody>) -> Response<Body> {
    let request_result =
        call.with_deadline(call.read_single_message::<CheckRequest>(request)).await;
    let is_known_service = match request_result {
        Ok(request) => request.service.is_empty(),
        Err(status) => return call.finish(Err(status)),
    };
    let (sender, receiver) = mpsc::channel(1);
    let Call { frontend, connection, encoding, deadline, guard, .. } = call;
    let task_frontend = Arc::clone(&frontend);
    tokio::task::spawn_local(async move {
        tokio::select! {
            () = crate::v3rpc::call::stopped(connection) => {}
            () = sender.closed() => {}
            () = send_status_changes(&sender, &task_frontend, is_known_service) => {}
        }
    });
    guard.stream(StatusStream { frontend, receiver }, encoding, deadline)
}

/// Sends each change of the state until the client leaves.
async fn send_status_changes(
    sender: &mpsc::Sender<i32>,
    frontend: &Frontend,
    is_known_service: bool,
) {
    let status = |phase| if is_known_service { serving_status(phase) } else { SERVICE_UNKNOWN };
    let mut sent = None;
    loop {
        let Ok(permit) = sender.reserve().await else { return };
        let changed = |api: Arc<Api>| async move {
            api.member.lifecycle.wait_for(|phase| Some(status(phase)) != sent).await
        };
        let Ok(phase) = frontend.across_restarts(changed).await else { return };
        permit.send(*sent.insert(status(phase)));
    }
}

struct StatusStream {
    frontend: Arc<Frontend>,
    receiver: mpsc::Receiver<i32>,
}

impl ChunkSource for StatusStream {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        if let Some(status) = ready!(self.receiver.poll_recv(cx)) {
            let message = frame(&CheckResponse { status }).into_bytes();
            self.frontend.record_sent(Method::HealthWatch, 1, message.len());
            return Poll::Ready(Some(Ok(message)));
        }
        Poll::Ready(Some(Err(Error::Stopped.into())))
    }
}

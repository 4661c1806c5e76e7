//! Handles requests from peers on `--listen-peer-urls`, except for raft messages.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_authentication::Credentials;
use etched_cluster::member::Member;
use etched_member::cluster::leader::{LEASES, LEASES_INTERNAL, PROMOTE, rights};
use etched_member::corruption::{self, HASH_KV, HashResponse, OTHER_CLUSTER};
use etched_member::leases::forward::{self, NOT_APPLIED};
use etched_member::leases::table::Leases;
use etched_member::lifecycle::Lifecycle;
use etched_member::peers::links::client::CLUSTER_ID;
use etched_member::raft::interface::handle::RaftHandle;
use etched_member::repair::help::promote;
use etched_member::repair::protocol;
use etched_member::state::blocking::{self, IfRefused};
use etched_member::state::cluster::SharedCluster;
use etched_member::state::member::MemberState;
use etched_member::state::reads::Reads;
use etched_permissions::Action;
use etched_proto::etcdserverpb as pb;
use etched_proto::leasepb::{LeaseInternalRequest, LeaseInternalResponse};
use etched_proto::url::without_credentials;
use etched_settings::Config;
use etched_transport::{RESPONDER, Transport};
use http::header::{AUTHORIZATION, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use prost::Message;
use serde_json::{Map, Value};

use super::responses::{get_only, json, redirect_to_directory, reject_non_get, version_for_peers};
use etched_net::grpc::Body;
use etched_net::plain::{set_content_type, text};

/// Maximum size of a request body, as in etcd.
const BODY_BYTES_MAX: usize = 64 << 10;

/// Handles one request from the peer at `remote`. Raft messages go to the transport.
pub(super) async fn serve(
    member: &Arc<MemberState>,
    remote: Option<SocketAddr>,
    request: Request<Incoming>,
) -> Response<Body> {
    let responder = match member.peers.transport() {
        Some(transport) => match transport.check_recipient(request.headers()) {
            Ok(responder) => responder,
            Err(rejection) => return rejection.map(|body| Body::Other(Box::pin(body))),
        },
        None => None,
    };
    let mut response = route(member, remote, request).await;
    response.headers_mut().extend(responder.map(|ids| (RESPONDER, ids)));
    response
}

async fn route(
    member: &Arc<MemberState>,
    remote: Option<SocketAddr>,
    request: Request<Incoming>,
) -> Response<Body> {
    match request.uri().path() {
        path if Transport::serves(path) => match member.peers.transport() {
            Some(transport) => {
                let remote = remote.map(|remote| remote.to_string()).unwrap_or_default();
                let response = transport.serve(&remote, request).await;
                response.map(|body| Body::Other(Box::pin(body)))
            }
            None => text(StatusCode::NOT_FOUND, "404 page not found\n"),
        },
        "/version" => {
            get_only(&request, || json(version_for_peers(&member.config, &member.cluster)))
        }
        "/members" => get_only(&request, || members(&member.cluster, member.cluster_id)),
        "/downgrade/enabled" => match reject_non_get(&request) {
            Some(rejection) => rejection,
            None => downgrade_enabled(&member.reads, &member.cluster, member.cluster_id).await,
        },
        HASH_KV => match reject_non_get(&request) {
            Some(rejection) => rejection,
            None => hash_kv(member, request).await,
        },
        LEASES | LEASES_INTERNAL => lease(member, request).await,
        rights::PATH if request.method() == Method::POST => compare_rights(member, request).await,
        path if path.starts_with(protocol::PREFIX) && request.method() == Method::POST => {
            let path = path.to_owned();
            match read_body(request).await {
                Ok(body) => super::repair::serve(member, remote, &path, &body).await,
                Err(rejection) => rejection,
            }
        }
        path if path.starts_with(PROMOTE) => promote(member, request).await,
        path if path == PROMOTE.trim_end_matches('/') => redirect_to_directory(&request, PROMOTE),
        _ => text(StatusCode::NOT_FOUND, "404 page not found\n"),
    }
}

fn members(cluster: &SharedCluster, cluster_id: u64) -> Response<Body> {
    let mut members: Vec<_> = cluster.read().members.values().cloned().collect();
    // This page needs no login, and a joining member learns the client URLs from the raft log.
    for url in members.iter_mut().flat_map(|member| &mut member.client_urls) {
        if url.starts_with("http") {
            *url = without_credentials(url);
        }
    }
    // A joining etcd exits on an empty list. It asks the next peer if the response is not JSON.
    if members.is_empty() {
        let reason = "this member has not received the member list yet\n";
        return text(StatusCode::SERVICE_UNAVAILABLE, reason);
    }
    with_cluster_id(cluster_id, json(members_json(&members)))
}

fn members_json(members: &[Member]) -> String {
    let mut body = serde_json::to_string(members).expect("strings and numbers always serialize");
    body.push('\n');
    body
}

/// Reports whether a downgrade is in progress. A member that runs the downgrade's target version sends this request
/// before it joins the cluster.
async fn downgrade_enabled(
    reads: &Reads,
    cluster: &SharedCluster,
    cluster_id: u64,
) -> Response<Body> {
    if let Err(error) = reads.wait_for_linearizable_read().await {
        let body = format!("failed linearized read: {}\n", error.status().1);
        return with_cluster_id(cluster_id, text(StatusCode::INTERNAL_SERVER_ERROR, body));
    }
    let enabled = cluster.read().downgrade.is_some();
    let mut response = Response::new(Body::text(enabled.to_string()));
    set_content_type(&mut response, "text/plain");
    with_cluster_id(cluster_id, response)
}

/// Adds the cluster id to a response for another member.
fn with_cluster_id(cluster_id: u64, mut response: Response<Body>) -> Response<Body> {
    let id = HeaderValue::from_str(&format!("{cluster_id:x}"))
        .expect("hex digits are a valid header value");
    response.headers_mut().insert(CLUSTER_ID, id);
    response
}

/// The whole body of a request.
async fn read_body(request: Request<Incoming>) -> Result<Bytes, Response<Body>> {
    let body = Limited::new(request.into_body(), BODY_BYTES_MAX).collect().await;
    body.map(|body| body.to_bytes()).map_err(|error| {
        if error.is::<LengthLimitError>() {
            return text(StatusCode::PAYLOAD_TOO_LARGE, "request body too large\n");
        }
        text(StatusCode::BAD_REQUEST, "error reading body\n")
    })
}

fn bad_request(reason: &str) -> Response<Body> {
    text(StatusCode::BAD_REQUEST, format!("{reason}\n"))
}

async fn lease(member: &Arc<MemberState>, request: Request<Incoming>) -> Response<Body> {
    if request.method() != Method::POST {
        return text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    }
    let is_renewal = request.uri().path() == LEASES;
    let body = match read_body(request).await {
        Ok(body) => body,
        Err(rejection) => return rejection,
    };
    if is_renewal { renew(member, body).await } else { time_to_live(member, body).await }
}

async fn renew(member: &MemberState, body: Bytes) -> Response<Body> {
    match forward::handle(member, body).await {
        Ok(response) => protobuf(response),
        Err((status, reason)) => text(status, reason),
    }
}

/// Waits until this member has applied all committed entries, because the requesting peer may have applied more entries
/// than this member. Returns an error response if the wait fails. The wait takes one or two round trips and an fsync,
/// so a leader waits as long as it would for any linearizable read. A member that is not the leader gives up after an
/// election timeout, so that the peer retries at the new leader.
async fn reject_unless_caught_up(
    config: &Config,
    reads: &Reads,
    raft: &RaftHandle,
) -> Option<Response<Body>> {
    let mut read = std::pin::pin!(reads.wait_for_linearizable_read());
    let is_applied = loop {
        match tokio::time::timeout(config.election_timeout, read.as_mut()).await {
            Ok(read) => break read.is_ok(),
            Err(_) if raft.is_leader() => {}
            Err(_) => break false,
        }
    };
    (!is_applied).then(|| text(StatusCode::REQUEST_TIMEOUT, NOT_APPLIED))
}

/// Tells a lagging peer whether its copy of a user's permissions is current.
async fn compare_rights(member: &MemberState, request: Request<Incoming>) -> Response<Body> {
    let request = match read_body(request).await.map(rights::RightsRequest::decode) {
        Ok(Ok(request)) => request,
        Ok(Err(_)) => return bad_request("error unmarshalling request"),
        Err(rejection) => return rejection,
    };
    if let Some(rejection) =
        reject_unless_caught_up(&member.config, &member.reads, &member.raft).await
    {
        return rejection;
    }
    text(StatusCode::OK, rights::are_equal(&member.auth, request).await.to_string())
}

async fn time_to_live(member: &Arc<MemberState>, body: Bytes) -> Response<Body> {
    let request = LeaseInternalRequest::decode(body).ok();
    let Some(request) = request.and_then(|request| request.lease_time_to_live_request) else {
        return bad_request("error unmarshalling request");
    };
    if let Some(rejection) =
        reject_unless_caught_up(&member.config, &member.reads, &member.raft).await
    {
        return rejection;
    }
    // This thread sends heartbeats, so it must not block on the lessor or copy the keys of a large lease.
    let member = Arc::clone(member);
    let response = blocking::run(IfRefused::RunHere, move || {
        local_time_to_live(&member.leases, &member.lifecycle, &request)
    })
    .await;
    response.unwrap_or_else(|| text(StatusCode::INTERNAL_SERVER_ERROR, "server stopped\n"))
}

fn local_time_to_live(
    leases: &Leases,
    lifecycle: &Lifecycle,
    request: &pb::LeaseTimeToLiveRequest,
) -> Response<Body> {
    let found = leases.lessor().time_to_live(request.id, lifecycle.now(), request.keys);
    let Some(lease) = found else { return text(StatusCode::NOT_FOUND, "lease not found\n") };
    let Some(ttl) = lease.remaining else {
        return text(StatusCode::INTERNAL_SERVER_ERROR, "not a primary lessor\n");
    };
    let response = pb::LeaseTimeToLiveResponse {
        header: Some(pb::ResponseHeader::default()),
        id: request.id,
        ttl,
        granted_ttl: lease.granted,
        keys: lease.keys,
    };
    protobuf(LeaseInternalResponse { lease_time_to_live_response: Some(response) }.encode_to_vec())
}

fn protobuf(message: Vec<u8>) -> Response<Body> {
    let mut response = Response::new(Body::text(message));
    set_content_type(&mut response, "application/protobuf");
    response
}

async fn promote(member: &Arc<MemberState>, request: Request<Incoming>) -> Response<Body> {
    if request.method() != Method::POST {
        let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
        response.headers_mut().insert(http::header::ALLOW, HeaderValue::from_static("POST"));
        return response;
    }
    let digits = request.uri().path()[PROMOTE.len()..].to_owned();
    let number = digits.bytes().all(|digit| digit.is_ascii_digit()).then(|| digits.parse::<u64>());
    let Some(Ok(id)) = number else {
        let body = format!("member {digits} not found in cluster\n");
        return with_cluster_id(member.cluster_id, text(StatusCode::NOT_FOUND, body));
    };
    let token = request.headers().get(AUTHORIZATION).cloned();
    let response = match promote_as(member, id, token).await {
        Ok(members) => json(members_json(&members)),
        Err(error) => {
            let status = error.status().1;
            tracing::warn!("member-id" = %format!("{id:x}"), error = status, "failed to promote a member");
            match error {
                Error::MemberNotFound => {
                    text(StatusCode::NOT_FOUND, error.peer_text().to_owned() + "\n")
                }
                Error::MemberNotLearner | Error::LearnerNotReady => {
                    text(StatusCode::PRECONDITION_FAILED, error.peer_text().to_owned() + "\n")
                }
                _ => {
                    let mut response = json(r#"{"message":"Internal Server Error"}"#.to_owned());
                    *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
                    response
                }
            }
        }
    };
    with_cluster_id(member.cluster_id, response)
}

async fn promote_as(
    member: &MemberState,
    id: u64,
    token: Option<HeaderValue>,
) -> Result<Vec<Member>, Error> {
    member
        .authorizer
        .authorize_linearizable(&Credentials::new(token.as_ref(), None, false), Action::Admin)
        .await?;
    promote::for_client(member, id, token).await
}

/// Parses the revision of a hash request. The default is 0, which means the current revision.
fn requested_revision(body: &[u8]) -> Option<i64> {
    let fields: Option<Map<String, Value>> = serde_json::from_slice(body).ok()?;
    fields
        .unwrap_or_default()
        .get("revision")
        .filter(|revision| !revision.is_null())
        .map_or(Some(0), Value::as_i64)
}

async fn hash_kv(member: &Arc<MemberState>, request: Request<Incoming>) -> Response<Body> {
    let cluster_id = format!("{:x}", member.cluster_id);
    let header = request.headers().get(CLUSTER_ID).filter(|header| !header.is_empty());
    if header.is_some_and(|header| *header != cluster_id) {
        return text(StatusCode::PRECONDITION_FAILED, format!("{OTHER_CLUSTER}\n"));
    }
    let body = match read_body(request).await {
        Ok(body) => body,
        Err(rejection) => return rejection,
    };
    let Some(revision) = requested_revision(&body) else {
        return bad_request("error unmarshalling request");
    };
    match corruption::hash_for_peer(member, revision).await {
        Ok((hash, current)) => {
            let response = HashResponse::new(&hash, current);
            let body = serde_json::to_string(&response).expect("numbers always serialize");
            with_cluster_id(member.cluster_id, json(body))
        }
        Err(reason) => {
            tracing::warn!("requested-revision" = revision, error = %reason, "failed to get hashKV");
            bad_request(&reason.to_string())
        }
    }
}

//! Passes calls of Auth, Cluster, Maintenance, Lock, Election and etched's own services to tonic's generated servers.
//!
//! ```text
//! Call: limits, gzip, Go's decoding rules ──one valid message──> generated server ──> method of its trait
//! Call: deadline, gzip, metrics, audit log <──messages or a status──┘
//! ```
//! tonic sees no headers, and no invalid input for etcd's services, so clients get etcd's errors. A service instance is
//! created for each call, and holds the caller's identity and the handles that the service needs. The instance runs on
//! the network thread, and is dropped if the client disconnects.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_authentication::Credentials;
use etched_net::grpc::{Body, GrpcRequestBody, Method, PREFIX_LEN};
use etched_net::origin::CallContext;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt as _, Full};
use prost::Message;
use tokio::task::coop::unconstrained;
use tonic::codegen::{BoxFuture, Service as _};
use tonic::{Code, Status};

use super::call::{Call, ResponseFuture, malformed, rewrite_like_etcd, stopped};
use super::responses::reply::{check_length, mismatch};
use super::responses::response_stream::{self, ResponseStream};
use super::services::activity::ActivityService;
use super::services::auth::AuthService;
use super::services::cluster::ClusterService;
use super::services::concurrency::Client;
use super::services::maintenance::MaintenanceService;
use super::services::member::MemberService;
use super::services::space::SpaceService;
use crate::state::{Api, Frontend};
use crate::tonic_services::activity_server::{self, ActivityServer};
use crate::tonic_services::auth_server::{self, AuthServer};
use crate::tonic_services::cluster_server::{self, ClusterServer};
use crate::tonic_services::election_server::ElectionServer;
use crate::tonic_services::lock_server::{self, LockServer};
use crate::tonic_services::maintenance_server::{self, MaintenanceServer};
use crate::tonic_services::member_server::{self, MemberServer};
use crate::tonic_services::space_server::{self, SpaceServer};

/// Serves a call with one response.
pub(super) fn unary(
    call: Call,
    request: Request<GrpcRequestBody>,
    credentials: Credentials,
) -> ResponseFuture {
    let method = call.method;
    let frontend = Arc::clone(&call.frontend);
    call.unary_bytes(request, move |api, context, body| async move {
        // The call keeps `body` alive anyway, so drop the rewritten copy if it is identical.
        let rewritten = (!method.is_extension()).then(|| rewrite_like_etcd(method, &body));
        let rewritten = rewritten.transpose().map_err(malformed)?;
        let body = rewritten.filter(|rewritten| *rewritten != body).unwrap_or(body);
        let response = route(&frontend, &api, method, context, credentials, body);
        // A Lock or Campaign call may wait for longer than this run lasts.
        drop(api);
        let Ok(mut response) = response.await;
        // Do not yield here. If a Lock call were cancelled at this point, its client would receive an error although it
        // holds the lock.
        let message = unconstrained(next_message(&mut response)).await?.ok_or_else(mismatch)?;
        check_length(message.len() - PREFIX_LEN)?;
        Ok(message.into())
    })
}

/// Serves a call with a request of type `M` and a stream of responses.
pub(super) async fn stream<M: Message + Default>(
    call: Call,
    request: Request<GrpcRequestBody>,
    credentials: Credentials,
) -> Response<Body> {
    let body = match call.with_deadline(call.read_single_message::<M>(request)).await {
        Ok(message) => message.encode_to_vec().into(),
        Err(status) => return call.finish(Err(status)),
    };
    let Call { frontend, connection, context, method, encoding, deadline, guard, .. } = call;
    let response = route(&frontend, &frontend.latest(), method, context, credentials, body);
    let (sender, responses) = ResponseStream::new(frontend, method);
    let account = connection.account.clone();
    let mut copies = account.buffer(0);
    let forward = async move |sender: &mut response_stream::Sender| {
        let Ok(mut response) = response.await;
        while let Some(message) = next_message(&mut response).await? {
            // tonic keeps the buffer of its largest message, and two more can wait for a slow client.
            copies.grow_to(3 * message.len());
            if account.is_closed() {
                return Err(Error::Stopped.into());
            }
            if sender.send_framed(message).await.is_err() {
                break;
            }
        }
        Ok(())
    };
    tokio::task::spawn_local(response_stream::run(forward, sender, stopped(connection)));
    guard.stream(responses, encoding, deadline)
}

/// Calls the generated server of `method` with the message `body`.
fn route(
    frontend: &Arc<Frontend>,
    api: &Arc<Api>,
    method: Method,
    context: CallContext,
    credentials: Credentials,
    body: Bytes,
) -> BoxFuture<Response<tonic::body::Body>, Infallible> {
    let framed = Bytes::from([&[0][..], &(body.len() as u32).to_be_bytes(), &body].concat());
    let request = Request::post(format!("/{}", method.path())).body(Full::new(framed));
    let request = request.expect("the path of a method is a valid URI");
    // A macro, because the servers share no trait for setting the size limit. The size has already been checked.
    macro_rules! call {
        ($server:expr) => {
            $server.max_decoding_message_size(usize::MAX).call(request)
        };
    }
    let member = Arc::clone(&api.member);
    match method.service() {
        auth_server::SERVICE_NAME => {
            let writes = api.writes.clone();
            call!(AuthServer::new(AuthService { member, writes, context, credentials, body }))
        }
        cluster_server::SERVICE_NAME => {
            call!(ClusterServer::new(ClusterService { member, credentials }))
        }
        maintenance_server::SERVICE_NAME => {
            let hashes = Arc::clone(&api.hashes);
            let service = MaintenanceService { member, hashes, context, credentials, body };
            call!(MaintenanceServer::new(service))
        }
        space_server::SERVICE_NAME => {
            call!(SpaceServer::new(SpaceService { member, context, credentials }))
        }
        activity_server::SERVICE_NAME => {
            call!(ActivityServer::new(ActivityService::new(api, context, credentials)))
        }
        member_server::SERVICE_NAME => {
            call!(MemberServer::new(MemberService { member, credentials }))
        }
        lock_server::SERVICE_NAME => {
            call!(LockServer::new(Client::new(frontend, context, credentials)))
        }
        // Only Election methods should remain. The server would reject any other method with Unimplemented.
        _ => call!(ElectionServer::new(Client::new(frontend, context, credentials))),
    }
}

/// Returns the next message with its length prefix, or `None` once the call has succeeded.
async fn next_message(response: &mut Response<tonic::body::Body>) -> Result<Option<Bytes>, Status> {
    // Prefer the handler's own status to its copy in the headers, because only the original holds the typed error.
    if let Some(status) = response.extensions_mut().remove::<Status>() {
        return Err(status);
    }
    let end = |headers: &HeaderMap| {
        let error = Status::from_header_map(headers).filter(|status| status.code() != Code::Ok);
        error.map_or(Ok(None), Err)
    };
    match response.body_mut().frame().await.transpose()? {
        Some(frame) => frame.trailers_ref().map_or_else(|| Ok(frame.data_ref().cloned()), end),
        None => end(response.headers()),
    }
}

#[cfg(test)]
mod tests {
    use etched_apply::error::Error;

    use super::*;

    #[tokio::test]
    async fn error_of_a_handler_keeps_its_type() {
        let mut response = Status::from(Error::NoSpace).into_http();
        let status = next_message(&mut response).await.expect_err("the handler has failed");
        assert_eq!(Error::from_status(&status), Some(Error::NoSpace));
    }
}

//! The gRPC services, one file each, and the dispatch of requests to them.

mod answer_stream;
mod auth;
mod blocking;
mod call;
mod cluster;
mod commit;
mod concurrency;
mod ending;
mod estimate;
mod health;
pub(crate) mod intake;
mod kv;
mod large_range;
mod lease;
mod maintenance;
mod phase_bound;
mod pieces;
mod range_stream;
mod renewals;
mod reply;
mod slow;
pub(crate) mod slow_reads;
mod snapshot;
mod traced;
mod watch;
mod watch_chunks;
mod watch_shelved;
mod whole_answer;
mod write;

use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_apply::error::Error;
use etched_authentication::{Credentials, HasCredentials, NoCredentials};
use http::header::{CONTENT_TYPE, HeaderValue};
use http::uri::PathAndQuery;
use http::{Request, Response};
use tokio::time::Instant as Deadline;
use tonic::Status;

use crate::state::Api;
use etched_net::grpc::{self, Body, Encoding, GrpcHeaders, GrpcRequestBody, Method, MethodKind};

pub use blocking::READ_THREADS;
use call::Call;
pub use call::redirect::Redirects;
use call::redirect::{self, Client};
pub use call::{ConnectionInfo, ConnectionRef, ResponseFuture};
use concurrency::{election, lock};
use ending::Ending;

/// Answers one gRPC request. The headers are read before the future is made, so that the future has only the body.
/// `common_name` is the one of the client's certificate, if clients must have certificates.
pub fn serve(
    shared: Arc<Api>,
    connection: ConnectionRef,
    common_name: Option<&str>,
    needs_host: bool,
    request: Request<GrpcRequestBody>,
) -> ResponseFuture {
    let head = GrpcHeaders::new(&request);
    if let Some(refused) = head.refusal(needs_host) {
        return at_once(refused);
    }
    let method = match Method::at(full_path(&request)) {
        Ok(method) => method,
        Err(status) => return at_once(grpc::error(&status)),
    };
    let traced = shared
        .tracer()
        .and_then(|tracer| tracer.begin(method.path(), request.headers(), connection.local));
    shared.methods.started(method);
    connection.requests.add();
    let begun = begin(&shared, method, &head);
    let credentials = || Credentials::new(head.token(), common_name, head.through_gateway);
    let sender = || (credentials(), connection.remote);
    let ending = Ending::new(&shared, method, head.wants_leader, &connection.requests, sender);
    let (answer_type, credentials) = (head.answer_type(), credentials());
    let (client, wants_leader) = (Client::new(&head, method, request.headers()), head.wants_leader);
    let answer = move || match begun {
        Ok((encoding, deadline)) => {
            let caller = connection.origins.connection();
            let call =
                Call { shared, connection, caller, method, encoding, deadline, ending, client };
            let member = call.shared.member();
            // etcd has no clients before it is published, and Go's client gives a watch up after "no leader".
            let lacks_leader = wants_leader
                && member.leader() == 0
                && (client != Client::Go || member.lifecycle.is_published());
            let dispatch = if lacks_leader { dispatch_with_leader } else { dispatch_for };
            of_type(answer_type, dispatch(call, request, credentials))
        }
        Err(status) => {
            ending.fail(&status);
            at_once(grpc::error(&status))
        }
    };
    match traced {
        None => answer(),
        Some(call) => traced::run(call, answer),
    }
}

/// Dispatches a call that requires a leader, if an election ends soon.
fn dispatch_with_leader(
    call: Call,
    request: Request<GrpcRequestBody>,
    credentials: Credentials,
) -> ResponseFuture {
    Box::pin(async move {
        match call.shared.has_leader_soon().await {
            true => dispatch_for(call, request, credentials).await,
            false => call.finish(Err(Error::NoLeader.into())),
        }
    })
}

/// Dispatches a call as soon as this member knows the token of the caller.
fn dispatch_for(
    call: Call,
    request: Request<GrpcRequestBody>,
    credentials: Credentials,
) -> ResponseFuture {
    if credentials.is_empty() {
        dispatch(call, request, NoCredentials)
    } else if call.shared.is_ahead(&credentials) {
        Box::pin(async move {
            call.shared.catch_up_with(&credentials).await;
            dispatch(call.of(&credentials), request, credentials).await
        })
    } else {
        dispatch(call.of(&credentials), request, credentials)
    }
}

/// Sets the content type of an answer, if there is one.
fn of_type(answer_type: Option<HeaderValue>, answering: ResponseFuture) -> ResponseFuture {
    match answer_type {
        None => answering,
        Some(answer_type) => Box::pin(async {
            let mut response = answering.await;
            response.headers_mut().insert(CONTENT_TYPE, answer_type);
            response
        }),
    }
}

fn at_once(response: Response<Body>) -> ResponseFuture {
    Box::pin(std::future::ready(response))
}

/// The requested method. As in etcd, a query is a part of its name.
fn full_path(request: &Request<GrpcRequestBody>) -> &str {
    request.uri().path_and_query().map_or("", PathAndQuery::as_str)
}

/// Makes the checks that every call must pass before its message is read.
fn begin(
    shared: &Api,
    method: Method,
    head: &GrpcHeaders<'_>,
) -> Result<(Encoding, Option<Deadline>), Status> {
    if shared.is_learner() && !method.is_for_learners() {
        return Err(Error::NotSupportedForLearner.into());
    }
    let timeout = head.timeout_of_call();
    if timeout == Some(Duration::ZERO) {
        return Err(grpc::deadline_exceeded());
    }
    let encoding = head.encoding()?;
    let version = match head.client_version {
        None => "unknown",
        Some(value) => {
            std::str::from_utf8(value.as_bytes()).map_err(|_| Error::InvalidClientApiVersion)?
        }
    };
    shared.metrics.client_request(method.kind() != MethodKind::Unary, version);
    let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
    Ok((encoding, deadline.map(Deadline::from_std)))
}

fn dispatch<W>(call: Call, request: Request<GrpcRequestBody>, credentials: W) -> ResponseFuture
where
    W: HasCredentials + Into<Credentials> + 'static,
{
    match call.method {
        Method::Range => call.unary(request, |shared, m, _| kv::range(shared, m, credentials)),
        Method::RangeStream => {
            Box::pin(range_stream::range_stream(call, request, credentials.into()))
        }
        Method::Put => {
            call.unary(request, |shared, m, body| kv::put(shared, &m, body, credentials))
        }
        Method::DeleteRange => {
            call.unary(request, |shared, m, body| kv::delete_range(shared, m, body, credentials))
        }
        Method::Txn => call.unary_bytes(request, |shared, body| kv::txn(shared, body, credentials)),
        Method::Watch => {
            redirect::stream(call, |call| watch::watch(call, request, credentials.into()))
        }
        Method::LeaseKeepAlive => {
            redirect::stream(call, |call| renewals::keep_alive(call, request, credentials.into()))
        }
        _ => dispatch_rare(call, request, credentials.into()),
    }
}

/// Dispatches the rare methods. For these, a larger future does not matter.
fn dispatch_rare(
    call: Call,
    request: Request<GrpcRequestBody>,
    credentials: Credentials,
) -> ResponseFuture {
    match call.method {
        Method::Compact => call.for_all(request, credentials, kv::compact),
        Method::LeaseGrant => call.for_all(request, credentials, lease::grant),
        Method::LeaseRevoke => call.for_all(request, credentials, lease::revoke),
        Method::LeaseTimeToLive => call.for_user(request, credentials, lease::time_to_live),
        Method::LeaseLeases => call.for_all(request, credentials, lease::leases),
        Method::MemberList => call.for_user(request, credentials, cluster::member_list),
        Method::Alarm => call.for_all(request, credentials, maintenance::alarm),
        Method::Status => call.for_user(request, credentials, maintenance::status),
        Method::Defragment => call.for_root(request, credentials, maintenance::defragment),
        Method::Hash => call.for_root(request, credentials, maintenance::hash),
        Method::HashKv => call.for_root(request, credentials, maintenance::hash_kv),
        Method::MoveLeader => call.for_root(request, credentials, maintenance::move_leader),
        Method::Lock => call.for_all(request, credentials, lock::lock),
        Method::Unlock => call.for_all(request, credentials, lock::unlock),
        Method::Campaign => call.for_all(request, credentials, election::campaign),
        Method::Proclaim => call.for_all(request, credentials, election::proclaim),
        Method::Leader => call.for_all(request, credentials, election::leader),
        Method::Observe => Box::pin(election::observe(call, request, credentials)),
        Method::Resign => call.for_all(request, credentials, election::resign),
        Method::AuthEnable => call.for_all(request, credentials, auth::enable),
        Method::AuthDisable => call.for_all(request, credentials, auth::disable),
        Method::AuthStatus => call.for_all(request, credentials, auth::status),
        Method::Authenticate => call.for_all(request, credentials, auth::authenticate),
        Method::UserAdd => call.for_all(request, credentials, auth::user_add),
        Method::UserGet => call.for_all(request, credentials, auth::user_get),
        Method::UserList => call.for_all(request, credentials, auth::user_list),
        Method::UserDelete => call.for_all(request, credentials, auth::user_delete),
        Method::UserChangePassword => {
            call.for_all(request, credentials, auth::user_change_password)
        }
        Method::UserGrantRole => call.for_all(request, credentials, auth::user_grant_role),
        Method::UserRevokeRole => call.for_all(request, credentials, auth::user_revoke_role),
        Method::RoleAdd => call.for_all(request, credentials, auth::role_add),
        Method::RoleGet => call.for_all(request, credentials, auth::role_get),
        Method::RoleList => call.for_all(request, credentials, auth::role_list),
        Method::RoleDelete => call.for_all(request, credentials, auth::role_delete),
        Method::RoleGrantPermission => {
            call.for_all(request, credentials, auth::role_grant_permission)
        }
        Method::RoleRevokePermission => {
            call.for_all(request, credentials, auth::role_revoke_permission)
        }
        Method::HealthCheck => call.unary(request, health::check),
        Method::HealthList => call.unary(request, health::list),
        Method::HealthWatch => Box::pin(health::watch(call, request)),
        Method::MemberAdd => call.for_all(request, credentials, cluster::member_add),
        Method::MemberRemove => call.for_all(request, credentials, cluster::member_remove),
        Method::MemberUpdate => call.for_all(request, credentials, cluster::member_update),
        Method::MemberPromote => call.for_all(request, credentials, cluster::member_promote),
        Method::Snapshot => Box::pin(snapshot::snapshot(call, request, credentials)),
        Method::Downgrade => call.for_all(request, credentials, maintenance::downgrade),
        Method::Range
        | Method::RangeStream
        | Method::Put
        | Method::DeleteRange
        | Method::Txn
        | Method::Watch
        | Method::LeaseKeepAlive => dispatch(call, request, credentials),
    }
}

//! Dispatches gRPC requests to the services.
//!
//! - `call`: what every call passes through, such as its deadline, memory budget, metrics and redirects.
//! - `services`: the handlers.
//! - `responses`: the ways to send a response.

pub(crate) mod call;
mod read_pool;
mod responses;
mod services;
pub(crate) mod slow_reads;
mod tonic_adapter;

use std::sync::Arc;
use std::time::Duration;

use etched_apply::error::Error;
use etched_authentication::{Credentials, HasCredentials, NoCredentials};
use etched_member::network_thread::deadlines::{Elapsed, with_deadline};
use etched_member::raft::interface::handle::RaftHandle;
use etched_metrics::Metrics;
use etched_proto::v3electionpb::LeaderRequest;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::uri::PathAndQuery;
use http::{Request, Response};
use tokio::time::Instant as Deadline;
use tonic::Status;

use crate::state::{Api, Frontend};
use etched_net::grpc::{self, Body, Encoding, GrpcHeaders, GrpcRequestBody, Method, MethodKind};
use etched_net::origin::CallContext;

use call::call_guard::CallGuard;
pub use call::redirect::Redirects;
use call::redirect::{self, Client};
use call::{Call, traced};
pub use call::{ConnectionInfo, ConnectionRef, ResponseFuture};
pub use read_pool::{ReadPool, ReadThreads};
pub use services::prefetch::BLOCKING_THREADS;
use services::{health, kv, lease, range_stream, renewals, snapshot, watch};

/// Handles one gRPC request. The headers are read before the future is created, so that the future holds only the body.
/// `common_name` comes from the client's certificate, if client certificates are required. `waits_since` is set if the
/// request has already waited, in the JSON gateway or for a restart.
pub fn serve(
    frontend: Arc<Frontend>,
    connection: ConnectionRef,
    common_name: Option<&str>,
    needs_host: bool,
    waits_since: Option<Deadline>,
    request: Request<GrpcRequestBody>,
) -> ResponseFuture {
    let head = GrpcHeaders::new(&request);
    if let Some(refused) = head.rejection(needs_host) {
        return ready_response(refused);
    }
    // As in etcd, a query string counts as part of the method name.
    let method =
        match Method::from_path(request.uri().path_and_query().map_or("", PathAndQuery::as_str)) {
            Ok(method) => method,
            Err(status) => return ready_response(grpc::error(&status)),
        };
    // A restarting member can still forward renewals, and many clients open a stream for each renewal.
    let renewing = || {
        let api = (method == Method::LeaseKeepAlive).then(|| frontend.latest());
        api.filter(|api| api.member.lifecycle.is_published())
    };
    let Some(api) = frontend.try_serving().or_else(renewing) else {
        let since = waits_since.unwrap_or_else(Deadline::now);
        let deadline = head.call_timeout().and_then(|timeout| since.checked_add(timeout));
        let name = common_name.map(str::to_owned);
        return after_restart(frontend, deadline, move |frontend| {
            serve(frontend, connection, name.as_deref(), needs_host, Some(since), request)
        });
    };
    let tracer = api.member.tracer.as_ref();
    let traced = tracer.and_then(|it| it.begin(method.path(), request.headers(), connection.local));
    api.methods.started(method);
    connection.requests.add_request();
    let headers_checked =
        check_headers(&api.member.raft, &api.member.metrics, method, &head, waits_since);
    let credentials = || Credentials::new(head.token(), common_name, head.through_gateway);
    let sender = || (credentials(), connection.remote);
    let is_audited = api.member.audit.is_some();
    let guard = CallGuard::new(
        &frontend,
        method,
        head.requires_leader,
        is_audited,
        &connection.requests,
        sender,
    );
    let response_type = head.response_content_type();
    let credentials = credentials();
    let client = Client::new(&head, method, &request);
    let wants_leader = head.requires_leader;
    let has_foreign_token =
        method == Method::LeaseKeepAlive && api.member.authorizer.is_token_ahead(&credentials);
    if method == Method::Authenticate {
        connection.redirects.record_login();
    }
    let response = move || match headers_checked {
        Ok((encoding, deadline)) => {
            let compresses = encoding == Encoding::Gzip;
            let origin = CallContext { compresses, waits_since, ..connection.origins.anonymous() };
            let call = Call {
                frontend,
                connection,
                origin,
                method,
                encoding,
                deadline,
                guard,
                client,
                has_foreign_token,
            };
            let member = &api.member;
            // Clients abandon a watch after "no leader". etcd accepts no clients until it is published, so until then
            // the call waits instead.
            let lacks_leader =
                wants_leader && member.raft.leader().is_none() && member.lifecycle.is_published();
            let dispatch =
                if lacks_leader { dispatch_with_leader } else { dispatch_with_credentials };
            with_content_type(response_type, dispatch(call, request, credentials))
        }
        Err(status) => {
            guard.fail(&status);
            ready_response(grpc::error(&status))
        }
    };
    match traced {
        None => response(),
        Some(call) => traced::run(call, response),
    }
}

/// Calls `serve` once the member has restarted on a snapshot.
fn after_restart(
    frontend: Arc<Frontend>,
    deadline: Option<Deadline>,
    serve: impl FnOnce(Arc<Frontend>) -> ResponseFuture + 'static,
) -> ResponseFuture {
    Box::pin(async move {
        match with_deadline(deadline, frontend.serving()).await.map(|api| api.map(drop)) {
            Ok(Ok(())) => serve(frontend).await,
            Ok(Err(error)) => grpc::error(&error.into()),
            Err(Elapsed) => grpc::error(&grpc::deadline_exceeded()),
        }
    })
}

/// Dispatches a call that requires a leader while there is none. The call fails unless a leader is elected soon.
fn dispatch_with_leader(
    call: Call,
    request: Request<GrpcRequestBody>,
    credentials: Credentials,
) -> ResponseFuture {
    Box::pin(async move {
        let has_leader = |api: Arc<Api>| async move { api.member.reads.has_leader_soon().await };
        match call.frontend.across_restarts(has_leader).await {
            Ok(true) => dispatch_with_credentials(call, request, credentials).await,
            Ok(false) => call.finish(Err(Error::NoLeader.into())),
            Err(error) => call.finish(Err(error.into())),
        }
    })
}

/// Dispatches a call as soon as this member has applied the entry that issued the caller's token.
fn dispatch_with_credentials(
    call: Call,
    request: Request<GrpcRequestBody>,
    credentials: Credentials,
) -> ResponseFuture {
    if credentials.is_empty() {
        dispatch(call, request, NoCredentials)
    } else if call.frontend.latest().member.authorizer.is_token_ahead(&credentials) {
        // The Go client sends its previous token with every login, but a login does not depend on that token.
        if call.method == Method::Authenticate {
            return dispatch(call, request, NoCredentials);
        }
        Box::pin(async move {
            let token = &credentials;
            let catch_up = |api: Arc<Api>| async move {
                api.member.authorizer.catch_up_with_token(token).await
            };
            let result = tokio::select! {
                biased;
                result = call.frontend.across_restarts(catch_up) => result,
                // The token was issued by another member, so the client has another endpoint to try.
                () = redirect::until_unfit(&call) => Err(Error::Redirect),
            };
            if let Err(error) = result {
                return call.finish(Err(error.into()));
            }
            dispatch(call.with_credentials(&credentials), request, credentials).await
        })
    } else {
        dispatch(call.with_credentials(&credentials), request, credentials)
    }
}

/// Sets the response's content type to `response_type`, unless that is `None`.
fn with_content_type(
    response_type: Option<HeaderValue>,
    answering: ResponseFuture,
) -> ResponseFuture {
    match response_type {
        None => answering,
        Some(response_type) => Box::pin(async {
            let mut response = answering.await;
            response.headers_mut().insert(CONTENT_TYPE, response_type);
            response
        }),
    }
}

fn ready_response(response: Response<Body>) -> ResponseFuture {
    Box::pin(std::future::ready(response))
}

/// Makes the checks that every call must pass before its message is read.
fn check_headers(
    raft: &RaftHandle,
    metrics: &Metrics,
    method: Method,
    head: &GrpcHeaders<'_>,
    waits_since: Option<Deadline>,
) -> Result<(Encoding, Option<Deadline>), Status> {
    if raft.is_learner() && !method.is_allowed_on_learner() {
        return Err(Error::NotSupportedForLearner.into());
    }
    let waited = waits_since.map(|since| since.elapsed()).unwrap_or_default();
    let timeout = head.call_timeout().map(|timeout| timeout.saturating_sub(waited));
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
    metrics.count_client_request(method.kind() != MethodKind::Unary, version);
    let deadline = timeout.and_then(|timeout| Deadline::now().checked_add(timeout));
    Ok((encoding, deadline))
}

/// Dispatches a call to its handler. In the closures, `o` is the call's context, `m` the decoded message and `b` its
/// raw bytes.
fn dispatch<W>(call: Call, request: Request<GrpcRequestBody>, credentials: W) -> ResponseFuture
where
    W: HasCredentials + Into<Credentials> + Clone + 'static,
{
    match call.method {
        Method::Range => call.unary(request, |api, o, m, _| kv::range(api, o, m, credentials)),
        Method::Put => call.unary(request, |api, o, m, b| kv::put(api, o, &m, b, credentials)),
        Method::DeleteRange => {
            call.unary(request, |api, o, m, b| kv::delete_range(api, o, m, b, credentials))
        }
        Method::Txn => call.unary_bytes(request, |api, o, b| kv::txn(api, o, b, credentials)),
        _ => dispatch_rare(call, request, credentials.into()),
    }
}

/// Dispatches streams and rare methods. For these, a larger future does not matter.
fn dispatch_rare(
    call: Call,
    request: Request<GrpcRequestBody>,
    user: Credentials,
) -> ResponseFuture {
    let frontend = Arc::clone(&call.frontend);
    match call.method {
        Method::RangeStream => Box::pin(range_stream::range_stream(call, request, user)),
        Method::Compact => call.unary(request, |api, _, m, _| kv::compact(frontend, api, m, user)),
        Method::Watch => redirect::stream(call, |call| watch::watch(call, request, user)),
        Method::LeaseGrant => {
            call.unary(request, |api, o, m, b| lease::grant(frontend, api, o, m, b, user))
        }
        Method::LeaseRevoke => {
            call.unary(request, |api, o, m, b| lease::revoke(frontend, api, o, m, b, user))
        }
        Method::LeaseKeepAlive => {
            redirect::stream(call, |call| renewals::keep_alive(call, request, user))
        }
        Method::LeaseTimeToLive => {
            call.unary(request, |api, o, m, _| lease::time_to_live(api, o, m, user))
        }
        Method::LeaseLeases => call.unary(request, |api, o, m, _| lease::leases(api, o, m, user)),
        Method::Snapshot => Box::pin(snapshot::snapshot(call, request, user)),
        Method::HealthCheck => call.unary(request, |api, _, m, _| health::check(api, m)),
        Method::HealthList => call.unary(request, |api, _, m, _| health::list(api, m)),
        Method::HealthWatch => Box::pin(health::watch(call, request)),
        Method::Observe => Box::pin(tonic_adapter::stream::<LeaderRequest>(call, request, user)),
        Method::Status => tonic_adapter::status(call, request, user),
        _ => tonic_adapter::unary(call, request, user),
    }
}

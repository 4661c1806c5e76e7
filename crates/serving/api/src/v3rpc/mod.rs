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
use etched_member_metrics::Metrics;
use etched_proto::v3electionpb::LeaderRequest;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::uri::PathAndQuery;
use http::{Request, Response};
use tokio::time::Instant as Deadline;
use tonic::Status;

use crate::state::{Api, Frontend};
use etched_net::budget::OverBudget;
use etched_net::grpc::{self, Body, Encoding, GrpcHeaders, GrpcRequestBody, Method, MethodKind};
use etched_net::origin::CallContext;

use call::call_guard::CallGuard;
pub use call::redirect::Redirects;
use call::redirect::{self, Client};
use call::{Call, held, traced};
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
    let headers = GrpcHeaders::new(&request);
    if let Some(rejection) = headers.rejection(needs_host) {
        return ready_response(rejection);
    }
    // As in etcd, a query string counts as part of the method name.
    let method =
        match Method::from_path(request.uri().path_and_query().map_or("", PathAndQuery::as_str)) {
            Ok(method) => method,
            Err(status) => return ready_response(grpc::error(&status)),
        };
    // A restarting member can still forward renewals, and many clients open a stream for each renewal.
    let api_for_renewals = || {
        let api = (method == Method::LeaseKeepAlive).then(|| frontend.latest());
        api.filter(|api| api.member.lifecycle.is_published())
    };
    let refusal = request.extensions().get::<OverBudget>().copied();
    let api_for_refusal = || refusal.map(|_| frontend.latest());
    let Some(api) = frontend.try_serving().or_else(api_for_renewals).or_else(api_for_refusal)
    else {
        let since = waits_since.unwrap_or_else(Deadline::now);
        let deadline = headers.call_timeout().and_then(|timeout| since.checked_add(timeout));
        let name = common_name.map(str::to_owned);
        return after_restart(frontend, deadline, move |frontend| {
            serve(frontend, connection, name.as_deref(), needs_host, Some(since), request)
        });
    };
    let tracer = api.member.tracer.as_ref();
    let traced =
        tracer.and_then(|tracer| tracer.begin(method.path(), request.headers(), connection.local));
    api.methods.started(method);
    connection.requests.add_request();
    let headers_checked =
        check_headers(&api.member.raft, &api.member.metrics, method, &headers, waits_since);
    let admitted =
        refusal.map_or_else(|| connection.account.admit(method.span(), held::by_call(method)), Err);
    let admitted = headers_checked.and_then(|checked| Ok((checked, admitted?)));
    let credentials = || Credentials::new(headers.token(), common_name, headers.through_gateway);
    let caller = || (credentials(), connection.remote);
    let is_audited = api.member.audit.is_some();
    let mut guard = CallGuard::new(
        &frontend,
        method,
        headers.requires_leader,
        is_audited,
        &connection.requests,
        connection.parties.anonymous(),
        caller,
    );
    let content_type = headers.response_content_type();
    let credentials = credentials();
    let client = Client::new(&headers, method, &request);
    let requires_leader = headers.requires_leader;
    let has_foreign_token =
        method == Method::LeaseKeepAlive && api.member.authorizer.is_token_ahead(&credentials);
    if method == Method::Authenticate {
        connection.redirects.record_login();
    }
    let respond = move || match admitted {
        Ok(((encoding, deadline), charge)) => {
            guard.charge = charge;
            let compresses = encoding == Encoding::Gzip;
            let context = CallContext { compresses, waits_since, ..connection.origins.anonymous() };
            let call = Call {
                frontend,
                connection,
                context,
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
            let lacks_leader = requires_leader
                && member.raft.leader().is_none()
                && member.lifecycle.is_published();
            let dispatch =
                if lacks_leader { dispatch_with_leader } else { dispatch_with_credentials };
            with_content_type(content_type, dispatch(call, request, credentials))
        }
        Err(status) => {
            guard.fail(&status);
            ready_response(grpc::error(&status))
        }
    };
    match traced {
        None => respond(),
        Some(call) => traced::run(call, respond),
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

/// Sets the response's content type to `content_type`, unless that is `None`.
fn with_content_type(content_type: Option<HeaderValue>, future: ResponseFuture) -> ResponseFuture {
    match content_type {
        None => future,
        Some(content_type) => Box::pin(async {
            let mut response = future.await;
            response.headers_mut().insert(CONTENT_TYPE, content_type);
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
    headers: &GrpcHeaders<'_>,
    waits_since: Option<Deadline>,
) -> Result<(Encoding, Option<Deadline>), Status> {
    if raft.is_learner() && !method.is_allowed_on_learner() {
        return Err(Error::NotSupportedForLearner.into());
    }
    let waited = waits_since.map(|since| since.elapsed()).unwrap_or_default();
    let timeout = headers.call_timeout().map(|timeout| timeout.saturating_sub(waited));
    if timeout == Some(Duration::ZERO) {
        return Err(grpc::deadline_exceeded());
    }
    let encoding = headers.encoding()?;
    let version = match headers.client_version {
        None => "unknown",
        Some(value) => {
            std::str::from_utf8(value.as_bytes()).map_err(|_| Error::InvalidClientApiVersion)?
        }
    };
    metrics.count_client_request(method.kind() != MethodKind::Unary, version);
    let deadline = timeout.and_then(|timeout| Deadline::now().checked_add(timeout));
    Ok((encoding, deadline))
}

/// Dispatches a call to its handler. In the closures, `message` is the decoded request and `body` its raw bytes.
fn dispatch<W>(call: Call, request: Request<GrpcRequestBody>, credentials: W) -> ResponseFuture
where
    W: HasCredentials + Into<Credentials> + Clone + 'static,
{
    match call.method {
        Method::Range => call.unary(request, |api, context, message, _| {
            kv::range(api, context, message, credentials)
        }),
        Method::Put => call.unary(request, |api, context, message, body| {
            kv::put(api, context, &message, body, credentials)
        }),
        Method::DeleteRange => call.unary(request, |api, context, message, body| {
            kv::delete_range(api, context, message, body, credentials)
        }),
        Method::Txn => {
            call.unary_bytes(request, |api, context, body| kv::txn(api, context, body, credentials))
        }
        _ => dispatch_rare(call, request, credentials.into()),
    }
}

/// Dispatches streams and rare methods. For these, a larger future does not matter.
fn dispatch_rare(
    call: Call,
    request: Request<GrpcRequestBody>,
    credentials: Credentials,
) -> ResponseFuture {
    let frontend = Arc::clone(&call.frontend);
    match call.method {
        Method::RangeStream => Box::pin(range_stream::range_stream(call, request, credentials)),
        Method::Compact => call
            .unary(request, |api, _, message, _| kv::compact(frontend, api, message, credentials)),
        Method::Watch => redirect::stream(call, |call| watch::watch(call, request, credentials)),
        Method::LeaseGrant => {
            let grants = &call.connection.lease_grants;
            let asked_before = grants.replace(grants.get().saturating_add(1));
            let grantee = lease::Grantee { party: Arc::clone(&call.guard.party), asked_before };
            call.unary(request, move |api, context, message, body| {
                lease::grant(frontend, api, context, message, body, credentials, grantee)
            })
        }
        Method::LeaseRevoke => call.unary(request, |api, context, message, body| {
            lease::revoke(frontend, api, context, message, body, credentials)
        }),
        Method::LeaseKeepAlive => {
            redirect::stream(call, |call| renewals::keep_alive(call, request, credentials))
        }
        Method::LeaseTimeToLive => call.unary(request, |api, context, message, _| {
            lease::time_to_live(api, context, message, credentials)
        }),
        Method::LeaseLeases => call.unary(request, |api, context, message, _| {
            lease::leases(api, context, message, credentials)
        }),
        Method::Snapshot => Box::pin(snapshot::snapshot(call, request, credentials)),
        Method::HealthCheck => {
            call.unary(request, |api, _, message, _| health::check(api, message))
        }
        Method::HealthList => call.unary(request, |api, _, message, _| health::list(api, message)),
        Method::HealthWatch => Box::pin(health::watch(call, request)),
        Method::Observe => {
            Box::pin(tonic_adapter::stream::<LeaderRequest>(call, request, credentials))
        }
        _ => tonic_adapter::unary(call, request, credentials),
    }
}

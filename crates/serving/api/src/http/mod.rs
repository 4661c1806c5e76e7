//! Routes plain HTTP requests: `/version`, `/health`, `/livez`, `/readyz`, `/metrics`, `/debug/vars` and
//! `/debug/pprof/`, as well as the JSON gateway and its WebSockets.

mod clean_path;
mod cors;
mod extra_metrics;
pub mod half_close;
mod health;
mod peer;
mod repair;
pub mod request_body;
mod responses;
mod websocket;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use etched_member::state::member::MemberState;
use etched_prometheus::Process;
use etched_settings::Config;
use etched_transport::Transport;
use http::header::{CONNECTION, DATE, EXPECT, HOST, HeaderValue, ORIGIN};
use http::{HeaderMap, Method, Request, Response, StatusCode, Version};
use http_body::Body as _;

use crate::http::half_close::PendingResponse;
use crate::http::responses::{
    get_only, json, redirect, redirect_to_directory, reject_non_get, version,
};
use crate::state::{Api, Frontend, client_closed};
use crate::{gateway, v3rpc};
use etched_net::grpc::Body;
use etched_net::plain::{set_content_type, text};
use etched_net::{browser, pprof};

pub use cors::refuses_page;
pub use request_body::{HttpRequestBody, discard_body};
pub use websocket::{Upgraded, WebSocketCall};

/// Maximum size of the headers of an HTTP/1 request, as in Go.
pub const HEAD_BYTES_MAX: usize = (1 << 20) + (4 << 10);
/// How often a call checks for a leader after its client has half-closed the connection. Local reads finish before the
/// first check.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The kind of a port, which determines the paths that it serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortKind {
    /// A client port, which serves all client paths.
    Client,
    /// `--listen-metrics-urls`.
    Metrics,
    /// `--listen-peer-urls`.
    Peer,
}

/// How the connection of a request is secured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionSecurity {
    Plain,
    Tls,
    /// TLS with a client certificate whose common name identifies a user.
    TlsWithCommonName,
}

/// Information about the connection on which a request arrived.
pub struct RequestContext {
    pub port: PortKind,
    pub security: ConnectionSecurity,
    pub remote: Option<SocketAddr>,
    /// Set only for HTTP/1, where a client may half-close the connection before it receives the response.
    pub pending_response: Option<PendingResponse>,
    pub upgraded: Upgraded,
}

/// Handles one request.
pub async fn serve(
    frontend: Arc<Frontend>,
    connection: v3rpc::ConnectionRef,
    mut context: RequestContext,
    mut request: Request<HttpRequestBody>,
) -> Response<Body> {
    let pending = context.pending_response.take();
    if context.port == PortKind::Peer
        && Transport::serves(request.uri().path())
        && !is_refused_page(&frontend, context.port, &request)
    {
        // Raft streams end when the other member closes them.
        drop(pending);
        return serve_peer(&frontend, context.remote, request).await;
    }
    if let Some(rejection) = reject_malformed(&mut request) {
        return if pending.is_some() { with_connection_close(rejection) } else { rejection };
    }
    if let Some(rest) = request.uri().path().strip_prefix("/v3beta/") {
        let path = [gateway::PREFIX, rest].concat();
        clean_path::replace(&mut request, &path);
    }
    if let Some(pending) = pending {
        return serve_http1(&frontend, connection, &context, pending, request).await;
    }
    let mut response = serve_port(&frontend, connection, &context, request).await;
    // The HTTP/2 server does not add a date, because gRPC responses have none.
    let date = httpdate::fmt_http_date(SystemTime::now());
    let date = HeaderValue::try_from(date).expect("an HTTP date is a valid header value");
    response.headers_mut().insert(DATE, date);
    response
}

async fn serve_http1(
    frontend: &Arc<Frontend>,
    connection: v3rpc::ConnectionRef,
    context: &RequestContext,
    pending: PendingResponse,
    request: Request<HttpRequestBody>,
) -> Response<Body> {
    pending.set_half_close_timeout(half_close_timeout(request.uri().path()));
    let expects_continue = request.headers().contains_key(EXPECT);
    let is_large = request.body().size_hint().lower() > request_body::DRAIN_BYTES_MAX as u64;
    let request = request.map(|body| body.track_completion(pending.body_completion()));
    let is_gateway_call = request.uri().path().starts_with(gateway::PREFIX);
    let shares_port_with_grpc = context.port == PortKind::Client
        && context.security == ConnectionSecurity::Plain
        && frontend.config.client_http.is_empty();
    let counted = shares_port_with_grpc.then(|| frontend.http_requests.subscribe());
    let call = serve_port(frontend, connection, context, request);
    let mut response = tokio::select! {
        biased;
        response = client_closed::scope(pending.close_check(), call) => response,
        () = until_abandoned(frontend, &pending), if is_gateway_call => gateway::cancelled(),
    };
    if (expects_continue || is_large) && !pending.is_request_complete() {
        // The rest of the body is never read.
        response = with_connection_close(response);
    }
    response.map(|body| body.holding((pending, counted)))
}

/// Completes when the client has half-closed and its call would have to wait for a leader. Such a client has probably
/// timed out and failed over to another member. The gateway drops writes sooner; see `gateway/disconnect.rs`.
async fn until_abandoned(frontend: &Frontend, pending: &PendingResponse) {
    pending.client_closed().await;
    loop {
        tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
        let Ok(api) = frontend.serving().await else { return };
        if api.member.raft.leader().is_none() || !api.member.lifecycle.is_published() {
            return;
        }
    }
}

/// Returns how long the response for `path` may still take after the client has half-closed the connection.
fn half_close_timeout(path: &str) -> Duration {
    match path.strip_prefix(pprof::PREFIX) {
        Some("profile") => Duration::ZERO,
        _ => gateway::half_close_timeout(path),
    }
}

/// Returns an error response if Go's HTTP server would reject the request as malformed.
fn reject_malformed(request: &mut Request<HttpRequestBody>) -> Option<Response<Body>> {
    const BAD_REQUEST: &str = "400 Bad Request";
    if !clean_path::unescape(request) {
        return Some(text(StatusCode::BAD_REQUEST, BAD_REQUEST));
    }
    if request.version() == Version::HTTP_2 {
        return None;
    }
    let lines = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len() + 4);
    if lines.sum::<usize>() > HEAD_BYTES_MAX {
        let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
        return Some(text(status, "431 Request Header Fields Too Large"));
    }
    let hosts = request.headers().get_all(HOST).iter().count();
    if hosts == 0 && request.version() == Version::HTTP_11 {
        let reason = "400 Bad Request: missing required Host header";
        return Some(text(StatusCode::BAD_REQUEST, reason));
    }
    if hosts > 1 {
        return Some(text(StatusCode::BAD_REQUEST, BAD_REQUEST));
    }
    let expected = request.headers().get(EXPECT).map_or(&b""[..], HeaderValue::as_bytes);
    if expected.is_empty() || expected.eq_ignore_ascii_case(b"100-continue") {
        return None;
    }
    let mut response = Response::new(Body::Empty);
    *response.status_mut() = StatusCode::EXPECTATION_FAILED;
    Some(response)
}

/// Makes this the last response on its connection.
fn with_connection_close(mut response: Response<Body>) -> Response<Body> {
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

async fn serve_port(
    frontend: &Arc<Frontend>,
    connection: v3rpc::ConnectionRef,
    context: &RequestContext,
    request: Request<HttpRequestBody>,
) -> Response<Body> {
    if is_refused_page(frontend, context.port, &request) {
        return discard_body(request, browser::refusal());
    }
    match context.port {
        PortKind::Client => serve_client(frontend, connection, context, request).await,
        PortKind::Metrics => match redirect_to_clean_path(&request) {
            Some(redirection) => discard_body(request, redirection),
            None => route_without_body(frontend, context.port, request).await,
        },
        PortKind::Peer => match redirect_to_clean_path(&request) {
            Some(redirection) => discard_body(request, redirection),
            None => serve_peer(frontend, context.remote, request).await,
        },
    }
}

fn is_refused_page<B>(frontend: &Frontend, port: PortKind, request: &Request<B>) -> bool {
    refuses_page(&frontend.config, port, request, || frontend.latest().member.auth.is_enabled())
}

async fn serve_peer(
    frontend: &Frontend,
    remote: Option<SocketAddr>,
    request: Request<HttpRequestBody>,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    match body {
        HttpRequestBody::Hyper(body) | HttpRequestBody::Tracked(body, _) => {
            peer::serve(&frontend.latest().member, remote, Request::from_parts(head, body)).await
        }
        // Peer connections never produce these body types.
        HttpRequestBody::Http2(_) | HttpRequestBody::Messages(_) => {
            text(StatusCode::HTTP_VERSION_NOT_SUPPORTED, "use HTTP/1.1\n")
        }
    }
}

async fn serve_client(
    frontend: &Arc<Frontend>,
    connection: v3rpc::ConnectionRef,
    context: &RequestContext,
    request: Request<HttpRequestBody>,
) -> Response<Body> {
    if context.security == ConnectionSecurity::Plain
        && let Some(rejection) = refuse_host(&frontend.config, request.headers())
    {
        return discard_body(request, rejection);
    }
    if context.security == ConnectionSecurity::TlsWithCommonName
        && ignores_common_name(&frontend.latest().member, &request)
    {
        let rejection = text(
            StatusCode::BAD_REQUEST,
            "CommonName of client sending a request against gateway will be ignored and not used as \
             expected\n",
        );
        return discard_body(request, rejection);
    }
    let origin = request.headers().get(ORIGIN).cloned();
    let mut response = if request.method() == Method::OPTIONS {
        discard_body(request, Response::new(Body::Empty))
    } else {
        route_client(frontend, connection, &context.upgraded, request).await
    };
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        cors::add_headers(&frontend.config, origin, response.headers_mut());
    }
    response
}

/// Whether the gateway would ignore the user in the client's certificate.
fn ignores_common_name(member: &MemberState, request: &Request<HttpRequestBody>) -> bool {
    let is_gateway_call = request.uri().path().starts_with(gateway::PREFIX);
    is_gateway_call && member.config.grpc_gateway && member.auth.is_enabled()
}

/// Routes a request on the client port, the only port that serves the gateway (if enabled).
async fn route_client(
    frontend: &Arc<Frontend>,
    connection: v3rpc::ConnectionRef,
    upgraded: &Upgraded,
    request: Request<HttpRequestBody>,
) -> Response<Body> {
    if let Some(redirection) = redirect_to_clean_path(&request) {
        return discard_body(request, redirection);
    }
    if !frontend.config.grpc_gateway {
        return route_without_body(frontend, PortKind::Client, request).await;
    }
    let path = request.uri().path();
    if path.starts_with(gateway::PREFIX) {
        if websocket::is_upgrade_request(request.headers()) {
            return websocket::accept_upgrade(frontend, connection, upgraded, &request);
        }
        return gateway::serve(Arc::clone(frontend), connection, request).await;
    }
    if path == gateway::PREFIX.trim_end_matches('/') {
        let response = redirect_to_directory(&request, gateway::PREFIX);
        return discard_body(request, response);
    }
    route_without_body(frontend, PortKind::Client, request).await
}

/// Serves the paths that do not need the request body.
async fn route_without_body(
    frontend: &Arc<Frontend>,
    port: PortKind,
    request: Request<HttpRequestBody>,
) -> Response<Body> {
    let api = match port {
        PortKind::Client => frontend.serving().await.unwrap_or_else(|_| frontend.latest()),
        // These ports also report on a member that is catching up.
        PortKind::Metrics | PortKind::Peer => frontend.running().await,
    };
    let response = route(&api, port, &request).await;
    discard_body(request, response)
}

/// Redirects a path with empty, `.` or `..` segments to its clean form, as Go does.
fn redirect_to_clean_path(request: &Request<HttpRequestBody>) -> Option<Response<Body>> {
    if request.method() == Method::CONNECT {
        return None;
    }
    clean_path::cleaned(request.uri().path()).map(|path| redirect(request, &path))
}

/// Routes a plain HTTP request. Add new paths here. A path without `if client` is also served on the metrics port.
async fn route(
    api: &Arc<Api>,
    port: PortKind,
    request: &Request<HttpRequestBody>,
) -> Response<Body> {
    let path = request.uri().path();
    let is_client_port = port == PortKind::Client;
    match path {
        "/version" if is_client_port => get_only(request, || json(version(&api.member.cluster))),
        "/health" => match reject_non_get(request) {
            Some(rejection) => rejection,
            None => health::health(&api.member, request.uri().query()).await,
        },
        "/metrics" => {
            let mut response = Response::new(Body::text(render_metrics(api)));
            set_content_type(&mut response, etched_member_metrics::CONTENT_TYPE);
            response
        }
        "/debug/vars" if is_client_port => get_only(request, || {
            let mut response = Response::new(Body::text(responses::vars()));
            set_content_type(&mut response, "application/json; charset=utf-8");
            response
        }),
        "/debug/pprof" if is_client_port && api.member.config.pprof => {
            redirect_to_directory(request, pprof::PREFIX)
        }
        _ if is_client_port && api.member.config.pprof && path.starts_with(pprof::PREFIX) => {
            pprof::serve(&path[pprof::PREFIX.len()..], request.uri().query()).await
        }
        _ if health::is_check(path) => match reject_non_get(request) {
            Some(rejection) => rejection,
            None => health::check(&api.member, path, request.uri().query()).await,
        },
        _ => text(StatusCode::NOT_FOUND, "404 page not found\n"),
    }
}

fn render_metrics(api: &Api) -> Vec<u8> {
    let member = &api.member;
    let (mut values, totals) = member.observe();
    let process = Process::observe();
    values.fd_used = process.open_fds;
    values.fd_limit = process.max_fds;
    let mut out = member.metrics.render(&values, &totals);
    let mut text = String::new();
    process.render(&mut text);
    api.methods.render(&mut text, member.config.extensive_metrics);
    etched_member_metrics::peers::render_known_peers(
        &mut text,
        member.member_id,
        &member.cluster.read(),
    );
    if let Some(transport) = member.peers.transport() {
        etched_member_metrics::peers::render(&mut text, transport.metrics());
    }
    extra_metrics::render(&mut text, api);
    out.extend_from_slice(text.as_bytes());
    out
}

/// Rejects a request whose host is not on the whitelist, which protects plaintext HTTP against DNS rebinding.
fn refuse_host(config: &Config, headers: &HeaderMap) -> Option<Response<Body>> {
    let allowed = config.host_whitelist.as_ref()?;
    let host = headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    let name = host_name(host);
    // Unlike etcd, this also accepts entries with a port or with brackets.
    let is_listed = |entry: &String| entry == name || without_port(entry) == without_port(host);
    if allowed.iter().any(is_listed) {
        return None;
    }
    let body = format!(
        "\netcd received your request, but the Host header was unrecognized.\n\nTo fix this, choose \
         one of the following options:\n- Enable TLS, then any HTTPS request will be allowed.\n- Add \
         the hostname you want to use to the whitelist in settings.\n  - e.g. etcd --host-whitelist \
         {name:?}\n\nThis requirement has been added to help prevent \"DNS Rebinding\" attacks \
         (CVE-2018-5702).\n\n"
    );
    Some(text(StatusCode::MISDIRECTED_REQUEST, body))
}

/// The name that etcd looks up in the whitelist. An IPv6 address loses its brackets only if it has a port.
fn host_name(host: &str) -> &str {
    let name = without_port(host);
    let address = name.strip_prefix('[').and_then(|name| name.strip_suffix(']'));
    address.filter(|_| name != host).unwrap_or(name)
}

fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    }
}

#[cfg(test)]
mod tests {
    use super::host_name;

    #[test]
    fn host_name_strips_the_port() {
        assert_eq!(host_name("a.example:2379"), "a.example");
        assert_eq!(host_name("a.example"), "a.example");
        assert_eq!(host_name("[::1]:2379"), "::1");
        assert_eq!(host_name("[::1]"), "[::1]");
    }
}

//! Serves plain HTTP: `/health` and `/metrics` for an upstream server, `/proxy/health` and `/proxy/metrics` for the
//! proxy itself, and profiles.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use etched_client::endpoint::Endpoint;
use etched_net::grpc::{Body, Method as Call};
use etched_net::plain::text;
use etched_net::{browser, pprof};
use etched_proto::etcdserverpb::watch_request::RequestUnion;
use etched_proto::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchRequest};
use http::header::{CONTENT_TYPE, HOST, HeaderValue};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use prost::Message as _;
use tokio::time::timeout;
use tonic::Code;

use super::loops::{LOOP_MESSAGE, add_visited, visited};
use super::proxy::Proxy;
use super::upstream::default_headers;

/// Timeouts for reading a key and for creating a watch, as in etcd.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);
/// The key that the health checks read and watch. It does not have to exist.
const KEY: &[u8] = b"a";
const METRICS_TIMEOUT: Duration = Duration::from_secs(30);
const METRICS_BYTES_MAX: usize = 64 << 20;
const METRICS_TYPE: &str = "text/plain; version=0.0.4";

/// Handles a request, unless it comes from a web page. Profiles are served only on the client address.
pub(super) async fn serve<B>(
    proxy: Rc<Proxy>,
    request: Request<B>,
    has_profiles: bool,
) -> Response<Body> {
    if browser::page_origin(&request, &[]).is_some() {
        return browser::refusal();
    }
    let path = request.uri().path();
    let mut headers = HeaderMap::new();
    add_visited(&visited(request.headers()), &mut headers);
    if proxy.id.mark(&mut headers).is_err() {
        return text(StatusCode::LOOP_DETECTED, LOOP_MESSAGE);
    }
    match path {
        "/health" | "/proxy/health" if request.method() != Method::GET => {
            let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
            response.headers_mut().insert("allow", HeaderValue::from_static("GET"));
            response
        }
        "/health" => health(check_read(&proxy).await),
        "/proxy/health" => health(self_check(&proxy).await),
        "/metrics" => match fetch_server_metrics(&proxy, headers).await {
            Ok(metrics) => metrics_response(metrics),
            Err(error) => {
                tracing::warn!(error, "cannot get the metrics of a server");
                text(StatusCode::INTERNAL_SERVER_ERROR, "Internal server error\n")
            }
        },
        "/proxy/metrics" => metrics_response(
            proxy.metrics.render(proxy.hub.coalesced_watchers(), &proxy.methods).into(),
        ),
        _ => match path.strip_prefix(pprof::PREFIX) {
            Some(name) if has_profiles && proxy.settings.pprof => {
                pprof::serve(name, request.uri().query()).await
            }
            _ => text(StatusCode::NOT_FOUND, "404 page not found\n"),
        },
    }
}

fn metrics_response(body: Bytes) -> Response<Body> {
    let mut response = Response::new(Body::text(body));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(METRICS_TYPE));
    response
}

fn health(reason: Result<(), String>) -> Response<Body> {
    match reason {
        Ok(()) => {
            let mut response = text(StatusCode::OK, r#"{"health":"true","reason":""}"#);
            response.headers_mut().remove("x-content-type-options");
            response
        }
        Err(reason) => {
            let body = serde_json::json!({ "health": "false", "reason": reason }).to_string();
            tracing::warn!(output = body, "status-code" = 503, "/health error");
            text(StatusCode::SERVICE_UNAVAILABLE, body + "\n")
        }
    }
}

/// Reads a key. A permission error also shows that the server is healthy.
async fn check_read(proxy: &Proxy) -> Result<(), String> {
    let request = RangeRequest { key: KEY.into(), ..Default::default() }.encode_to_vec().into();
    let headers = default_headers();
    match timeout(READ_TIMEOUT, proxy.unary(Call::Range, &headers, &request)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(status)) if status.code() == Code::PermissionDenied => Ok(()),
        Ok(Err(status)) => Err(format!("GET ERROR:{}", status.message())),
        Err(_) => Err("GET ERROR:context deadline exceeded".to_owned()),
    }
}

/// Reads a key and creates a watch, as a client of this proxy would.
async fn self_check(proxy: &Proxy) -> Result<(), String> {
    if proxy.settings.advertise_url.is_empty() {
        return Err("no connection to proxy".to_owned());
    }
    check_read(proxy).await?;
    let create = WatchCreateRequest { key: KEY.into(), ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let watch = async {
        let mut stream = proxy.upstream.open("/etcdserverpb.Watch/Watch", &default_headers()).await;
        stream.send(&request);
        // Any response shows that the server is reachable.
        let _ = stream.next(METRICS_BYTES_MAX).await;
    };
    timeout(WATCH_TIMEOUT, watch).await.map_err(|_| "WATCH TIMEOUT".to_owned())
}

/// The metrics of one of the servers.
async fn fetch_server_metrics(proxy: &Proxy, headers: HeaderMap) -> Result<Bytes, String> {
    let address = proxy.upstream.next_endpoint().unwrap_or_default();
    let endpoint = Endpoint::parse(&address, proxy.upstream.dial().secure);
    let fetch = async {
        if endpoint.secure {
            return proxy.upstream.get("/metrics", headers, METRICS_BYTES_MAX).await;
        }
        let failed = |error: hyper::Error| error.to_string();
        let stream = endpoint.connect(&proxy.upstream.dial().tls).await;
        let stream = TokioIo::new(stream.map_err(|error| error.to_string())?);
        let (mut requests, connection) = http1::handshake(stream).await.map_err(failed)?;
        tokio::task::spawn_local(connection);
        let request = Request::get("/metrics").header(HOST, &endpoint.authority);
        let mut request = request.body(Empty::<Bytes>::new()).map_err(|error| error.to_string())?;
        request.headers_mut().extend(headers);
        let response = requests.send_request(request).await.map_err(failed)?;
        if !response.status().is_success() {
            return Err(format!("the server responded with {}", response.status()));
        }
        let body = Limited::new(response.into_body(), METRICS_BYTES_MAX).collect().await;
        Ok(body.map_err(|error| error.to_string())?.to_bytes())
    };
    timeout(METRICS_TIMEOUT, fetch).await.map_err(|_| "it takes too long".to_owned())?
}

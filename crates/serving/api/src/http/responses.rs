//! Plain HTTP responses that match those of Go's standard library.

use etched_member::cluster::own_version;
use etched_member::state::cluster::SharedCluster;
use etched_settings::Config;
use http::header::{ALLOW, HeaderValue, LOCATION};
use http::{Method, Request, Response, StatusCode};

use etched_net::grpc::Body;
use etched_net::plain::{set_content_type, text};

/// Redirects a directory path that lacks its trailing slash, as Go does.
pub(super) fn redirect_to_directory<B>(
    request: &Request<B>,
    directory: &'static str,
) -> Response<Body> {
    redirect(request, directory)
}

/// Sends the client to another path.
pub(super) fn redirect<B>(request: &Request<B>, path: &str) -> Response<Body> {
    let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    let location = format!("{path}{query}");
    let mut response = Response::new(Body::Empty);
    if matches!(*request.method(), Method::GET | Method::HEAD) {
        let escaped = location.replace('&', "&amp;").replace('"', "&#34;").replace('\'', "&#39;");
        let link = format!("<a href=\"{escaped}\">Temporary Redirect</a>.\n\n");
        response = Response::new(Body::text(link));
        set_content_type(&mut response, "text/html; charset=utf-8");
    }
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    // A query may contain bytes that are invalid in a header.
    let location = HeaderValue::from_bytes(location.as_bytes());
    let location = location.or_else(|_| HeaderValue::from_bytes(path.as_bytes()));
    let location = location.unwrap_or(HeaderValue::from_static("/"));
    response.headers_mut().insert(LOCATION, location);
    response
}

pub(super) fn version(cluster: &SharedCluster) -> String {
    versions(cluster, etched_cluster::version::ETCD_VERSION)
}

/// The body of `/version` at a peer URL.
pub(super) fn version_for_peers(config: &Config, cluster: &SharedCluster) -> String {
    versions(cluster, &own_version::for_peers(config, cluster))
}

fn versions(cluster: &SharedCluster, server: &str) -> String {
    let version = cluster.read().version.clone();
    let (version, storage) = if version.is_empty() {
        ("not_decided".to_owned(), "unknown".to_owned())
    } else {
        (version, cluster.storage_version())
    };
    format!(r#"{{"etcdserver":"{server}","etcdcluster":"{version}","storage":"{storage}"}}"#)
}

/// Returns the body of `/debug/vars` in Go's expvar format, with one key per line.
pub(super) fn vars() -> String {
    let command =
        serde_json::to_string(etched_net::command_line::shown()).expect("strings always serialize");
    let process = etched_prometheus::Process::observe();
    format!(
        "{{\n\"cmdline\": {command},\n\"file_descriptor_limit\": {},\n\"memstats\": {{\"Sys\":{}}}\n}}\n",
        process.max_fds, process.resident
    )
}

pub(super) fn get_only<B>(
    request: &Request<B>,
    response: impl FnOnce() -> Response<Body>,
) -> Response<Body> {
    reject_non_get(request).unwrap_or_else(response)
}

pub(super) fn reject_non_get<B>(request: &Request<B>) -> Option<Response<Body>> {
    if request.method() == Method::GET {
        return None;
    }
    let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
    Some(response)
}

pub(super) fn json(body: String) -> Response<Body> {
    let mut response = Response::new(Body::text(body));
    set_content_type(&mut response, "application/json");
    response
}

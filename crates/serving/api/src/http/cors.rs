//! Decides which web pages a member serves, and adds the CORS headers. [`etched_net::browser`] recognizes the pages.
//!
//! Only the gateway asks for credentials. Enabling authentication therefore opens only the gateway to all pages, along
//! with the probes and the version.

use etched_net::browser::{is_same_origin, page_origin};
use etched_settings::Config;
use http::header::HeaderValue;
use http::{HeaderMap, Request};

use super::PortKind;

/// The entry of `--cors` that allows every origin.
const ANY: &str = "*";

/// Whether `request` comes from a page that this port must not serve.
pub fn refuses_page<B>(
    config: &Config,
    port: PortKind,
    request: &Request<B>,
    has_auth: impl FnOnce() -> bool,
) -> bool {
    if port == PortKind::Peer {
        return page_origin(request, &config.advertise_peer_urls).is_some();
    }
    let Some(origin) = page_origin(request, &config.advertise_client_urls) else { return false };
    let is_listed =
        config.cors.iter().flatten().any(|url| url == ANY || is_same_origin(url, &origin));
    let path = request.uri().path();
    let shows_internals = path == "/metrics" || path.starts_with("/debug/");
    !is_listed && (port == PortKind::Metrics || shows_internals || !has_auth())
}

/// Lets the page at `origin` read a response, unless `--cors` lists only other origins.
pub(super) fn add_headers(config: &Config, origin: Option<HeaderValue>, response: &mut HeaderMap) {
    let origin = match &config.cors {
        Some(urls) if !urls.iter().any(|url| url == ANY) => {
            let is_listed = |origin: &str| urls.iter().any(|url| is_same_origin(url, origin));
            let listed = origin.filter(|origin| origin.to_str().is_ok_and(is_listed));
            let Some(origin) = listed else { return };
            origin
        }
        _ => HeaderValue::from_static(ANY),
    };
    let value = HeaderValue::from_static;
    response.insert("access-control-allow-methods", value("POST, GET, OPTIONS, PUT, DELETE"));
    response.insert("access-control-allow-origin", origin);
    response.insert("access-control-allow-headers", value("accept, content-type, authorization"));
}

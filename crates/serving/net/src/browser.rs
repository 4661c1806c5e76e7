//! Recognizes the HTTP requests that a browser sends for a web page. The caller decides which pages it serves.
//!
//! A page can send a POST or open a WebSocket to any address. With DNS rebinding, it even shares the server's origin.
//! Browsers add `Origin` to both kinds of requests, and a page cannot remove it. A GET can lack that header, and is
//! then recognized by `Sec-Fetch-Site` or `User-Agent`.

use std::net::IpAddr;

use http::header::{HOST, HeaderMap, ORIGIN, UPGRADE, USER_AGENT};
use http::uri::Authority;
use http::{Method, Request, Response, StatusCode};

use crate::grpc::Body;
use crate::plain::text;

/// Browsers send this header only over TLS and to loopback addresses. Unlike `Sec-Fetch-Mode`, Node's fetch lacks it.
const FETCH_SITE: &str = "sec-fetch-site";
const FETCH_MODE: &str = "sec-fetch-mode";
/// The origin of a page that the browser does not name.
const UNKNOWN_ORIGIN: &str = "null";
/// Parts of the user agents of scripts and monitors that begin like a browser's.
const PROGRAM_AGENTS: [&str; 2] = ["PowerShell/", "(compatible;"];

/// Returns the origin of the page that sent `request`, or `None` if a program or the address bar sent it. No foreign
/// page can have one of `own_urls`.
pub fn page_origin<B>(request: &Request<B>, own_urls: &[String]) -> Option<String> {
    let headers = request.headers();
    let host = request.uri().authority().map_or_else(|| header(headers, HOST), Authority::as_str);
    if headers.contains_key(ORIGIN) {
        let origin = header(headers, ORIGIN);
        let is_page = is_browser(headers) || !is_library_origin(origin, host, headers);
        return is_page.then(|| origin.to_owned());
    }
    let site = header(headers, FETCH_SITE);
    // Some libraries send a browser's user agent.
    let can_lack_origin =
        matches!(*request.method(), Method::GET | Method::HEAD) && !headers.contains_key(UPGRADE);
    if !can_lack_origin || !is_browser(headers) || site == "none" {
        return None;
    }
    let origin = format!("{}://{host}", request.uri().scheme_str().unwrap_or("http"));
    if can_be_rebound(host) && !own_urls.iter().any(|url| is_same_origin(url, &origin)) {
        return Some(origin);
    }
    // A page cannot read the target of a link.
    (!site.is_empty() && header(headers, FETCH_MODE) != "navigate")
        .then(|| UNKNOWN_ORIGIN.to_owned())
}

/// Whether `url` from the settings names `origin`. Such a URL always has a port, but browsers omit the default one.
pub fn is_same_origin(url: &str, origin: &str) -> bool {
    let default_port = if url.starts_with("https:") { ":443" } else { ":80" };
    url == origin || url.strip_suffix(default_port) == Some(origin)
}

/// The response to a page that is not served.
pub fn refusal() -> Response<Body> {
    let reason = "etched: this request comes from a web page. A member's client and metrics ports serve a page \
                  whose origin is listed in --cors.\n";
    text(StatusCode::FORBIDDEN, reason)
}

fn header(headers: &HeaderMap, name: impl http::header::AsHeaderName) -> &str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

fn is_browser(headers: &HeaderMap) -> bool {
    let agent = header(headers, USER_AGENT);
    headers.contains_key(FETCH_SITE)
        || agent.starts_with("Mozilla/") && !PROGRAM_AGENTS.iter().any(|part| agent.contains(part))
}

/// Whether `origin` is one that libraries make up: the server's own URL, a bare loopback host for a WebSocket,
/// or a text that no browser would send.
fn is_library_origin(origin: &str, host: &str, headers: &HeaderMap) -> bool {
    let Some((scheme, authority)) = origin.split_once("://") else {
        return !origin.is_empty() && origin != UNKNOWN_ORIGIN;
    };
    // A page can choose the user agent of a POST, but not that of a WebSocket.
    let is_websocket = header(headers, UPGRADE).eq_ignore_ascii_case("websocket");
    matches!(scheme, "ws" | "wss")
        || authority.contains('/')
        || is_websocket && matches!(authority, "localhost" | "127.0.0.1")
        || authority == host && (is_websocket || !can_be_rebound(host))
}

/// Whether the owner of a foreign domain could have pointed `host` at this server.
fn can_be_rebound(host: &str) -> bool {
    let Ok(authority) = host.parse::<Authority>() else { return true };
    let name = authority.host().trim_matches(['[', ']']);
    name != "localhost" && name.parse::<IpAddr>().is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    const BROWSER: &str = "user-agent=Mozilla/5.0 (X11; Linux x86_64) Gecko/20100101 Firefox/140.0";

    fn origin_of(host: &str, headers: &[&str]) -> Option<String> {
        let mut request = Request::get("/metrics").header(HOST, host);
        for (name, value) in headers.iter().filter_map(|header| header.split_once('=')) {
            request = request.header(name, value);
        }
        page_origin(&request.body(()).unwrap(), &["http://own.example:80".to_owned()])
    }

    #[test]
    fn requests_of_pages_have_an_origin() {
        let rebound = "http://site.example:1";
        let own_origin = "origin=http://site.example:1";
        for (host, headers, expected) in [
            ("127.0.0.1:1", &["origin=https://site.example"][..], "https://site.example"),
            (
                "127.0.0.1:1",
                &["origin=http://127.0.0.1:2", "upgrade=websocket"],
                "http://127.0.0.1:2",
            ),
            ("127.0.0.1:1", &["origin=null"], "null"),
            (
                "[::1]:1",
                &["origin=http://localhost", BROWSER, "upgrade=websocket"],
                "http://localhost",
            ),
            ("127.0.0.1:1", &["origin=file://"], "file://"),
            ("[::1]:1", &["sec-fetch-site=cross-site", "sec-fetch-mode=no-cors"], "null"),
            ("site.example:1", &[own_origin, "user-agent=curl/8", "upgrade=h2c"], rebound),
            ("site.example:1", &[own_origin, BROWSER, "upgrade=websocket"], rebound),
            ("site.example:1", &[BROWSER], rebound),
            ("site.example:1", &["sec-fetch-site=same-origin", "sec-fetch-mode=navigate"], rebound),
        ] {
            assert_eq!(origin_of(host, headers).as_deref(), Some(expected), "{headers:?}");
        }
    }

    #[test]
    fn post_without_an_origin_comes_from_a_program_whatever_its_user_agent() {
        let request = Request::post("/v3/kv/range").header(HOST, "etcd.example:1");
        let request = request.header(USER_AGENT, "Mozilla/5.0").body(()).unwrap();
        assert_eq!(page_origin(&request, &[]), None);
    }

    #[test]
    fn requests_of_programs_and_of_the_address_bar_have_none() {
        for (host, headers) in [
            ("etcd.example:1", &["user-agent=Prometheus/3.5"][..]),
            ("etcd.example:1", &["user-agent=node", "sec-fetch-mode=cors", "accept-language=*"]),
            ("etcd.example:1", &["user-agent=Mozilla/5.0 (Windows NT 10.0) PowerShell/7.4.1"]),
            ("etcd.example:1", &["user-agent=Mozilla/5.0 (compatible; Monitor/2.0)"]),
            ("etcd.example:1", &["origin=http://etcd.example:1", "upgrade=WebSocket"]),
            ("etcd.example:1", &["origin=http://localhost/", "upgrade=websocket"]),
            ("etcd.example:1", &["origin=http://localhost", "upgrade=websocket"]),
            ("etcd.example:1", &[BROWSER, "upgrade=websocket"]),
            ("etcd.example:1", &["origin=ws://etcd.example", "upgrade=websocket"]),
            ("etcd.example:1", &["origin=etcd.example", "upgrade=websocket"]),
            ("127.0.0.1:1", &["origin=http://127.0.0.1:1"]),
            ("etcd.example:1", &[BROWSER, "sec-fetch-site=none"]),
            ("10.0.0.5:1", &[BROWSER]),
            ("own.example", &[BROWSER]),
            ("localhost:1", &[BROWSER, "sec-fetch-site=cross-site", "sec-fetch-mode=navigate"]),
        ] {
            assert_eq!(origin_of(host, headers), None, "{headers:?}");
        }
    }
}

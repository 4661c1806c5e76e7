//! Access control: only the page opened from the URL printed on the terminal may use the console.
//!
//! ```text
//! terminal: http://127.0.0.1:PORT/#SECRET ──browser──> POST /api/session with SECRET ──> token, once
//!                                                       every other request of the page has the token in a header
//! ```
//! Browsers never send the URL fragment to a server. The page keeps the token in its origin's storage rather than in a
//! cookie, because browsers send cookies to all ports of a host.

use std::sync::{Arc, Mutex, PoisonError};

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;

/// The route that issues the token. It is the only API route that does not require the token.
pub(crate) const SESSION_PATH: &str = "/api/session";
/// Host names that a local browser uses for the loopback interface. Any other name could be pointed here by an attacker
/// (DNS rebinding).
const LOOPBACK_HOSTS: [&str; 3] = ["127.0.0.1", "localhost", "[::1]"];

/// Forbids external resources, inline scripts, and embedding in other pages.
const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

const FOREIGN_ORIGIN_MESSAGE: &str = "The console accepts requests only from its own page, at http://127.0.0.1 or \
                                      http://localhost. To use it from another machine, forward its port with ssh, \
                                      and connect to localhost.\n";

const HEADERS: [(HeaderName, &str); 8] = [
    (header::CONTENT_SECURITY_POLICY, CSP),
    (header::X_FRAME_OPTIONS, "DENY"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::CACHE_CONTROL, "no-store"),
    (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
    (HeaderName::from_static("cross-origin-embedder-policy"), "require-corp"),
];

/// The one-time URL secret and the session token of this console process.
pub(crate) struct SessionAuth {
    /// The secret in the current, unused URL.
    one_time_secret: Mutex<String>,
    token: String,
}

impl SessionAuth {
    /// # Errors
    /// Fails if the operating system cannot provide random numbers.
    pub(crate) fn new() -> Result<Self, getrandom::Error> {
        Ok(Self { one_time_secret: Mutex::new(secret()?), token: secret()? })
    }

    /// Returns the secret for the next URL.
    pub(crate) fn one_time_secret(&self) -> String {
        self.one_time_secret.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Exchanges a URL's single-use secret for the session token.
    pub(crate) fn exchange(&self, presented: &str) -> Option<String> {
        let mut unused = self.one_time_secret.lock().unwrap_or_else(PoisonError::into_inner);
        if !constant_time_eq(presented, &unused) {
            return None;
        }
        *unused = secret().ok()?;
        Some(self.token.clone())
    }

    fn is_authorized(&self, headers: &HeaderMap) -> bool {
        let presented = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        presented
            .and_then(|presented| presented.strip_prefix("Bearer "))
            .is_some_and(|presented| constant_time_eq(presented, &self.token))
    }
}

fn secret() -> Result<String, getrandom::Error> {
    let mut bytes = [0; 24];
    getrandom::fill(&mut bytes)?;
    Ok(BASE64_URL_SAFE_NO_PAD.encode(bytes))
}

/// Compares two strings in a time that does not depend on where they differ.
fn constant_time_eq(presented: &str, secret: &str) -> bool {
    let differences = presented.bytes().zip(secret.bytes()).fold(0, |sum, (a, b)| sum | (a ^ b));
    presented.len() == secret.len() && differences == 0
}

/// Whether the request is addressed to a loopback host name and is not cross-origin.
fn is_local_origin(headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).map(|value: &HeaderValue| value.to_str().unwrap_or("?"));
    let Some(host) = text(header::HOST) else { return false };
    // Ignore the port, which differs behind a tunnel.
    let name = host.rsplit_once(':').map_or(host, |(name, port)| {
        if port.bytes().all(|byte| byte.is_ascii_digit()) { name } else { host }
    });
    let is_own_origin =
        |origin: &str| origin.strip_prefix("http://").is_some_and(|origin| origin == host);
    let site = text(HeaderName::from_static("sec-fetch-site"));
    LOOPBACK_HOSTS.contains(&name)
        && text(header::ORIGIN).is_none_or(is_own_origin)
        && site.is_none_or(|site| matches!(site, "same-origin" | "none"))
}

/// Rejects requests that do not come from the console's page, and adds security headers to responses.
pub(crate) async fn guard(
    State(access): State<Arc<SessionAuth>>,
    request: Request,
    next: Next,
) -> Response {
    let needs_token =
        request.uri().path().starts_with("/api/") && request.uri().path() != SESSION_PATH;
    let refusal = if !is_local_origin(request.headers()) {
        Some((StatusCode::FORBIDDEN, FOREIGN_ORIGIN_MESSAGE))
    } else if needs_token && !access.is_authorized(request.headers()) {
        Some((
            StatusCode::UNAUTHORIZED,
            "not logged in: open the address that the console printed in the terminal\n",
        ))
    } else {
        None
    };
    let mut response = match refusal {
        Some(refusal) => refusal.into_response(),
        None => next.run(request).await,
    };
    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let pair = |(name, value): &(&'static str, &'static str)| {
            (HeaderName::from_static(name), HeaderValue::from_static(value))
        };
        pairs.iter().map(pair).collect()
    }

    #[test]
    fn one_time_secret_can_be_exchanged_only_once() {
        let access = SessionAuth::new().unwrap();
        let secret = access.one_time_secret();
        assert_eq!(access.exchange("wrong"), None);
        let token = access.exchange(&secret).unwrap();
        assert_eq!(access.exchange(&secret), None);
        assert_eq!(access.exchange(&access.one_time_secret()), Some(token.clone()));
        let open = |value: String| {
            let mut headers = HeaderMap::new();
            headers.insert(header::AUTHORIZATION, value.parse().unwrap());
            access.is_authorized(&headers)
        };
        assert!(open(format!("Bearer {token}")));
        assert!(!open(format!("Bearer {secret}")) && !open("Bearer ".to_owned()));
        assert!(!access.is_authorized(&HeaderMap::new()));
    }

    #[test]
    fn foreign_hosts_and_origins_are_rejected() {
        for (host, is_allowed) in [
            ("127.0.0.1:8000", true),
            ("localhost:9000", true),
            ("[::1]:8000", true),
            ("localhost", true),
            ("etcd.example:8000", false),
            ("127.0.0.1.example:8000", false),
            ("127.0.0.1:8000.example", false),
        ] {
            assert_eq!(is_local_origin(&headers(&[("host", host)])), is_allowed, "{host}");
        }
        assert!(!is_local_origin(&HeaderMap::new()));
        for (name, value, is_allowed) in [
            ("origin", "http://localhost:8000", true),
            ("origin", "http://localhost:8001", false),
            ("origin", "https://localhost:8000", false),
            ("origin", "null", false),
            ("sec-fetch-site", "same-origin", true),
            ("sec-fetch-site", "same-site", false),
            ("sec-fetch-site", "cross-site", false),
        ] {
            let request = headers(&[("host", "localhost:8000"), (name, value)]);
            assert_eq!(is_local_origin(&request), is_allowed, "{name}: {value}");
        }
    }
}

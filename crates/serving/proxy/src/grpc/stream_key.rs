//! The key that decides which clients may share an upstream stream. They must have the same credentials, agree on
//! whether they require a leader, and have passed through the same proxies.

use http::{HeaderMap, HeaderValue};

use super::loops::{add_visited, visited};
use super::upstream::default_headers;

const NEEDS_LEADER: &str = "hasleader";

#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub(super) struct StreamKey {
    pub(super) token: Option<HeaderValue>,
    pub(super) needs_leader: bool,
    visited: Vec<HeaderValue>,
}

impl StreamKey {
    /// Builds the key for a client with these headers.
    pub(super) fn from_headers(headers: &HeaderMap) -> Self {
        let token = headers.get("token").or_else(|| headers.get("authorization"));
        let needs_leader = headers.get(NEEDS_LEADER).is_some_and(|value| value == "true");
        Self { token: token.cloned(), needs_leader, visited: visited(headers) }
    }

    /// Returns the request headers for a stream with this key.
    pub(super) fn headers(&self) -> HeaderMap {
        let mut headers = default_headers();
        if let Some(token) = &self.token {
            headers.insert("token", token.clone());
        }
        if self.needs_leader {
            headers.insert(NEEDS_LEADER, HeaderValue::from_static("true"));
        }
        add_visited(&self.visited, &mut headers);
        headers
    }
}

//! Escapes request methods and paths that h2 cannot represent.
//!
//! The server never serves such a method or path, but its error response must quote it as the client sent it.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

/// Marks the start of an escaped method, and each escaped byte within it. No other method begins with this byte.
pub(super) const ESCAPE: u8 = b'%';
/// Only escaped paths begin with this.
const PATH_ESCAPE: char = '?';
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// Escapes a method so that h2 accepts it.
pub(super) fn escape_method(method: &[u8]) -> String {
    format!("{}{}", char::from(ESCAPE), percent_encode(method, ESCAPED))
}

/// Escapes a path so that h2 accepts it.
pub(super) fn escape_path(path: &[u8]) -> String {
    format!("{PATH_ESCAPE}{}", percent_encode(path, ESCAPED))
}

/// Returns the method as the client sent it, undoing any escaping.
pub fn unescape_method(method: &http::Method) -> Cow<'_, str> {
    unescape(method.as_str(), char::from(ESCAPE))
}

/// Returns the path as the client sent it, undoing any escaping.
pub fn unescape_path(path: &str) -> Cow<'_, str> {
    unescape(path, PATH_ESCAPE)
}

fn unescape(text: &str, mark: char) -> Cow<'_, str> {
    match text.strip_prefix(mark) {
        Some(escaped) => percent_decode_str(escaped).decode_utf8_lossy(),
        None => Cow::Borrowed(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_paths_and_methods_round_trip() {
        for text in ["etcdserverpb.KV/Range", "", "?", "/a b#c", "%41", "\u{e9}"] {
            let escaped = escape_path(text.as_bytes());
            assert_eq!(unescape_path(&escaped), text);
            let uri: http::uri::PathAndQuery = escaped.parse().expect("the escaped path is valid");
            assert_eq!(uri.as_str(), escaped);
            let escaped = http::Method::from_bytes(escape_method(text.as_bytes()).as_bytes());
            assert_eq!(unescape_method(&escaped.expect("the escaped method is valid")), text);
        }
        assert_eq!(unescape_path("/a%20b"), "/a%20b");
        assert_eq!(unescape_method(&http::Method::POST), "POST");
    }
}

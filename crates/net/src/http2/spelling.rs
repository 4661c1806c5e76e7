//! Escapes request methods and paths that h2 cannot represent.
//!
//! The server never serves such a method or path, but its error response must quote it as the client sent it.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Marks the start of an escaped method, and each escaped byte within it. No other method begins with this byte.
pub(super) const ESCAPE: u8 = b'%';
/// Only escaped paths begin with this.
const PATH_ESCAPE: char = '?';

/// Escapes a method so that h2 accepts it.
pub(super) fn escape_method(method: &[u8]) -> String {
    let mut out = String::from(char::from(ESCAPE));
    escape(method, &mut out);
    out
}

/// Escapes a path so that h2 accepts it.
pub(super) fn escape_path(path: &[u8]) -> String {
    let mut out = String::from(PATH_ESCAPE);
    escape(path, &mut out);
    out
}

fn escape(text: &[u8], out: &mut String) {
    for byte in text {
        if byte.is_ascii_alphanumeric() || b"-._".contains(byte) {
            out.push(char::from(*byte));
        } else {
            let _ = write!(out, "%{byte:02x}");
        }
    }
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
    let Some(mut rest) = text.strip_prefix(mark) else { return Cow::Borrowed(text) };
    let mut out = Vec::with_capacity(rest.len());
    while let Some((literal, escaped)) = rest.split_once('%') {
        out.extend_from_slice(literal.as_bytes());
        let (digits, tail) = escaped.split_at_checked(2).unwrap_or((escaped, ""));
        out.extend(u8::from_str_radix(digits, 16));
        rest = tail;
    }
    out.extend_from_slice(rest.as_bytes());
    Cow::Owned(String::from_utf8_lossy(&out).into_owned())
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

//! Cleans paths by the rules of Go's HTTP multiplexer.

use http::uri::PathAndQuery;
use http::{Request, Uri};

/// Decodes `%XX` escapes of letters, digits, `-` and `_`, since the served paths need no other characters. Returns
/// false if a `%` is not followed by two hex digits.
pub(super) fn unescape<B>(request: &mut Request<B>) -> bool {
    let path = request.uri().path();
    if !path.contains('%') {
        return true;
    }
    let Some(decoded) = unescaped(path) else { return false };
    replace(request, &decoded);
    true
}

/// Changes the path of a request.
pub(super) fn replace<B>(request: &mut Request<B>, path: &str) {
    let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    let mut parts = std::mem::take(request.uri_mut()).into_parts();
    let path = PathAndQuery::try_from(format!("{path}{query}"));
    parts.path_and_query = Some(path.expect("the path and query come from a valid URI"));
    *request.uri_mut() = Uri::from_parts(parts).expect("the URI stays valid with a new path");
}

fn unescaped(path: &str) -> Option<String> {
    let mut decoded = String::with_capacity(path.len());
    let mut rest = path;
    while let Some((before, after)) = rest.split_once('%') {
        decoded.push_str(before);
        let digits = after.get(..2)?;
        let all_digits = digits.bytes().all(|digit| digit.is_ascii_hexdigit());
        let byte = u8::from_str_radix(digits, 16).ok().filter(|_| all_digits)?;
        if byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_') {
            decoded.push(char::from(byte));
        } else {
            decoded.push('%');
            decoded.push_str(digits);
        }
        rest = &after[2..];
    }
    decoded.push_str(rest);
    Some(decoded)
}

/// The path without empty segments, `.` and `..`. None if it is clean already.
pub(super) fn cleaned(path: &str) -> Option<String> {
    if !path.contains("//") && !path.contains("/.") {
        return None;
    }
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            name => segments.push(name),
        }
    }
    let mut clean = segments.iter().flat_map(|segment| ["/", segment]).collect::<String>();
    if clean.is_empty() || path.ends_with('/') {
        clean.push('/');
    }
    (clean != path).then_some(clean)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dot_segments_and_double_slashes_are_removed() {
        for (path, clean) in [
            ("//health", "/health"),
            ("//v3//kv/range", "/v3/kv/range"),
            ("/../version", "/version"),
            ("/a/../b/./c/", "/b/c/"),
            ("//", "/"),
            ("/health/..", "/"),
            ("/health/.", "/health"),
        ] {
            assert_eq!(cleaned(path).as_deref(), Some(clean), "{path}");
            assert_eq!(cleaned(clean), None, "{clean}");
        }
        assert_eq!(cleaned("/.health"), None);
    }

    #[test]
    fn percent_encoded_letters_and_digits_are_decoded() {
        assert_eq!(unescaped("/%68ealth%2e%2F%7e").as_deref(), Some("/health%2e%2F%7e"));
        for malformed in ["/%zz", "/%4", "/%", "/%+1"] {
            assert_eq!(unescaped(malformed), None, "{malformed}");
        }
        let mut request = Request::builder()
            .uri("http://a:1/%76%33/x?%zz")
            .body(())
            .expect("the request is valid");
        assert!(unescape(&mut request));
        assert_eq!(request.uri().to_string(), "http://a:1/v3/x?%zz");
    }
}

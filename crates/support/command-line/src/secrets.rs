//! Hides the credentials of URLs in any text, so that the code that logs or prints a URL need not think of them.

use std::borrow::Cow;

/// What is shown in place of a secret.
pub const HIDDEN: &str = "***";

/// Hides the user and password in `scheme://user:password@host`, and the password in `user:password@host`.
///
/// Everything up to the last `@` is hidden, because a mistyped URL may have an unescaped `/` or `,` in its password.
/// Double quotes and white space are kept, so a line of JSON stays valid.
pub fn hide_credentials(text: &str) -> Cow<'_, str> {
    if !text.contains('@') {
        return Cow::Borrowed(text);
    }
    let mut shown = String::with_capacity(text.len());
    for word in text.split_inclusive(|letter: char| letter == '"' || letter.is_whitespace()) {
        for (number, part) in word.split_inclusive("://").enumerate() {
            match credentials(part, number > 0) {
                Some((start, end)) => shown.extend([&part[..start], HIDDEN, &part[end..]]),
                None => shown.push_str(part),
            }
        }
    }
    Cow::Owned(shown)
}

/// Returns the start and the end of the credentials in `part`.
fn credentials(part: &str, follows_scheme: bool) -> Option<(usize, usize)> {
    let end = part.rfind('@')?;
    let start = if follows_scheme { 0 } else { part.find(':')? + 1 };
    // Keys and the paths of unix sockets can contain an `@`.
    (start < end && !part.starts_with('/') && !part[start..].starts_with('/'))
        .then_some((start, end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_hidden_in_lists_and_in_json() {
        for (text, expected) in [
            ("http://u:p@a:1", "http://***@a:1"),
            (
                "a=http://t@a:1,b=http://b:1,c=https://u:p@c:1",
                "a=http://***@a:1,b=http://b:1,c=https://***@c:1",
            ),
            (
                r#"{"url":"http://u:p/@,#\\@a:1","to":"x@y"}"#,
                r#"{"url":"http://***@a:1","to":"x@y"}"#,
            ),
            ("dial u:p@a:1: no such host", "dial u:***@a:1: no such host"),
        ] {
            assert_eq!(hide_credentials(text), expected);
        }
    }

    #[test]
    fn other_texts_with_an_at_sign_are_unchanged() {
        for text in ["unix:///run/etcd@1.sock", "unix:/run/a@b", "unix://@a", "/users:a@b", "a@b:1"]
        {
            assert_eq!(hide_credentials(text), text);
        }
    }
}

//! Splits the URLs of members and endpoints into their parts.
//!
//! Nothing is normalised, because a member's ID is a hash of the text of its URLs. Nothing is rejected either: etcd has
//! different rules and messages for flags, requests, stored URLs and client endpoints, so each caller checks the parts.

/// The parts of `scheme://user@host:port/path?query#fragment`, as written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UrlParts<'a> {
    /// Empty if the URL has no `://`.
    pub scheme: &'a str,
    /// Everything after the scheme and `://`.
    pub rest: &'a str,
    /// `host:port`.
    pub address: &'a str,
    /// Empty, or a text that begins with a slash.
    pub path: &'a str,
}

/// The transport that a URL selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scheme {
    /// Plain TCP.
    Http,
    /// TLS over TCP.
    Https,
    /// Plain unix socket.
    Unix,
    /// TLS over a unix socket.
    Unixs,
}

impl<'a> UrlParts<'a> {
    /// Splits any text.
    pub fn split(url: &'a str) -> Self {
        let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
        Self::with_scheme(scheme, rest)
    }

    /// Splits a URL whose scheme the caller has already taken off.
    pub fn with_scheme(scheme: &'a str, rest: &'a str) -> Self {
        let before_query = rest.split(['?', '#']).next().unwrap_or_default();
        let (authority, path) =
            before_query.split_at(before_query.find('/').unwrap_or(before_query.len()));
        let address = authority.rsplit('@').next().unwrap_or_default();
        Self { scheme, rest, address, path }
    }
}

impl Scheme {
    /// Returns `None` for a scheme that etcd does not know. Case is ignored.
    pub fn parse(name: &str) -> Option<Self> {
        match name.to_ascii_lowercase().as_str() {
            "http" => Some(Self::Http),
            "https" => Some(Self::Https),
            "unix" => Some(Self::Unix),
            "unixs" => Some(Self::Unixs),
            _ => None,
        }
    }

    /// Whether the scheme uses a unix socket.
    pub fn is_unix(self) -> bool {
        matches!(self, Self::Unix | Self::Unixs)
    }

    /// Whether the scheme uses TLS.
    pub fn is_tls(self) -> bool {
        matches!(self, Self::Https | Self::Unixs)
    }
}

/// Splits `host:port` or `[host]:port` as Go does. Returns `None` if the port is missing or ambiguous.
pub fn split_host_port(address: &str) -> Option<(&str, &str)> {
    let (host, port) = address.rsplit_once(':')?;
    let host = match host.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']')?,
        None if host.contains(':') => return None,
        None => host,
    };
    let has_stray_bracket = host.contains(['[', ']']) || port.contains(['[', ']']);
    (!has_stray_bracket).then_some((host, port))
}

/// Removes the user and the password. Everything up to the last `@` goes, because a mistyped URL may have an unescaped
/// `/` in its password.
pub fn without_credentials(url: &str) -> String {
    let UrlParts { scheme, rest, .. } = UrlParts::split(url);
    let separator = if scheme.is_empty() { "" } else { "://" };
    [scheme, separator, rest.rsplit('@').next().unwrap_or_default()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_stay_as_written() {
        for (url, expected) in [
            ("HTTP://u:p@A:01/%41?q=/#f", ("HTTP", "A:01", "/%41")),
            ("http://a:1?q=/@", ("http", "a:1", "")),
            ("unix:///run/a@b", ("unix", "", "/run/a@b")),
            ("a:1", ("", "a:1", "")),
        ] {
            let UrlParts { scheme, address, path, .. } = UrlParts::split(url);
            assert_eq!((scheme, address, path), expected);
        }
    }

    #[test]
    fn split_strips_ipv6_brackets_and_requires_port() {
        assert_eq!(split_host_port("[::1]:2380"), Some(("::1", "2380")));
        for address in ["a", "[::1]", "::1:2380", "[::1:2380", "a]:1"] {
            assert_eq!(split_host_port(address), None, "{address}");
        }
    }

    #[test]
    fn credentials_are_removed_even_if_malformed() {
        assert_eq!(without_credentials("http://u:p/@#@a:1"), "http://a:1");
        assert_eq!(without_credentials("u:p@a:1"), "a:1");
        assert_eq!(without_credentials("http://a:1"), "http://a:1");
    }
}

//! Splits the URL of a member, as found in `Member.peer_urls`, into its parts.
//!
//! This module is for code that compares or resolves URLs which have already been validated. Validation is done by
//! three separate parsers, because etcd has different rules and messages for each kind of input:
//!
//! - `etched_cli::urls` parses flags, and rejects whatever Go's `net/url` rejects.
//! - `etched_transport` parses stored peer URLs, and accepts whatever some release of etcd can dial.
//! - `etched_client::endpoint` parses client endpoints, where the scheme is optional and a path is ignored.

/// The parts of `scheme://host:port`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberUrl<'a> {
    /// The scheme as written.
    pub scheme: &'a str,
    /// A name, or an IP address without brackets.
    pub host: &'a str,
    /// The port as written, which may be empty.
    pub port: &'a str,
}

impl<'a> MemberUrl<'a> {
    /// Returns None if the URL has no scheme, or no colon before a port.
    pub fn split(url: &'a str) -> Option<Self> {
        let (scheme, authority) = url.split_once("://")?;
        let (host, port) = authority.rsplit_once(':')?;
        Some(Self { scheme, host: host.trim_matches(['[', ']']), port })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_strips_ipv6_brackets_and_requires_port() {
        let expected = MemberUrl { scheme: "https", host: "::1", port: "2380" };
        assert_eq!(MemberUrl::split("https://[::1]:2380"), Some(expected));
        assert_eq!(MemberUrl::split("unix:///run/etcd"), None);
        assert_eq!(MemberUrl::split("a:2380"), None);
    }
}

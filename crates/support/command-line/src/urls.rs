//! Parses lists of URLs by the rules of etcd's flags, with the error texts of Go.
//!
//! Only the URLs that etcd accepts are valid: `http` and `https` with a host, a port and no path, and `unix` and
//! `unixs` with a path. The error messages are the same as Go's, because operators search for them.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

pub use etched_proto::url::Scheme;
use etched_proto::url::{UrlParts, split_host_port};

use crate::go_values::quote;
use crate::secrets::hide_credentials;

/// A URL that a server can listen on or advertise.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Url {
    /// The URL as Go prints it. This field comes first because it determines the sort order.
    text: String,
    scheme: Scheme,
    authority: String,
    path: String,
}

/// What is wrong with a URL, in etcd's or Go's words.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UrlError(String);

impl fmt::Display for UrlError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl std::error::Error for UrlError {}

impl Url {
    /// Parses a URL, ignoring surrounding whitespace.
    ///
    /// # Errors
    /// [`UrlError`] if etcd would reject the URL.
    pub fn parse(text: &str) -> Result<Self, UrlError> {
        with_safe_error(text, Self::parse_one)
    }

    fn parse_one(text: &str) -> Result<Self, UrlError> {
        let text = text.trim();
        let parts =
            split(text).map_err(|reason| UrlError(format!("parse {}: {reason}", quote(text))))?;
        let Some(scheme) = Scheme::parse(&parts.scheme) else {
            let scheme_error = "URL scheme must be http, https, unix, or unixs";
            return Err(UrlError(format!("{scheme_error}: {text}")));
        };
        if !scheme.is_unix() {
            if split_host_port(&parts.authority).is_none() {
                let form = "URL address does not have the form \"host:port\"";
                return Err(UrlError(format!("{form}: {text}")));
            }
            if !parts.path.is_empty() {
                return Err(UrlError(format!("URL must not contain a path: {text}")));
            }
        }
        let normalized = format!("{}:{}", parts.scheme, parts.after_scheme);
        Ok(Self { text: normalized, scheme, authority: parts.authority, path: parts.path })
    }

    /// The URLs of a comma-separated list, sorted by their text, without duplicates.
    ///
    /// # Errors
    /// [`UrlError`] for the first invalid URL.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, UrlError> {
        let mut urls: Vec<_> =
            with_safe_error(text, |text| text.split(',').map(Self::parse_one).collect())?;
        urls.sort();
        urls.dedup();
        Ok(urls)
    }

    /// The URL as text.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// The scheme.
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// Returns `host:port`, or for a unix URL the text between `//` and the path.
    pub fn authority(&self) -> &str {
        &self.authority
    }

    /// Returns the host without brackets, or the whole authority if it has no port, as in a unix URL.
    pub fn host(&self) -> &str {
        split_host_port(&self.authority).map_or(&self.authority, |(host, _)| host)
    }

    /// The port as written; may be empty.
    pub fn port(&self) -> &str {
        split_host_port(&self.authority).map_or("", |(_, port)| port)
    }

    /// The socket file of a unix URL: an absolute path, or a name in the working directory.
    pub fn socket_path(&self) -> Option<PathBuf> {
        self.scheme.is_unix().then(|| PathBuf::from(format!("{}{}", self.authority, self.path)))
    }

    /// Returns the socket address for an http or https URL whose host is an IP address or `localhost`.
    ///
    /// As in etcd, `localhost` means 127.0.0.1. An empty port lets the operating system choose one.
    pub fn bind_address(&self) -> Option<SocketAddr> {
        if self.scheme.is_unix() {
            return None;
        }
        let ip = match self.host() {
            "localhost" => IpAddr::V4(Ipv4Addr::LOCALHOST),
            host => host.parse().ok()?,
        };
        let port = if self.port().is_empty() { 0 } else { self.port().parse().ok()? };
        Some(SocketAddr::new(ip, port))
    }
}

impl fmt::Display for Url {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.text)
    }
}

/// Calls `parse`, and keeps credentials out of its error. The parser would quote a part of a malformed password.
pub fn with_safe_error<T>(
    text: &str,
    parse: impl Fn(&str) -> Result<T, UrlError>,
) -> Result<T, UrlError> {
    parse(text).map_err(|_| {
        let shown = hide_credentials(text);
        let invalid = || UrlError(format!("parse {}: net/url: invalid userinfo", quote(&shown)));
        parse(&shown).err().unwrap_or_else(invalid)
    })
}

/// Joins the URLs with commas.
pub fn join(urls: &[Url]) -> String {
    urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",")
}

struct Parts {
    scheme: String,
    after_scheme: String,
    authority: String,
    path: String,
}

/// Splits a URL into its generic components, checking them in the same order as Go.
fn split(text: &str) -> Result<Parts, String> {
    if text.bytes().any(|byte| byte < b' ' || byte == 0x7f) {
        return Err("net/url: invalid control character in URL".into());
    }
    let (scheme, rest) = split_scheme(text)?;
    let after_scheme = rest.to_owned();
    let rest = rest.split(['?', '#']).next().unwrap_or_default();
    if !rest.starts_with('/') && scheme.is_empty() {
        let segment = rest.split('/').next().unwrap_or_default();
        if segment.contains(':') {
            return Err("first path segment in URL cannot contain colon".into());
        }
    }
    let (host, path) = match rest.strip_prefix("//") {
        Some(rest) => {
            let parts = UrlParts::with_scheme(&scheme, rest);
            (parts.address, parts.path)
        }
        // `unix:name` has neither an authority nor a path. Go calls such a URL opaque.
        None if !rest.starts_with('/') && !scheme.is_empty() => ("", ""),
        None => ("", rest),
    };
    let authority = parse_host(&scheme, host)?;
    check_escapes(path, |_| true)?;
    let path = path.to_owned();
    Ok(Parts { scheme, after_scheme, authority, path })
}

fn split_scheme(text: &str) -> Result<(String, &str), String> {
    for (at, character) in text.char_indices() {
        match character {
            'a'..='z' | 'A'..='Z' => {}
            '0'..='9' | '+' | '-' | '.' if at > 0 => {}
            ':' if at == 0 => return Err("missing protocol scheme".into()),
            ':' => return Ok((text[..at].to_ascii_lowercase(), &text[at + 1..])),
            _ => break,
        }
    }
    Ok((String::new(), text))
}

/// Parses the host and port, and unescapes an IPv6 zone: `[fe80::1%25eth0]:2379` becomes `[fe80::1%eth0]:2379`.
fn parse_host(scheme: &str, host: &str) -> Result<String, String> {
    match host.rfind('[') {
        Some(0) => return parse_ip_literal(host),
        Some(_) => return Err("invalid IP-literal".into()),
        None => {}
    }
    let colon = if scheme.starts_with("http") { host.find(':') } else { host.rfind(':') };
    check_port(colon.map_or("", |at| &host[at..]))?;
    check_characters(host)?;
    Ok(host.to_owned())
}

/// Parses a bracketed address, which must be IPv6.
fn parse_ip_literal(host: &str) -> Result<String, String> {
    let end = host.rfind(']').ok_or("missing ']' in host")?;
    let address = &host[1..end];
    let port = &host[end + 1..];
    check_port(port)?;
    check_characters(address)?;
    let invalid = |reason: &str| {
        let address = quote(&address.replacen("%25", "%", 1));
        format!("invalid host: ParseAddr({address}): {reason}")
    };
    let (ip_text, zone) = match address.split_once("%25") {
        Some((_, "")) => return Err(invalid("zone must be a non-empty string")),
        Some((ip_text, zone)) => (ip_text, format!("%{zone}")),
        None => (address, String::new()),
    };
    match ip_text.parse() {
        Ok(IpAddr::V6(_)) => Ok(format!("[{ip_text}{zone}]{port}")),
        Ok(IpAddr::V4(_)) => Err("invalid IP-literal".into()),
        Err(_) => Err(invalid("unable to parse IP")),
    }
}

fn check_port(port: &str) -> Result<(), String> {
    let digits = port.strip_prefix(':').unwrap_or(port);
    let valid = port.is_empty() || port.starts_with(':');
    if !valid || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(format!("invalid port {} after host", quote(port)));
    }
    Ok(())
}

fn check_characters(host: &str) -> Result<(), String> {
    // In a host, only non-ASCII bytes and the `%` before an IPv6 zone may be escaped.
    check_escapes(host, |byte| byte >= 0x80 || byte == b'%')?;
    let allowed = |character: char| {
        !character.is_ascii()
            || character.is_ascii_alphanumeric()
            || "-_.~!$&'()*+,;=:[]<>\"%".contains(character)
    };
    match host.chars().find(|character| !allowed(*character)) {
        Some(invalid) => {
            Err(format!("invalid character {} in host name", quote(&invalid.to_string())))
        }
        None => Ok(()),
    }
}

fn check_escapes(text: &str, allowed: impl Fn(u8) -> bool) -> Result<(), String> {
    for (at, _) in text.match_indices('%') {
        let digits = text.get(at + 1..at + 3);
        let byte = digits.and_then(|digits| u8::from_str_radix(digits, 16).ok());
        if !byte.is_some_and(&allowed) {
            let end = (at..=at + 3).rev().find(|end| text.is_char_boundary(*end));
            let escape = &text[at..end.unwrap_or(at).min(text.len())];
            return Err(format!("invalid URL escape {}", quote(escape)));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(text: &str) -> String {
        Url::parse(text).unwrap_err().to_string()
    }

    #[test]
    fn invalid_url_errors_match_etcd_messages() {
        for (text, words) in [
            ("foo", "URL scheme must be http, https, unix, or unixs: foo"),
            ("", "URL scheme must be http, https, unix, or unixs: "),
            ("localhost:2379", "URL scheme must be http, https, unix, or unixs: localhost:2379"),
            ("http://foo", "URL address does not have the form \"host:port\": http://foo"),
            ("http://foo:1/x", "URL must not contain a path: http://foo:1/x"),
            (":2379", "parse \":2379\": missing protocol scheme"),
            (
                "127.0.0.1:2379",
                "parse \"127.0.0.1:2379\": first path segment in URL cannot contain colon",
            ),
            ("http://a b:1", "parse \"http://a b:1\": invalid character \" \" in host name"),
            ("http://a:b", "parse \"http://a:b\": invalid port \":b\" after host"),
            ("http://[::1", "parse \"http://[::1\": missing ']' in host"),
            ("http://[127.0.0.1]:1", "parse \"http://[127.0.0.1]:1\": invalid IP-literal"),
            ("http://a[::1]:1", "parse \"http://a[::1]:1\": invalid IP-literal"),
            (
                "http://[localhost]:1",
                "parse \"http://[localhost]:1\": invalid host: ParseAddr(\"localhost\"): unable to parse IP",
            ),
            ("http://%zz:1", "parse \"http://%zz:1\": invalid URL escape \"%zz\""),
            ("http://::1:2379", "parse \"http://::1:2379\": invalid port \"::1:2379\" after host"),
            ("http://a:1%", "parse \"http://a:1%\": invalid port \":1%\" after host"),
        ] {
            assert_eq!(refused(text), words, "{text}");
        }
    }

    #[test]
    fn url_is_split_into_host_and_port() {
        let url = Url::parse(" HTTP://[::1]:2379 ").unwrap();
        assert_eq!((url.host(), url.port(), url.as_str()), ("::1", "2379", "http://[::1]:2379"));
        assert_eq!(url.bind_address(), Some("[::1]:2379".parse().unwrap()));
        let zoned = Url::parse("http://[fe80::1%25eth0]:2379").unwrap();
        assert_eq!(
            (zoned.host(), zoned.as_str()),
            ("fe80::1%eth0", "http://[fe80::1%25eth0]:2379")
        );
        let local = Url::parse("http://localhost:2379").unwrap();
        assert_eq!(local.bind_address(), Some("127.0.0.1:2379".parse().unwrap()));
        assert_eq!(Url::parse("http://example.com:1").unwrap().bind_address(), None);
    }

    #[test]
    fn unix_url_has_a_socket_path() {
        let path = |text: &str| Url::parse(text).unwrap().socket_path();
        assert_eq!(path("unix:///run/etcd.sock"), Some(PathBuf::from("/run/etcd.sock")));
        assert_eq!(path("unix://localhost:2379"), Some(PathBuf::from("localhost:2379")));
        assert_eq!(path("http://localhost:2379"), None);
    }

    #[test]
    fn url_list_is_sorted_and_deduplicated() {
        let urls = Url::parse_list("http://b:1, http://a:1,http://b:1").unwrap();
        assert_eq!(join(&urls), "http://a:1,http://b:1");
        assert_eq!(
            Url::parse_list("http://a:1,").unwrap_err().to_string(),
            "URL scheme must be http, https, unix, or unixs: "
        );
    }
}

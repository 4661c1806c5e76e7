//! Parses peer URLs, and selects which of a peer's URLs to dial.
//!
//! The URLs in requests and the URLs of stored members use the same parser, so the transport can dial every URL that
//! [`peer_urls`] accepts. However, a stored URL is not necessarily one that `peer_urls` accepts: etcd and earlier
//! etched releases have stored other URLs, and those must not prevent startup.

use std::fmt;
use std::net::Ipv6Addr;

use etched_proto::url::{Scheme, UrlParts, split_host_port};
use http::HeaderValue;
use parking_lot::Mutex;

use crate::Error;

/// Maximum number of URLs dialed per peer. The rest are ignored.
const URLS_MAX: usize = 64;

/// Validates the peer URLs of a request, and returns them normalized and sorted. Returns `None` if any URL is invalid,
/// or if the list is empty.
pub fn peer_urls(texts: &[String]) -> Option<Vec<String>> {
    let validate = |text: &String| {
        PeerUrl::parse(text).ok().filter(PeerUrl::is_well_formed).map(|url| url.text)
    };
    let mut urls: Vec<String> = texts.iter().map(validate).collect::<Option<_>>()?;
    urls.sort();
    (!urls.is_empty()).then_some(urls)
}

/// An address of a peer: scheme, host and port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PeerUrl {
    text: String,
    pub(crate) secure: bool,
    pub(crate) address: Address,
    /// The URL's `host:port` as written, for the Host header.
    pub(crate) authority: HeaderValue,
}

/// The address to connect to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Address {
    /// `host` is a name, or an IP address without brackets.
    Tcp { host: String, port: u16 },
    /// The path of a Unix socket. In the URL, the path replaces the host and port.
    Unix(String),
    /// The peer has no valid URL, so each dial fails.
    Invalid,
}

impl fmt::Display for PeerUrl {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.text)
    }
}

impl PeerUrl {
    /// Parses any URL that some release of etcd can dial.
    ///
    /// # Errors
    /// [`Error::Url`], with etcd's message.
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let text = text.trim();
        let refuse = |reason: &str| Error::Url(format!("{reason}: {text}"));
        let UrlParts { scheme: name, rest, address, path } = UrlParts::split(text);
        let scheme = Scheme::parse(name)
            .ok_or_else(|| refuse("URL scheme must be http, https, unix, or unixs"))?;
        let secure = scheme.is_tls();
        let (authority, address) = if scheme.is_unix() {
            (rest, Address::Unix(rest.to_owned()))
        } else if path.is_empty() {
            let tcp = tcp_address(address, if secure { 443 } else { 80 })
                .ok_or_else(|| refuse(r#"URL address does not have the form "host:port""#))?;
            (address, tcp)
        } else {
            return Err(refuse("URL must not contain a path"));
        };
        if rest.contains(|character: char| character.is_ascii_control()) {
            return Err(refuse("invalid control character in URL"));
        }
        let authority =
            HeaderValue::from_str(authority).expect("a parsed authority has no control characters");
        Ok(Self {
            text: format!("{}://{rest}", name.to_ascii_lowercase()),
            secure,
            address,
            authority,
        })
    }

    /// Parses a list of URLs, and sorts it.
    ///
    /// # Errors
    /// [`Error::Url`]: a URL is invalid, or the list is empty or too long.
    pub(crate) fn parse_all<S: AsRef<str>>(urls: &[S]) -> Result<Vec<Self>, Error> {
        if urls.is_empty() || urls.len() > URLS_MAX {
            return Err(Error::Url("no valid URLs given".to_owned()));
        }
        let mut parsed: Vec<Self> =
            urls.iter().map(|url| Self::parse(url.as_ref())).collect::<Result<_, _>>()?;
        parsed.sort_by(|one, other| one.text.cmp(&other.text));
        Ok(parsed)
    }

    /// Parses the stored URLs of the member `id`, and skips invalid ones with a warning. The result is never empty. A
    /// member without a valid URL is an unreachable peer, until an operator updates or removes it.
    pub(crate) fn parse_stored<S: AsRef<str>>(id: u64, urls: &[S]) -> Vec<Self> {
        let mut parsed = Vec::new();
        for url in urls {
            match Self::parse(url.as_ref()) {
                Ok(url) => parsed.push(url),
                Err(error) => tracing::warn!(
                    "remote-peer-id" = %format!("{id:x}"),
                    %error,
                    "ignored an invalid peer URL; correct it with ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl member update \
                     {id:x} --peer-urls PEER_URL"
                ),
            }
        }
        parsed.sort_by(|one, other| one.text.cmp(&other.text));
        parsed.truncate(URLS_MAX);
        if parsed.is_empty() {
            parsed.push(Self {
                text: String::new(),
                secure: false,
                address: Address::Invalid,
                authority: HeaderValue::from_static(""),
            });
        }
        parsed
    }

    /// Whether a client request may store this URL in the membership. etcd members crash on a stored URL that Go's
    /// parser rejects, and that parser has become stricter over time. User information and queries are also rejected,
    /// because they have no effect.
    fn is_well_formed(&self) -> bool {
        let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"\"<>\\^`{|}".contains(&byte);
        if !self.text.bytes().all(is_allowed) {
            return false;
        }
        let Address::Tcp { host, .. } = &self.address else { return true };
        if self.text.contains(['@', '?', '#']) {
            return false;
        }
        if !self.authority.as_bytes().starts_with(b"[") {
            return !host.contains('%');
        }
        let has_valid_zone =
            !host.contains('%') || (self.text.contains("%25") && !host.ends_with('%'));
        has_valid_zone && self.host().parse::<Ipv6Addr>().is_ok()
    }

    /// Returns the host name against which the peer's certificate is verified.
    pub(crate) fn host(&self) -> &str {
        match &self.address {
            // Strips the IPv6 zone, which is not part of the address in a certificate.
            Address::Tcp { host, .. } => host.split('%').next().unwrap_or_default(),
            Address::Unix(path) => path.split(':').next().unwrap_or_default(),
            Address::Invalid => "",
        }
    }
}

/// Parses `host:port`. As in Go, an empty host is the local machine, and an empty port is the scheme's default.
fn tcp_address(authority: &str, default_port: u16) -> Option<Address> {
    let (host, port) = split_host_port(authority)?;
    let port = match port {
        "" => default_port,
        _ if port.starts_with('+') => return None,
        _ => port.parse().ok()?,
    };
    let host = match host {
        "" => "127.0.0.1".to_owned(),
        // In a URL, the `%` before an IPv6 zone is escaped.
        _ => host.replacen("%25", "%", 1),
    };
    Some(Address::Tcp { host, port })
}

/// Selects which of a peer's URLs to dial. The same URL is used until it fails, and then the next URL is selected.
pub(crate) struct Picker(Mutex<PickerState>);

struct PickerState {
    urls: Vec<PeerUrl>,
    at: usize,
}

impl Picker {
    /// `urls` must not be empty.
    pub(crate) fn new(urls: Vec<PeerUrl>) -> Self {
        Self(Mutex::new(PickerState { urls, at: 0 }))
    }

    pub(crate) fn update(&self, urls: Vec<PeerUrl>) {
        *self.0.lock() = PickerState { urls, at: 0 };
    }

    pub(crate) fn pick(&self) -> PeerUrl {
        let picked = self.0.lock();
        picked.urls[picked.at].clone()
    }

    /// Whether `predicate` holds for each URL.
    pub(crate) fn all(&self, predicate: impl Fn(&PeerUrl) -> bool) -> bool {
        self.0.lock().urls.iter().all(predicate)
    }

    /// Moves to the next URL after `url` has failed, unless another task has already done so.
    pub(crate) fn unreachable(&self, url: &PeerUrl) {
        let mut picked = self.0.lock();
        if picked.urls[picked.at] == *url {
            picked.at = (picked.at + 1) % picked.urls.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_urls_are_parsed_or_rejected_with_etcd_messages() {
        let tcp = |host: &str, port| Address::Tcp { host: host.to_owned(), port };
        for (text, secure, address) in [
            ("http://127.0.0.1:2380", false, tcp("127.0.0.1", 2380)),
            ("https://[::1]:2380", true, tcp("::1", 2380)),
            ("https://[fe80::1%25eth0]:2380", true, tcp("fe80::1%eth0", 2380)),
            (" http://a.example:1 ", false, tcp("a.example", 1)),
            ("unix://localhost:m1", false, Address::Unix("localhost:m1".to_owned())),
            ("HTTPS://a:1", true, tcp("a", 1)),
            ("http://:1", false, tcp("127.0.0.1", 1)),
            ("http://a:", false, tcp("a", 80)),
            ("https://a:", true, tcp("a", 443)),
            ("http://[a]:1", false, tcp("a", 1)),
            ("http://user:word@a:1?b=/#c", false, tcp("a", 1)),
            ("unixs://m1", true, Address::Unix("m1".to_owned())),
        ] {
            let url = PeerUrl::parse(text).unwrap();
            assert_eq!((url.secure, url.address), (secure, address), "{text}");
        }
        for (text, reason) in [
            ("127.0.0.1:2380", "URL scheme must be http, https, unix, or unixs"),
            ("ftp://127.0.0.1:2380", "URL scheme must be http, https, unix, or unixs"),
            ("http://127.0.0.1", r#"URL address does not have the form "host:port""#),
            ("http://::1:1", r#"URL address does not have the form "host:port""#),
            ("http://[::1:1", r#"URL address does not have the form "host:port""#),
            ("http://a:1?\0b", "invalid control character in URL"),
            ("http://a:70000", r#"URL address does not have the form "host:port""#),
            ("http://a:1/", "URL must not contain a path"),
            ("http://a:1\n", ""),
        ] {
            match PeerUrl::parse(text) {
                Ok(_) => assert!(reason.is_empty(), "{text}"),
                Err(error) => assert_eq!(error.to_string(), format!("{reason}: {text}")),
            }
        }
    }

    #[test]
    fn peer_urls_need_a_scheme_host_and_port_and_no_path() {
        let read = |urls: &[&str]| {
            peer_urls(&urls.iter().map(|url| (*url).to_owned()).collect::<Vec<_>>())
        };
        let sorted = ["http://a:1".to_owned(), "https://[::1]:2".to_owned()];
        assert_eq!(read(&["HTTPS://[::1]:2", " http://a:1 "]).as_deref(), Some(&sorted[..]));
        assert!(read(&["unix://x/y:1"]).is_some());
        assert!(read(&["http://[fe80::1%25eth0]:1"]).is_some());
        for bad in [
            "",
            "a:1",
            "ftp://a:1",
            "http://a",
            "http://a:1/",
            "http://a:1/path",
            "http://a:x",
            "http://a:+1",
            "http://a:65536",
            "http://a b:1",
            "http://a%b:1",
            "http://::1:2380",
            "http://u@a:1",
            "http://a:1?b",
            "http://[fe80::1%25]:1",
            "http://[fe80::1%eth0]:1",
            "http://[127.0.0.1]:1",
        ] {
            assert_eq!(read(&[bad]), None, "{bad}");
            assert_eq!(read(&["http://a:1", bad]), None, "{bad}");
        }
        assert_eq!(read(&[]), None);
    }

    #[test]
    fn invalid_stored_urls_are_skipped() {
        let valid = PeerUrl::parse("http://a:1").unwrap();
        assert_eq!(PeerUrl::parse_stored(1, &["http://a:238000", "http://a:1", ""]), [valid]);
        assert_eq!(PeerUrl::parse_stored(1, &["http://a:1"; URLS_MAX + 1]).len(), URLS_MAX);
        for urls in [&[][..], &["http://a:238000"]] {
            assert_eq!(PeerUrl::parse_stored(1, urls)[0].address, Address::Invalid);
        }
    }

    #[test]
    fn picker_advances_once_per_failed_url() {
        let urls = PeerUrl::parse_all(&["http://a:1", "http://b:1"]).unwrap();
        let picker = Picker::new(urls.clone());
        picker.unreachable(&urls[0]);
        picker.unreachable(&urls[0]);
        assert_eq!(picker.pick(), urls[1]);
        picker.unreachable(&urls[1]);
        assert_eq!(picker.pick(), urls[0]);
        picker.update(urls[1..].to_vec());
        assert_eq!(picker.pick(), urls[1]);
    }
}

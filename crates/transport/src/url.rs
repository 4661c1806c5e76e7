//! The addresses of a peer, and the choice among them.

use std::fmt;

use http::HeaderValue;
use parking_lot::Mutex;

use crate::Error;

/// Addresses of one peer. More are refused.
const URLS_MAX: usize = 64;

/// An address of a peer: scheme, host and port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PeerUrl {
    text: String,
    pub(crate) secure: bool,
    pub(crate) address: Address,
    /// `host:port` as the URL has it, for the Host header.
    pub(crate) authority: HeaderValue,
}

/// The address to connect to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Address {
    /// `host` is a name, or an IP address without brackets.
    Tcp { host: String, port: u16 },
    /// A path. In the URL it takes the place of host and port.
    Unix(String),
}

impl fmt::Display for PeerUrl {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.text)
    }
}

impl PeerUrl {
    /// # Errors
    /// [`Error::Url`] in etcd's words.
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let text = text.trim();
        let refuse = |reason: &str| Error::Url(format!("{reason}: {text}"));
        let (scheme, rest) = text.split_once("://").unwrap_or(("", text));
        let (secure, unix) = match scheme {
            "http" => (false, false),
            "https" => (true, false),
            "unix" => (false, true),
            "unixs" => (true, true),
            _ => return Err(refuse("URL scheme must be http, https, unix, or unixs")),
        };
        let authority = HeaderValue::from_str(rest).map_err(|_| refuse("URL is no URL"))?;
        let address = if unix {
            Address::Unix(rest.to_owned())
        } else if rest.contains(['/', '?', '#', '@']) {
            return Err(refuse("URL must not contain a path"));
        } else {
            let (host, port) = host_and_port(rest)
                .ok_or_else(|| refuse(r#"URL address does not have the form "host:port""#))?;
            // In a URL the sign before an address's zone is escaped.
            Address::Tcp { host: host.replacen("%25", "%", 1), port }
        };
        Ok(Self { text: text.to_owned(), secure, address, authority })
    }

    /// All of a member's addresses, in order.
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

    /// The name that a certificate must be for.
    pub(crate) fn host(&self) -> &str {
        match &self.address {
            // Strips the IPv6 zone, which is not part of the address in a certificate.
            Address::Tcp { host, .. } => host.split('%').next().unwrap_or_default(),
            Address::Unix(path) => path.split(':').next().unwrap_or_default(),
        }
    }
}

/// Takes brackets off an IPv6 address.
fn host_and_port(text: &str) -> Option<(&str, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let port = port.parse().ok()?;
    match host.strip_prefix('[') {
        Some(rest) => Some((rest.strip_suffix(']')?, port)),
        None if host.is_empty() || host.contains(':') => None,
        None => Some((host, port)),
    }
}

/// Picks one of a peer's URLs: the same until it fails, then the next.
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

    /// Goes on to the next URL, unless another task already did.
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
    fn addresses_are_taken_apart_and_others_refused_in_etcds_words() {
        let tcp = |host: &str, port| Address::Tcp { host: host.to_owned(), port };
        for (text, secure, address) in [
            ("http://127.0.0.1:2380", false, tcp("127.0.0.1", 2380)),
            ("https://[::1]:2380", true, tcp("::1", 2380)),
            ("https://[fe80::1%25eth0]:2380", true, tcp("fe80::1%eth0", 2380)),
            (" http://a.example:1 ", false, tcp("a.example", 1)),
            ("unix://localhost:m1", false, Address::Unix("localhost:m1".to_owned())),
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
            ("http://:1", r#"URL address does not have the form "host:port""#),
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
    fn a_failed_address_is_left_for_the_next_once() {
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

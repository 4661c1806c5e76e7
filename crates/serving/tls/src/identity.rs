//! The names in a certificate, and their comparison with a host name.

use std::net::IpAddr;

use rustls::pki_types::CertificateDer;

use crate::Error;
use crate::x509::certificate::Certificate;

/// Names of one certificate.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Identity {
    /// The subject's last common name; empty when there is none.
    pub common_name: String,
    /// The DNS names among the subject alternative names.
    pub dns_names: Vec<String>,
    /// The IP addresses among the subject alternative names.
    pub ip_addresses: Vec<IpAddr>,
}

impl Identity {
    /// The names in a certificate.
    ///
    /// # Errors
    /// [`Error::Malformed`].
    pub fn from_der(certificate: &CertificateDer<'_>) -> Result<Self, Error> {
        let parsed = Certificate::parse(certificate).map_err(|_| Error::Malformed)?;
        let names = parsed.extensions.names;
        Ok(Self {
            common_name: parsed.common_name,
            dns_names: names.dns.into_iter().map(str::to_owned).collect(),
            ip_addresses: names.addresses,
        })
    }

    /// Whether the certificate is valid for `host`, which is a host name or an IP address. As in Go, the common name is
    /// ignored.
    pub fn matches_host(&self, host: &str) -> bool {
        let unbracketed =
            host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
        if let Ok(address) = unbracketed.parse::<IpAddr>() {
            return self
                .ip_addresses
                .iter()
                .any(|listed| listed.to_canonical() == address.to_canonical());
        }
        let host = host.to_ascii_lowercase();
        self.dns_names.iter().any(|pattern| {
            if is_host_name(&host, false) && is_host_name(pattern, true) {
                matches(&pattern.to_ascii_lowercase(), &host)
            } else {
                // Invalid host names are compared literally, so that unusual private names still work.
                !matches!(&*host, "" | ".") && *pattern.to_ascii_lowercase() == host
            }
        })
    }
}

/// Whether `host` matches `pattern`, compared label by label. A `*` in the pattern matches the entire first label.
fn matches(pattern: &str, host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);
    if pattern.is_empty() || host.is_empty() {
        return false;
    }
    let mut pattern = pattern.split('.');
    let mut host = host.split('.');
    let mut first = true;
    loop {
        match (pattern.next(), host.next()) {
            (None, None) => return true,
            (Some("*"), Some(_)) if first => {}
            (Some(expected), Some(label)) if expected == label => {}
            _ => return false,
        }
        first = false;
    }
}

/// Whether `name` is a valid host name: non-empty labels of letters, digits, underscores and non-leading hyphens. A
/// pattern may start with a `*` label, and a host may end with a dot.
fn is_host_name(name: &str, pattern: bool) -> bool {
    let name = if pattern { name } else { name.strip_suffix('.').unwrap_or(name) };
    if name.is_empty() || name == "*" {
        return false;
    }
    name.split('.').enumerate().all(|(at, label)| {
        let inner = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
        (pattern && at == 0 && label == "*")
            || (!label.is_empty() && !label.starts_with('-') && label.bytes().all(inner))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names_match(names: &[&str], host: &str) -> bool {
        let mut identity = Identity::default();
        for name in names {
            match name.parse() {
                Ok(address) => identity.ip_addresses.push(address),
                Err(_) => identity.dns_names.push((*name).to_owned()),
            }
        }
        identity.matches_host(host)
    }

    #[test]
    fn hostname_is_matched_by_label_ignoring_case() {
        assert!(names_match(&["A.example"], "a.EXAMPLE"));
        assert!(names_match(&["a.example"], "a.example."));
        assert!(!names_match(&["a.example"], "b.a.example"));
        assert!(!names_match(&["a.example"], ""));
    }

    #[test]
    fn wildcard_matches_only_the_first_label() {
        assert!(names_match(&["*.example"], "a.example"));
        assert!(!names_match(&["*.example"], "b.a.example"));
        assert!(!names_match(&["*.example"], "example"));
        assert!(!names_match(&["a.*.example"], "a.b.example"));
        assert!(!names_match(&["*"], "example"));
    }

    #[test]
    fn ip_address_matches_only_ip_sans() {
        assert!(names_match(&["127.0.0.1"], "127.0.0.1"));
        assert!(names_match(&["::1"], "[::1]"));
        assert!(names_match(&["127.0.0.1"], "::ffff:127.0.0.1"));
        assert!(!names_match(&["*.0.0.1"], "127.0.0.1"));
    }
}

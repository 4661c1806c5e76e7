//! The endpoints, credentials and timeouts of a client. The settings are those of etcdctl.

use std::fmt;
use std::time::Duration;

use etched_tls::TlsInfo;

use crate::endpoint::Endpoint;

/// The endpoints of a cluster, and the credentials for it.
#[derive(Clone, Default)]
pub struct ClientConfig {
    /// Addresses of members. One is enough.
    pub endpoints: Vec<String>,
    /// Certificate, key and CA of the client.
    pub tls: TlsInfo,
    /// Whether to skip verification of the server's certificate.
    pub skip_verify: bool,
    /// Whether to use TLS even if no certificate or CA is configured, like etcdctl's `--insecure-transport=false`.
    pub needs_tls: bool,
    /// Name and password of a user.
    pub user: Option<(String, String)>,
    pub timeouts: Timeouts,
}

/// Time limits. The defaults are longer than etcdctl's, because these clients run unattended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// Timeout for connecting, including the TLS handshake.
    pub dial: Duration,
    /// Timeout for a short request. With `None`, the code that sends the request chooses a default.
    pub command: Option<Duration>,
    /// Pause between two pings. etcd disconnects clients that ping more often than every 5 s.
    pub keepalive: Duration,
    /// Timeout for a ping response. It is long because the thread that handles pings may be blocked while it writes
    /// downloaded data to disk.
    pub keepalive_timeout: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            dial: Duration::from_secs(5),
            command: None,
            keepalive: Duration::from_secs(10),
            keepalive_timeout: Duration::from_secs(30),
        }
    }
}

impl ClientConfig {
    /// Whether an endpoint without a scheme uses TLS. It does if any TLS option is set, or another endpoint uses TLS.
    pub(crate) fn is_secure(&self) -> bool {
        let has_tls = |endpoint: &String| Endpoint::parse(endpoint, false).secure;
        self.tls != TlsInfo::default()
            || self.skip_verify
            || self.needs_tls
            || self.endpoints.iter().any(has_tls)
    }
}

impl fmt::Debug for ClientConfig {
    /// Leaves out the password.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("ClientConfig").field("endpoints", &self.endpoints).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_tls_setting_enables_tls() {
        let ca = TlsInfo { trusted_ca_file: Some("ca".into()), ..TlsInfo::default() };
        let cert = TlsInfo { cert_file: Some("cert".into()), ..TlsInfo::default() };
        assert!(!ClientConfig::default().is_secure());
        for access in [
            ClientConfig { tls: ca, ..ClientConfig::default() },
            ClientConfig { tls: cert, ..ClientConfig::default() },
            ClientConfig { skip_verify: true, ..ClientConfig::default() },
            ClientConfig { needs_tls: true, ..ClientConfig::default() },
            ClientConfig {
                endpoints: vec!["HTTPS://a:1".into(), "b:1".into()],
                ..ClientConfig::default()
            },
        ] {
            assert!(access.is_secure());
        }
    }
}

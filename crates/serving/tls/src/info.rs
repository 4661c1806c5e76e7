//! The TLS files and settings of one side of a connection, corresponding to etcd's flags.

use std::fmt;
use std::path::{Path, PathBuf};

use crate::Error;

/// A TLS version that etcd knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// TLS 1.2.
    Tls12,
    /// TLS 1.3.
    Tls13,
}

/// The TLS files and settings of a server or client. The default value configures no TLS.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TlsInfo {
    /// The certificate chain that the server presents, as PEM.
    pub cert_file: Option<PathBuf>,
    /// The key of `cert_file`, as PEM in PKCS #1, PKCS #8 or SEC 1.
    pub key_file: Option<PathBuf>,
    /// The certificate chain for outgoing connections. None uses `cert_file`.
    pub client_cert_file: Option<PathBuf>,
    /// The key of `client_cert_file`.
    pub client_key_file: Option<PathBuf>,
    /// The trusted CAs, as PEM. If this is set, a client must present a certificate, regardless of `client_cert_auth`.
    pub trusted_ca_file: Option<PathBuf>,
    /// Requires clients to present a certificate. Its common name may identify a user.
    pub client_cert_auth: bool,
    /// The certificate revocation list, as DER or PEM. As in etcd, only serial numbers are compared, not issuers.
    pub crl_file: Option<PathBuf>,
    /// A client certificate must have one of these common names. An empty list allows any.
    pub allowed_cn: Vec<String>,
    /// A client certificate must be valid for one of these host names. An empty list allows any.
    pub allowed_hostname: Vec<String>,
    /// The allowed TLS 1.2 cipher suites, by their Go names. An empty list allows all. TLS 1.3 suites are always
    /// enabled.
    pub cipher_suites: Vec<String>,
    /// The minimum version. `None` means TLS 1.2.
    pub min_version: Option<Version>,
    /// The maximum version. `None` means the newest supported.
    pub max_version: Option<Version>,
    /// Disables the check that the names in a client's certificate match the client's address.
    pub skip_client_san_verification: bool,
}

impl TlsInfo {
    /// Whether neither a certificate nor a key is configured.
    pub fn is_empty(&self) -> bool {
        self.cert_file.is_none() && self.key_file.is_none()
    }

    /// The server's certificate and key.
    pub(crate) fn pair(&self) -> Result<(&Path, &Path), Error> {
        match (&self.cert_file, &self.key_file) {
            (Some(cert), Some(key)) => Ok((cert, key)),
            (cert, key) => {
                Err(Error::HalfPair { key: display_path(key), cert: display_path(cert) })
            }
        }
    }

    /// Returns the separate certificate and key for dialing, if configured.
    pub(crate) fn client_pair(&self) -> Result<Option<(&Path, &Path)>, Error> {
        match (&self.client_cert_file, &self.client_key_file) {
            (Some(cert), Some(key)) => Ok(Some((cert, key))),
            (None, None) => Ok(None),
            (cert, key) => {
                Err(Error::HalfClientPair { key: display_path(key), cert: display_path(cert) })
            }
        }
    }

    /// Whether clients must present a certificate.
    pub(crate) fn requires_client_cert(&self) -> bool {
        self.client_cert_auth || self.trusted_ca_file.is_some()
    }
}

impl fmt::Display for TlsInfo {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cert = display_path(&self.cert_file);
        let key = display_path(&self.key_file);
        write!(
            out,
            "cert = {cert}, key = {key}, client-cert={}, ",
            display_path(&self.client_cert_file)
        )?;
        write!(out, "client-key={}, ", display_path(&self.client_key_file))?;
        write!(out, "trusted-ca = {}, ", display_path(&self.trusted_ca_file))?;
        write!(out, "client-cert-auth = {}, ", self.client_cert_auth)?;
        write!(out, "crl-file = {}", display_path(&self.crl_file))
    }
}

fn display_path(path: &Option<PathBuf>) -> String {
    path.as_ref().map(|path| path.display().to_string()).unwrap_or_default()
}

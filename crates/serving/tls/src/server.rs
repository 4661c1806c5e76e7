//! The server side: builds the configuration for each handshake from the current certificate files.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use etched_system::FileThread;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::server::{NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::{NamedGroup, ServerConfig, SupportedProtocolVersion};

use crate::chain::Purpose;
use crate::credentials::{Credentials, Expected};
use crate::expiry::{CallerCertificates, Expiry, Presence, Report};
use crate::presented::{Presented, PresentedChains};
use crate::reloadable::locked;
use crate::revocation::{Connections, Revoked};
use crate::verifier::{AllowedNames, ClientVerifier};
use crate::{Error, Hello, TlsInfo, files, hello, suites};

/// The certificate and TLS settings for accepting connections.
#[derive(Debug)]
pub struct Server {
    info: TlsInfo,
    provider: Arc<CryptoProvider>,
    versions: Vec<&'static SupportedProtocolVersion>,
    current: Mutex<FileThread<LoadedConfig>>,
    callers: Mutex<CallerCertificates>,
    connections: Connections,
    presented: Arc<PresentedChains>,
}

/// The state that was last loaded from the files.
#[derive(Clone)]
struct LoadedConfig {
    credentials: Credentials,
    config: Arc<ServerConfig>,
    /// Whether the configuration must be rebuilt from the files.
    is_outdated: bool,
    /// When the last check of the files began.
    checked_at: Option<Instant>,
}

impl LoadedConfig {
    fn refresh(&mut self) {
        self.checked_at = Some(Instant::now());
        self.is_outdated |= self.credentials.refresh();
    }
}

impl std::fmt::Debug for LoadedConfig {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("LoadedConfig")
    }
}

impl Server {
    /// Reads all files.
    ///
    /// # Errors
    /// [`Error`]: conflicting settings, or the first file that cannot be used. An unreadable CRL is not an error: as in
    /// etcd, every certificate is refused until the CRL can be read.
    pub fn new(info: TlsInfo) -> Result<Self, Error> {
        let pair = Some(info.pair()?);
        let provider = suites::provider(&info)?;
        if let Some((cert, key)) = info.client_pair()? {
            files::load_key_pair(cert, key, &provider)?;
        }
        if !info.allowed_cn.is_empty() && !info.allowed_hostname.is_empty() {
            let cns = info.allowed_cn.clone();
            let hostnames = info.allowed_hostname.clone();
            return Err(Error::AllowedTwice { cns, hostnames });
        }
        if info.client_cert_auth && info.trusted_ca_file.is_none() {
            tracing::warn!(
                "client certificates are asked for, but there is no CA file: none is taken"
            );
        }
        let versions = suites::versions(&info);
        let trusted = info.trusted_ca_file.as_deref();
        let credentials = Credentials::new(&info, pair, trusted, Purpose::Server, &provider)?;
        credentials.log_faults();
        let connections = credentials.connections();
        let config = build(&info, &provider, &versions, &credentials, None)?;
        let presented = PresentedChains::new(
            credentials.roots().cloned().unwrap_or_default(),
            provider.signature_verification_algorithms.all,
        );
        let loaded = LoadedConfig { credentials, config, is_outdated: false, checked_at: None };
        let current = Mutex::new(files::thread(loaded));
        let callers = Mutex::default();
        Ok(Self { info, provider, versions, current, callers, connections, presented })
    }

    /// Adds the requirements in `expected` to the checks for renewed certificate files.
    #[must_use]
    pub fn with_renewal_checks(self, expected: Expected) -> Self {
        locked(&self.current).value.credentials.rules.expected = expected;
        self
    }

    /// Returns the configuration for a new handshake. Checks the metadata of the files, and rebuilds the configuration
    /// if a file has changed.
    pub fn config(&self) -> Arc<ServerConfig> {
        let mut thread = locked(&self.current);
        let current = thread.update(LoadedConfig::refresh);
        if std::mem::take(&mut current.is_outdated) {
            *locked(&self.presented.roots) =
                current.credentials.roots().cloned().unwrap_or_default();
            match build(&self.info, &self.provider, &self.versions, &current.credentials, None) {
                Ok(config) => current.config = config,
                Err(error) => tracing::error!(%error, "failed to use reloaded TLS files"),
            }
        }
        Arc::clone(&current.config)
    }

    /// Like [`Self::config`], for a client whose `hello` contains a server name that must be hidden from rustls.
    ///
    /// # Errors
    /// rustls rejects the configuration. This does not depend on the client.
    pub fn config_for(&self, hello: &Arc<Hello>) -> Result<Arc<ServerConfig>, Error> {
        self.handshake_config(&[], Some(hello), Instant::now())
    }

    /// Returns the configuration for a client that offers these key exchange `groups`. `hello` is given if its server
    /// name must be hidden from rustls. The result reflects every change that was made to the files before
    /// `received_at`, so clients that have waited together share one check of the files.
    ///
    /// # Errors
    /// rustls rejects the configuration. This does not depend on the client.
    pub fn handshake_config(
        &self,
        groups: &[NamedGroup],
        hello: Option<&Arc<Hello>>,
        received_at: Instant,
    ) -> Result<Arc<ServerConfig>, Error> {
        let checked_at = locked(&self.current).value.checked_at;
        if checked_at.is_none_or(|checked_at| checked_at <= received_at) {
            self.config();
        }
        let mut provider = match hello {
            Some(_) => hello::provider(&self.provider),
            None => CryptoProvider::clone(&self.provider),
        };
        suites::follow_client_preference(&mut provider, groups);
        let current = &locked(&self.current).value;
        build(&self.info, &Arc::new(provider), &self.versions, &current.credentials, hello)
    }

    /// Returns the earliest expiry in the server's certificate chain, in seconds since the Unix epoch.
    pub fn expiry(&self) -> Option<i64> {
        self.report().own.map(|expiry| expiry.time)
    }

    /// Remembers the certificate of an accepted caller, for [`Self::report`].
    pub fn note_caller(&self, certificate: &CertificateDer<'_>, from: Option<IpAddr>) -> Presence {
        Expiry::from_der(certificate)
            .map(|expiry| locked(&self.callers).insert(expiry, from))
            .unwrap_or_default()
    }

    /// Keeps the `chain` that an accepted client has sent, until the result is dropped. Returns `None` if it is empty.
    pub fn keep_presented(&self, chain: &[CertificateDer<'static>]) -> Option<Arc<Presented>> {
        self.presented.add(chain)
    }

    /// Returns a future that completes when the CRL revokes a certificate in `chain`, which a client has sent. The CRL
    /// is reloaded only by handshakes, [`Self::config`] and [`Self::report`].
    pub fn until_revoked(&self, chain: &[CertificateDer<'_>]) -> Revoked {
        self.connections.watch(chain)
    }

    /// Reads changed files, and returns the state of the certificates.
    pub fn report(&self) -> Report {
        self.config();
        let callers = locked(&self.callers).near_expiry();
        Report { callers, ..locked(&self.current).value.credentials.report() }
    }

    /// Returns the settings that the server was created with.
    pub fn info(&self) -> &TlsInfo {
        &self.info
    }
}

fn build(
    info: &TlsInfo,
    provider: &Arc<CryptoProvider>,
    versions: &[&'static SupportedProtocolVersion],
    credentials: &Credentials,
    hello: Option<&Arc<Hello>>,
) -> Result<Arc<ServerConfig>, Error> {
    let builder = ServerConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(versions)?;
    let verifier: Arc<dyn rustls::server::danger::ClientCertVerifier> =
        if info.requires_client_cert() {
            Arc::new(ClientVerifier {
                roots: credentials.roots().cloned().unwrap_or_default(),
                revocation: credentials.revocation(),
                allowed: AllowedNames::new(info),
                algorithms: provider.signature_verification_algorithms,
                hello: hello.cloned(),
            })
        } else {
            WebPkiClientVerifier::no_client_auth()
        };
    let key = credentials.certified_key().expect("a server always has a certificate");
    let resolver: Arc<dyn ResolvesServerCert> = Arc::new(SingleCertAndKey::from(Arc::clone(key)));
    let mut config = builder.with_client_cert_verifier(verifier).with_cert_resolver(resolver);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    // A resumed session would not be verified against the current CAs and CRL.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

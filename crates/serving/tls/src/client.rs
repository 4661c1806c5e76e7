//! The client side: verifies that a server is another member, using the current certificate files.
//!
//! The server's certificate must have a valid [`chain`] and be valid for the host in the URL. As in etcd, a list of
//! allowed names applies to servers too. Unlike in etcd, so does the CRL: a member also sends and receives data on the
//! connections that it accepts.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use etched_system::FileThread;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::SingleCertAndKey;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error as RustlsError, SignatureScheme,
    SupportedProtocolVersion,
};

use crate::chain::{self, Purpose};
use crate::credentials::{Credentials, Expected};
use crate::reloadable::{Reloadable, locked};
use crate::revocation::{Connections, Revocation, Revoked};
use crate::roots::Roots;
use crate::verifier::AllowedNames;
use crate::{Error, Identity, Report, TlsInfo, files, go_errors, handshake, suites, system_roots};

/// The TLS settings for outgoing connections: the client certificate, and the rules for verifying servers.
#[derive(Debug)]
pub struct Client {
    /// The locations of the system CAs, if they are trusted.
    system: Option<Vec<PathBuf>>,
    /// The name against which server certificates are verified. None means the host in the URL.
    server_name: Option<ServerName<'static>>,
    allowed: AllowedNames,
    provider: Arc<CryptoProvider>,
    versions: Vec<&'static SupportedProtocolVersion>,
    current: Mutex<FileThread<LoadedConfig>>,
    connections: Connections,
}

/// The state that was last loaded from the files.
#[derive(Clone)]
struct LoadedConfig {
    credentials: Credentials,
    /// The system CAs. They are not loaded until the first TLS connection, because there are many of them.
    system: Option<Reloadable<Arc<Roots>>>,
    /// None if the configuration must be rebuilt from the files.
    config: Option<Arc<ClientConfig>>,
}

impl LoadedConfig {
    /// Reloads the files that have changed. If `search_paths` is given, also reloads the system CAs from those paths.
    fn refresh(&mut self, search_paths: Option<&[PathBuf]>) {
        let mut changed = self.credentials.refresh();
        if let (Some(search_paths), Some(roots)) = (search_paths, &mut self.system) {
            changed |= roots.refresh(|| Ok(Arc::new(system_roots::load(search_paths))));
        }
        if changed {
            self.config = None;
        }
    }
}

impl std::fmt::Debug for LoadedConfig {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("LoadedConfig")
    }
}

impl Client {
    /// Reads all files. With `skip_verify`, the chain and host name of a server are not verified: as in etcd, members
    /// with generated certificates cannot know each other's certificates.
    ///
    /// # Errors
    /// [`Error`]: the first file that cannot be used.
    pub fn new(info: &TlsInfo, skip_verify: bool) -> Result<Self, Error> {
        let provider = suites::provider(info)?;
        let key_pair = match info.client_pair()? {
            Some(pair) => Some(pair),
            None if info.is_empty() => None,
            None => Some(info.pair()?),
        };
        let trusted = info.trusted_ca_file.as_deref().filter(|_| !skip_verify);
        let system = (trusted.is_none() && !skip_verify).then(system_roots::search_paths);
        let credentials = Credentials::new(info, key_pair, trusted, Purpose::Client, &provider)?;
        credentials.log_skipped();
        let connections = credentials.connections();
        let allowed = AllowedNames::new(info);
        let versions = suites::versions(info);
        // Reject incompatible versions and cipher suites now rather than at the first connection.
        ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&versions)?;
        let loaded = LoadedConfig { credentials, system: None, config: None };
        let current = Mutex::new(files::thread(loaded));
        Ok(Self { system, server_name: None, allowed, provider, versions, current, connections })
    }

    /// Adds the requirements in `expected` to the checks for renewed certificate files.
    #[must_use]
    pub fn with_renewal_checks(self, expected: Expected) -> Self {
        locked(&self.current).value.credentials.rules.expected = expected;
        self
    }

    /// Verifies server certificates against `name` instead of the host in the URL.
    ///
    /// # Errors
    /// [`Error`] if `name` is not a valid server name.
    pub fn with_server_name(mut self, name: &str) -> Result<Self, Error> {
        let invalid = |error| RustlsError::General(format!("server name {name:?}: {error}"));
        let name = ServerName::try_from(name.trim_end_matches('.').to_owned());
        self.server_name = Some(name.map_err(invalid)?);
        locked(&self.current).value.config = None;
        Ok(self)
    }

    /// Returns a future that completes when the CRL revokes a certificate in `chain`, which a server has sent. The CRL
    /// is reloaded only by [`Self::config`] and [`Self::report`].
    pub fn until_revoked(&self, chain: &[CertificateDer<'_>]) -> Revoked {
        self.connections.watch(chain)
    }

    /// Describes the parts of the files that are skipped, for tools that have no log.
    pub fn skipped_parts(&self) -> Vec<String> {
        locked(&self.current).value.credentials.describe_skipped()
    }

    /// Reads changed files, and returns the state of the certificates.
    pub fn report(&self) -> Report {
        locked(&self.current).update(|loaded| loaded.refresh(None)).credentials.report()
    }

    /// Returns the configuration for a new connection.
    ///
    /// # Errors
    /// The files have changed, and no valid configuration can be built from them.
    pub fn config(&self) -> Result<Arc<ClientConfig>, Error> {
        let mut thread = locked(&self.current);
        let search_paths = self.system.clone();
        let current = thread.update(move |loaded| loaded.refresh(search_paths.as_deref()));
        // The first load has no previous value to fall back on, so it has no timeout.
        if let (Some(search_paths), None) = (&self.system, &current.system) {
            let paths: Vec<_> = search_paths.iter().map(PathBuf::as_path).collect();
            let load = || Ok(Arc::new(system_roots::load(search_paths)));
            current.system = Some(Reloadable::new(&paths, load)?);
        }
        let config = match current.config.take() {
            Some(config) => config,
            None => self.build(current)?,
        };
        Ok(Arc::clone(current.config.insert(config)))
    }

    fn build(&self, current: &LoadedConfig) -> Result<Arc<ClientConfig>, Error> {
        let system = current.system.as_ref().map(Reloadable::value);
        let verifier = ServerVerifier {
            roots: current.credentials.roots().or(system).cloned(),
            server_name: self.server_name.clone(),
            allowed: self.allowed.clone(),
            revocation: current.credentials.revocation(),
            provider: Arc::clone(&self.provider),
        };
        let builder = ClientConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_protocol_versions(&self.versions)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match current.credentials.certified_key().cloned() {
            Some(key_pair) => {
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key_pair)))
            }
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        // A resumed session would not be verified against the current CAs.
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }
}

#[derive(Debug)]
struct ServerVerifier {
    /// The trusted CAs. If this is `None`, neither the chain nor the host name is verified.
    roots: Option<Arc<Roots>>,
    /// Overrides the host in the URL.
    server_name: Option<ServerName<'static>>,
    allowed: AllowedNames,
    revocation: Revocation,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, RustlsError> {
        self.allowed.check(end_entity)?;
        self.revocation.check(end_entity, intermediates)?;
        let server_name = self.server_name.as_ref().unwrap_or(server_name);
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let algorithms = self.provider.signature_verification_algorithms.all;
        chain::verify(roots, end_entity, intermediates, Purpose::Server, algorithms, now)
            .map_err(|reason| go_errors::to_rustls_error(reason, now))?;
        let names = Identity::from_der(end_entity).map_err(|_| CertificateError::BadEncoding)?;
        if !names.matches_host(&server_name.to_str()) {
            return Err(go_errors::wrong_host(server_name, &names.dns_names, &names.ip_addresses));
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        let algorithms = &self.provider.signature_verification_algorithms;
        handshake::verify_tls12(message, cert, dss, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        let algorithms = &self.provider.signature_verification_algorithms;
        handshake::verify_tls13(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

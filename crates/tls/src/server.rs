//! The accepting side: the rules for each handshake, with the current files.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use rustls::crypto::CryptoProvider;
use rustls::pki_types::UnixTime;
use rustls::server::{NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ServerConfig, SupportedProtocolVersion};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::reloadable::Reloadable;
use crate::revoked::Revoked;
use crate::roots::Roots;
use crate::verifier::{Allowed, Revocation, Verifier};
use crate::{Error, Hello, TlsInfo, files, go_errors, hello, suites, verifier};

/// One side's certificate and rules.
#[derive(Debug)]
pub struct Server {
    info: TlsInfo,
    provider: Arc<CryptoProvider>,
    versions: Vec<&'static SupportedProtocolVersion>,
    current: Mutex<Current>,
}

/// What the files say now.
struct Current {
    pair: Reloadable<Pair>,
    roots: Option<Reloadable<Arc<Roots>>>,
    revoked: Option<Reloadable<Option<Arc<Revoked>>>>,
    config: Arc<ServerConfig>,
}

impl std::fmt::Debug for Current {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("Current")
    }
}

/// A chain with its key; the chain tells it from another.
#[derive(Clone)]
pub(crate) struct Pair(pub(crate) Arc<CertifiedKey>);

impl PartialEq for Pair {
    fn eq(&self, other: &Self) -> bool {
        self.0.cert == other.0.cert
    }
}

impl Server {
    /// Reads all files.
    ///
    /// # Errors
    /// [`Error`]: what does not fit together, or the first file that cannot be used. A CRL that cannot be read is
    /// none: every certificate is refused until it can be, as in etcd.
    pub fn new(info: TlsInfo) -> Result<Self, Error> {
        let (cert, key) = info.pair()?;
        let provider = suites::provider(&info)?;
        if let Some((cert, key)) = info.client_pair()? {
            files::pair(cert, key, &provider)?;
        }
        if !info.allowed_cn.is_empty() && !info.allowed_hostname.is_empty() {
            let (cns, hostnames) = (info.allowed_cn.clone(), info.allowed_hostname.clone());
            return Err(Error::AllowedTwice { cns, hostnames });
        }
        if info.client_cert_auth && info.trusted_ca_file.is_none() {
            tracing::warn!(
                "client certificates are asked for, but there is no CA file: none is taken"
            );
        }
        let versions = suites::versions(&info);
        let pair = Reloadable::new(&[cert, key], || load_own(cert, key, &provider))?;
        let roots = match &info.trusted_ca_file {
            Some(path) => Some(Reloadable::new(&[path], || Roots::load(path).map(Arc::new))?),
            None => None,
        };
        let revoked = info.crl_file.as_deref().map(first_list);
        let config =
            build(&info, &provider, &versions, (&pair, roots.as_ref(), revoked.as_ref()), None)?;
        let current = Mutex::new(Current { pair, roots, revoked, config });
        Ok(Self { info, provider, versions, current })
    }

    /// The rules for a handshake that begins now. Costs a look at the files' times, and building the rules anew
    /// when one of them changed.
    pub fn config(&self) -> Arc<ServerConfig> {
        // A panic while it is held cannot leave it half changed: what is replaced is replaced whole.
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if self.refresh(&mut current) {
            let parts = (&current.pair, current.roots.as_ref(), current.revoked.as_ref());
            match build(&self.info, &self.provider, &self.versions, parts, None) {
                Ok(config) => current.config = config,
                Err(error) => tracing::error!(%error, "failed to use reloaded TLS files"),
            }
        }
        Arc::clone(&current.config)
    }

    /// The same rules for the client that began with `hello`, in which rustls is not to see the server's name.
    ///
    /// # Errors
    /// rustls refuses them, as it would have for anybody.
    pub fn config_for(&self, hello: &Arc<Hello>) -> Result<Arc<ServerConfig>, Error> {
        self.config();
        let current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let parts = (&current.pair, current.roots.as_ref(), current.revoked.as_ref());
        let provider = Arc::new(hello::provider(&self.provider));
        build(&self.info, &provider, &self.versions, parts, Some(hello))
    }

    /// When its certificate, or another one of the chain in that file, expires, in seconds since 1970.
    pub fn expiry(&self) -> Option<i64> {
        self.config();
        let current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let chain = &current.pair.value().0.cert;
        let parsed = chain.iter().filter_map(|one| X509Certificate::from_der(one).ok());
        parsed.map(|(_, one)| one.validity().not_after.timestamp()).min()
    }

    /// The rules it was made with.
    pub fn info(&self) -> &TlsInfo {
        &self.info
    }

    fn refresh(&self, current: &mut Current) -> bool {
        let mut changed = false;
        if let Ok((cert, key)) = self.info.pair() {
            changed |= current.pair.refresh(|| load_own(cert, key, &self.provider));
        }
        if let (Some(path), Some(roots)) = (&self.info.trusted_ca_file, &mut current.roots) {
            changed |= roots.refresh(|| Roots::load(path).map(Arc::new));
        }
        if let (Some(path), Some(revoked)) = (&self.info.crl_file, &mut current.revoked) {
            changed |= revoked.refresh(|| load_list(path));
        }
        changed
    }
}

pub(crate) fn load_pair(cert: &Path, key: &Path, provider: &CryptoProvider) -> Result<Pair, Error> {
    files::pair(cert, key, provider).map(Pair)
}

/// The server's own; one that is out of its time is used, as in etcd, but said.
fn load_own(cert: &Path, key: &Path, provider: &CryptoProvider) -> Result<Pair, Error> {
    let pair = load_pair(cert, key, provider)?;
    let leaf = pair.0.cert.first().and_then(|leaf| X509Certificate::from_der(leaf).ok());
    if let Some((_, leaf)) = leaf
        && let Err(error) = verifier::check_time(&leaf, UnixTime::now())
    {
        let error = go_errors::reason(&error);
        tracing::warn!(path = %cert.display(), error, "clients will refuse the certificate of this server");
    }
    Ok(pair)
}

/// A list that cannot be read at the start does not keep the server from starting.
fn first_list(path: &Path) -> Reloadable<Option<Arc<Revoked>>> {
    Reloadable::new(&[path], || load_list(path)).unwrap_or_else(|error| {
        tracing::error!(%error, "no CRL: every client certificate is refused until it is there");
        Reloadable::starting_with(None, &[path])
    })
}

fn load_list(path: &Path) -> Result<Option<Arc<Revoked>>, Error> {
    Ok(Some(Arc::new(Revoked::load(path)?)))
}

type Parts<'a> = (
    &'a Reloadable<Pair>,
    Option<&'a Reloadable<Arc<Roots>>>,
    Option<&'a Reloadable<Option<Arc<Revoked>>>>,
);

fn build(
    info: &TlsInfo,
    provider: &Arc<CryptoProvider>,
    versions: &[&'static SupportedProtocolVersion],
    (pair, roots, revoked): Parts<'_>,
    hello: Option<&Arc<Hello>>,
) -> Result<Arc<ServerConfig>, Error> {
    let builder = ServerConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(versions)?;
    let verifier: Arc<dyn rustls::server::danger::ClientCertVerifier> = if info.asks_clients() {
        Arc::new(Verifier {
            roots: roots.map(|roots| Arc::clone(roots.value())).unwrap_or_default(),
            revocation: match revoked.map(Reloadable::value) {
                None => Revocation::Unchecked,
                Some(None) => Revocation::Unknown,
                Some(Some(list)) => Revocation::Listed(Arc::clone(list)),
            },
            allowed: Allowed::new(info),
            algorithms: provider.signature_verification_algorithms,
            hello: hello.cloned(),
        })
    } else {
        WebPkiClientVerifier::no_client_auth()
    };
    let resolver: Arc<dyn ResolvesServerCert> =
        Arc::new(SingleCertAndKey::from(Arc::clone(&pair.value().0)));
    let mut config = builder.with_client_cert_verifier(verifier).with_cert_resolver(resolver);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    // A resumed session would skip the CA and the CRL of today.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

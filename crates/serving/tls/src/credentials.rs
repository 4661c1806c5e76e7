//! The certificate, key, CAs and CRL that a TLS server or client currently uses, and the rules for replacing them.
//!
//! Other programs renew these files, and may fail halfway. A changed file is therefore rejected if it has a fault that
//! the version in use does not have. A rejected file is rechecked every second, because the passage of time or a change
//! to another file may make it valid. At startup there is no earlier version to compare with, so faulty files are used,
//! as in etcd.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::sign::CertifiedKey;

use crate::chain::{self, Purpose};
use crate::expiry::{Expiry, Report};
use crate::files::KeyPair;
use crate::pem::{self, Skipped};
use crate::reloadable::Reloadable;
use crate::revocation::{Connections, CrlFile, Revocation};
use crate::roots::Roots;
use crate::verifier::AllowedNames;
use crate::x509::certificate::{Certificate, Fields};
use crate::x509::rejection::Rejection;
use crate::{Error, Identity, TlsInfo, files, go_errors};

const INCOMPLETE: &str = "the file has an incomplete or malformed PEM block";

/// What the remote side expects of the local certificate. Renewed certificates are validated against this.
#[derive(Debug, Clone, Default)]
pub struct Expected {
    /// The hosts of the advertised URLs. The certificate must stay valid for one of them.
    pub hosts: Vec<String>,
    /// Whether the remote side uses the same CAs and allowed names as the local side, as members do.
    pub is_mutual: bool,
}

#[derive(Clone)]
pub(crate) struct Credentials {
    pub(crate) rules: RenewalPolicy,
    pair: Option<(PathBuf, PathBuf, Reloadable<KeyPair>)>,
    roots: Option<(PathBuf, Reloadable<Arc<Roots>>)>,
    crl: Option<CrlFile>,
}

/// The rules for validating changed files.
#[derive(Clone)]
pub(crate) struct RenewalPolicy {
    pub(crate) expected: Expected,
    purpose: Purpose,
    allowed: AllowedNames,
    provider: Arc<CryptoProvider>,
}

impl Credentials {
    /// Loads the CA and CRL files, and the certificate and key at the paths in `pair_paths`. `purpose` says whether the
    /// certificate is presented by a client or by a server.
    pub(crate) fn new(
        info: &TlsInfo,
        pair_paths: Option<(&Path, &Path)>,
        trusted: Option<&Path>,
        purpose: Purpose,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, Error> {
        let pair = pair_paths.map(|(cert, key)| {
            let pair = Reloadable::new(&[cert, key], || files::load_key_pair(cert, key, provider));
            pair.map(|pair| (cert.to_owned(), key.to_owned(), pair))
        });
        let roots = trusted.map(|path| {
            let roots = Reloadable::new(&[path], || Roots::load(path).map(Arc::new));
            roots.map(|roots| (path.to_owned(), roots))
        });
        let allowed = AllowedNames::new(info);
        let provider = Arc::clone(provider);
        let rules = RenewalPolicy { expected: Expected::default(), purpose, allowed, provider };
        Ok(Self {
            rules,
            pair: pair.transpose()?,
            roots: roots.transpose()?,
            crl: info.crl_file.as_deref().map(CrlFile::new),
        })
    }

    pub(crate) fn certified_key(&self) -> Option<&Arc<CertifiedKey>> {
        self.pair.as_ref().map(|(.., pair)| &pair.value().certified)
    }

    pub(crate) fn roots(&self) -> Option<&Arc<Roots>> {
        self.roots.as_ref().map(|(_, roots)| roots.value())
    }

    pub(crate) fn revocation(&self) -> Revocation {
        self.crl.as_ref().map(|crl| crl.list.value().clone()).unwrap_or_default()
    }

    pub(crate) fn connections(&self) -> Connections {
        self.crl.as_ref().map(|crl| crl.connections.clone()).unwrap_or_default()
    }

    /// Logs warnings about problems with the certificate and CA files at startup.
    pub(crate) fn log_faults(&self) {
        if let Some((cert, _, pair)) = &self.pair
            && let Some(error) = validity_error(&pair.value().certified.cert[0])
        {
            tracing::warn!(path = %cert.display(), error, "clients will refuse the certificate of this server");
        }
        self.log_skipped();
    }

    /// Logs the skipped parts of the certificate, key and CA files.
    pub(crate) fn log_skipped(&self) {
        self.log_skipped_in_pair();
        self.log_skipped_authorities();
    }

    /// Describes the skipped parts of the certificate, key and CA files.
    pub(crate) fn describe_skipped(&self) -> Vec<String> {
        let in_roots = self.roots.iter().map(|(path, roots)| (path, &roots.value().skipped));
        let mut descriptions = Vec::new();
        for (path, parts) in self.skipped_in_pair().chain(in_roots) {
            let parts = parts.iter().take(pem::REPORTS_MAX);
            descriptions.extend(parts.map(|part| format!("{}: {part}", path.display())));
        }
        descriptions
    }

    fn skipped_in_pair(&self) -> impl Iterator<Item = (&PathBuf, &Vec<Skipped>)> {
        self.pair.iter().flat_map(|(cert, key, pair)| {
            [(cert, &pair.value().skipped_in_chain), (key, &pair.value().skipped_in_key)]
        })
    }

    fn log_skipped_in_pair(&self) {
        for (path, parts) in self.skipped_in_pair() {
            pem::log_skipped(path.display(), parts);
        }
    }

    fn log_skipped_authorities(&self) {
        let Some((path, roots)) = &self.roots else { return };
        let path = path.display();
        pem::log_skipped(&path, &roots.value().skipped);
        if roots.value().is_empty() {
            let advice = "save complete PEM blocks, without a byte order mark";
            tracing::warn!(%path, "what-to-do" = advice, "the CA file has no certificate, so every certificate is refused");
        }
    }

    /// Reloads the files that have changed. Returns whether the credentials in use changed.
    pub(crate) fn refresh(&mut self) -> bool {
        let rules = &self.rules;
        let mut changed = false;
        let unfit = |path: &Path, reason| Error::Unfit { path: path.to_owned(), reason };
        // Reload the CAs first, because a new certificate is verified against them.
        if let Some((path, roots)) = &mut self.roots {
            if roots.has_failed() && self.pair.as_ref().is_some_and(|(.., pair)| pair.has_changed())
            {
                roots.retry();
            }
            let old = Arc::clone(roots.value());
            let local_pair =
                self.pair.as_ref().map(|(cert, key, pair)| (&**cert, &**key, pair.value()));
            changed |= roots.refresh(|| {
                let new = Roots::load(path)?;
                match rules.roots_regression(&old, &new, local_pair) {
                    Some(reason) => Err(unfit(path, reason)),
                    None => Ok(Arc::new(new)),
                }
            });
        }
        if changed {
            self.log_skipped_authorities();
        }
        if let Some((cert, key, pair)) = &mut self.pair {
            if changed {
                pair.retry();
            }
            let old = pair.value().clone();
            let roots = self.roots.as_ref().map(|(_, roots)| &**roots.value());
            let is_renewed = pair.refresh(|| {
                let new = files::load_key_pair(cert, key, &rules.provider)?;
                match rules.pair_regression(&old, &new, roots) {
                    Some(reason) => Err(unfit(cert, reason)),
                    None => Ok(new),
                }
            });
            if is_renewed {
                changed = true;
                self.log_skipped_in_pair();
            }
        }
        changed | self.crl.as_mut().is_some_and(CrlFile::refresh)
    }

    pub(crate) fn report(&self) -> Report {
        let chain = self.certified_key().into_iter().flat_map(|key| &key.cert);
        Report {
            own: chain.filter_map(Expiry::from_der).min(),
            authorities: self.roots().map(|roots| roots.expiries()).unwrap_or_default(),
            lacks_valid_authority: self
                .roots()
                .is_some_and(|roots| !roots.has_valid(UnixTime::now())),
            callers: Vec::new(),
            has_refused_files: self.pair.as_ref().is_some_and(|(.., pair)| pair.has_failed())
                || self.roots.as_ref().is_some_and(|(_, roots)| roots.has_failed())
                || self.crl.as_ref().is_some_and(|crl| crl.list.has_failed()),
        }
    }
}

impl RenewalPolicy {
    fn roots_regression(
        &self,
        old: &Roots,
        new: &Roots,
        local_pair: Option<(&Path, &Path, &KeyPair)>,
    ) -> Option<String> {
        let now = UnixTime::now();
        if !old.has_valid(now) {
            return None;
        }
        if broken(&new.skipped).count() > broken(&old.skipped).count() {
            return incomplete(&new.skipped);
        }
        if new.is_empty() {
            return Some("the file has no certificate".to_owned());
        }
        // If the new file still contains one of the old CAs, it was edited on purpose. A removed CA may be compromised,
        // so the removal takes effect even if it locks everyone out.
        if new.certificates().any(|certificate| old.contains(certificate)) {
            return None;
        }
        if !new.has_valid(now) {
            return Some("each CA of the file has expired or is not yet valid".to_owned());
        }
        let (cert, key, pair) = local_pair.filter(|_| self.expected.is_mutual)?;
        let trusts = |roots, chain: &[_]| self.verification_error(roots, chain).is_none();
        let in_use = &pair.certified.cert;
        let is_acceptable = !trusts(old, in_use)
            || trusts(new, in_use)
            || files::load_key_pair(cert, key, &self.provider).is_ok_and(|renewed| {
                trusts(new, &renewed.certified.cert)
                    && self.pair_regression(pair, &renewed, Some(new)).is_none()
            });
        (!is_acceptable)
            .then(|| "no CA of the file has signed the certificate of this member".to_owned())
    }

    fn pair_regression(
        &self,
        old: &KeyPair,
        new: &KeyPair,
        roots: Option<&Roots>,
    ) -> Option<String> {
        if old.certified.cert == new.certified.cert
            || validity_error(&old.certified.cert[0]).is_some()
        {
            return None;
        }
        let mut faults = self.faults(old, roots).into_iter().zip(self.faults(new, roots));
        faults
            .find_map(|(old, new)| new.filter(|_| old.is_none()))
            .or_else(|| self.missing_intermediate(old, new, roots))
    }

    /// Detects a renewed certificate file that no longer includes the intermediate CA. The server cannot know which CAs
    /// its clients trust, so it assumes that they still need an intermediate that was sent before.
    fn missing_intermediate(
        &self,
        old: &KeyPair,
        new: &KeyPair,
        roots: Option<&Roots>,
    ) -> Option<String> {
        let chain = &new.certified.cert;
        let (old_issuer, was_sent) = issuer(&old.certified.cert)?;
        let (issuer, is_sent) = issuer(chain)?;
        let is_lost = issuer == old_issuer
            && was_sent
            && !is_sent
            && roots.is_none_or(|roots| self.verification_error(roots, chain).is_some());
        is_lost.then(|| "the file lacks a valid certificate of the intermediate CA".to_owned())
    }

    /// Runs each check on a key pair, and returns an error message for each failure. Each check has a fixed position in
    /// the array, so that the results for two pairs can be compared.
    fn faults(&self, pair: &KeyPair, roots: Option<&Roots>) -> [Option<String>; 6] {
        let Expected { hosts, is_mutual } = &self.expected;
        let chain = &pair.certified.cert;
        let leaf = &pair.certified.cert[0];
        let has_usage = Certificate::parse(leaf).is_ok_and(|leaf| self.purpose.is_allowed(&leaf));
        let has_host = Identity::from_der(leaf)
            .is_ok_and(|names| hosts.iter().any(|host| names.matches_host(host)));
        let is_allowed = !is_mutual || self.allowed.check(leaf).is_ok();
        [
            incomplete(&pair.skipped_in_chain),
            validity_error(leaf),
            (!has_usage)
                .then(|| format!("the certificate lacks the usage {}", self.purpose.name())),
            (!has_host).then(|| format!("the certificate is not valid for {}", hosts.join(" or "))),
            (!is_allowed).then(|| "the certificate has none of the allowed names".to_owned()),
            roots.filter(|_| *is_mutual).and_then(|roots| self.verification_error(roots, chain)),
        ]
    }

    /// Returns why a member that trusts `roots` would reject the chain.
    fn verification_error(&self, roots: &Roots, chain: &[CertificateDer<'_>]) -> Option<String> {
        let Some((leaf, rest)) = chain.split_first() else { return Some(INCOMPLETE.to_owned()) };
        let algorithms = self.provider.signature_verification_algorithms.all;
        let now = UnixTime::now();
        let reason = chain::verify(roots, leaf, rest, self.purpose, algorithms, now).err()?;
        Some(describe(reason, now))
    }
}

fn broken(skipped: &[Skipped]) -> impl Iterator<Item = &Skipped> {
    skipped.iter().filter(|part| part.is_broken_certificate)
}

/// Describes the last broken certificate, if there is one.
fn incomplete(skipped: &[Skipped]) -> Option<String> {
    broken(skipped).last().map(|part| format!("{INCOMPLETE}: {part}"))
}

/// Returns the name of the leaf's issuer, and whether the chain contains a valid intermediate CA with that name.
fn issuer<'a>(chain: &'a [CertificateDer<'_>]) -> Option<(&'a [u8], bool)> {
    let mut parsed = chain.iter().filter_map(|der| Fields::parse(der).ok());
    let name = parsed.next()?.issuer;
    let now = chain::seconds(UnixTime::now());
    let is_sent =
        parsed.any(|ca| ca.subject == name && ca.issuer != name && ca.check_time(now).is_ok());
    Some((name, is_sent))
}

fn validity_error(certificate: &CertificateDer<'_>) -> Option<String> {
    let now = UnixTime::now();
    let reason = Fields::parse(certificate).ok()?.check_time(chain::seconds(now)).err()?;
    Some(describe(reason, now))
}

fn describe(reason: Rejection, now: UnixTime) -> String {
    go_errors::describe_error(&go_errors::to_rustls_error(reason, now))
}

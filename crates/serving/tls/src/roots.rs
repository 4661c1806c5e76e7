//! The file of trusted certificate authorities.

use std::collections::HashSet;
use std::path::Path;

use rustls::DistinguishedName;
use rustls::pki_types::{CertificateDer, UnixTime};

use crate::expiry::{self, DAY, Expiry};
use crate::pem::{self, Block, Pem, Skipped};
use crate::x509::certificate::{Certificate, Fields};
use crate::x509::rejection::Rejection;
use crate::{Error, files};

/// Seconds after its expiry at which a CA is no longer reported, provided that the file also contains a valid CA. CA
/// bundles often retain old CAs.
const EXPIRED_REPORT_PERIOD: i64 = 7 * DAY;

/// Certificates that a CA file trusts.
#[derive(Debug, Default)]
pub(crate) struct Roots {
    roots: Vec<Root>,
    subjects: Vec<DistinguishedName>,
    pub(crate) skipped: Vec<Skipped>,
}

#[derive(Debug)]
struct Root {
    der: CertificateDer<'static>,
    subject: Vec<u8>,
    /// The SubjectPublicKeyInfo; None if the certificate may not sign others.
    signing_key: Option<Vec<u8>>,
    /// Seconds since 1970.
    not_before: i64,
    expiry: Expiry,
}

impl PartialEq for Roots {
    fn eq(&self, other: &Self) -> bool {
        self.certificates().eq(other.certificates()) && self.skipped == other.skipped
    }
}

impl Roots {
    /// Loads a CA file.
    pub(crate) fn load(path: &Path) -> Result<Self, Error> {
        let (certificates, skipped) = read_ca_file(path)?;
        Ok(Self { skipped, ..Self::from_parsable(certificates.into_iter()) })
    }

    /// Creates a trusted set from the certificates, skipping duplicates and any that cannot be parsed.
    pub(crate) fn from_parsable(
        certificates: impl Iterator<Item = CertificateDer<'static>>,
    ) -> Self {
        let mut roots = Self::default();
        let mut seen = HashSet::new();
        for der in certificates.filter(|der| seen.insert(der.to_vec())) {
            let Ok(fields) = Fields::parse(&der) else { continue };
            let Some(expiry) = Expiry::from_der(&der) else { continue };
            let may_sign = may_sign(&der).unwrap_or_else(|error| {
                tracing::warn!(name = expiry.name, %error, "a CA certificate is not usable");
                false
            });
            let subject = fields.subject.to_vec();
            let signing_key = may_sign.then(|| fields.key_info.to_vec());
            let not_before = fields.not_before;
            roots.subjects.push(subject.clone().into());
            roots.roots.push(Root { der, subject, signing_key, not_before, expiry });
        }
        roots
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.roots.is_empty()
    }

    /// Returns the CA subjects, which are sent to clients to help them choose a certificate.
    pub(crate) fn subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    /// Returns all trusted certificates.
    pub(crate) fn certificates(&self) -> impl Iterator<Item = &CertificateDer<'static>> {
        self.roots.iter().map(|root| &root.der)
    }

    /// Whether this exact certificate is in the trusted set.
    pub(crate) fn contains(&self, certificate: &CertificateDer<'_>) -> bool {
        self.roots.iter().any(|root| root.der.as_ref() == certificate.as_ref())
    }

    /// Returns the trusted certificates that parse completely.
    pub(crate) fn parsed(&self) -> impl Iterator<Item = Certificate<'_>> {
        self.roots.iter().filter_map(|root| Certificate::parse(&root.der).ok())
    }

    /// Like [`Self::parsed`], but returns only the certificates with this DER-encoded subject.
    pub(crate) fn with_subject(&self, subject: &[u8]) -> impl Iterator<Item = Certificate<'_>> {
        let roots = self.roots.iter().filter(move |root| root.subject == subject);
        roots.filter_map(|root| Certificate::parse(&root.der).ok())
    }

    /// Whether any trusted certificate is valid at `now`.
    pub(crate) fn has_valid(&self, now: UnixTime) -> bool {
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        self.roots.iter().any(|root| (root.not_before..=root.expiry.time).contains(&now))
    }

    /// The expiries to report. A CA is left out if a certificate with the same name and key expires later.
    pub(crate) fn expiries(&self) -> Vec<Expiry> {
        let has_valid = self.has_valid(UnixTime::now());
        let is_relevant = |root: &&Root| {
            let extends = |other: &Root| {
                other.expiry.time > root.expiry.time
                    && other.subject == root.subject
                    && other.signing_key == root.signing_key
            };
            let is_extended = root.signing_key.is_some() && self.roots.iter().any(extends);
            !is_extended && (!has_valid || root.expiry.left() > -EXPIRED_REPORT_PERIOD)
        };
        expiry::earliest(self.roots.iter().filter(is_relevant).map(|root| &root.expiry))
    }
}

/// Returns the certificates in a CA file.
///
/// # Errors
/// The file cannot be read, or a `CERTIFICATE` block does not hold a certificate.
pub fn trusted_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    Ok(read_ca_file(path)?.0)
}

/// As in etcd, a certificate counts whatever its label is, and an unparsable one fails the whole file. Other objects
/// are skipped, whereas etcd fails.
fn read_ca_file(path: &Path) -> Result<(Vec<CertificateDer<'static>>, Vec<Skipped>), Error> {
    const NO_CERTIFICATE: &str = "the block is not a plain certificate";
    let text = files::read(path)?;
    let pem = Pem::parse(&text);
    let is_other = |block: &Block<'_>| Fields::parse(&block.content).is_err();
    let is_plain = |block: &&Block<'_>| block.label == pem::CERTIFICATE && !block.has_headers;
    if let Some(block) = pem.blocks.iter().filter(is_plain).find(|block| is_other(block)) {
        let reason = format!("{}: {}", Error::Malformed, block.skipped(NO_CERTIFICATE));
        return Err(Error::Content { path: path.to_owned(), reason });
    }
    let Pem { blocks, skipped } = pem.select(|block| is_other(block).then_some(NO_CERTIFICATE));
    Ok((blocks.into_iter().map(|block| block.content.into()).collect(), skipped))
}

/// Returns whether a trusted certificate is a CA. Fails if the certificate can be used neither as a CA nor as a leaf.
fn may_sign(der: &[u8]) -> Result<bool, Rejection> {
    let certificate = Certificate::parse(der)?;
    certificate.check_critical()?;
    certificate.key.check_supported()?;
    Ok(certificate.may_be_root())
}

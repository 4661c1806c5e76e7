//! The file of trusted certificate authorities.

use std::path::Path;

use rustls::DistinguishedName;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::expiry::{self, DAY, Expiry};
use crate::{Error, extensions, files};

/// Seconds after which an expired CA is no longer reported, if the file has a valid one. Bundles often keep old CAs.
const EXPIRED_REPORT_PERIOD: i64 = 7 * DAY;

/// Certificates that a CA file trusts.
#[derive(Debug, Default)]
pub(crate) struct Roots {
    roots: Vec<Root>,
    subjects: Vec<DistinguishedName>,
    anchors: Vec<TrustAnchor<'static>>,
    /// Blocks of the file that were ignored because they are malformed.
    pub(crate) broken_blocks: usize,
}

#[derive(Debug)]
struct Root {
    der: CertificateDer<'static>,
    /// None if it may not sign.
    anchor: Option<TrustAnchor<'static>>,
    /// Seconds since 1970.
    not_before: i64,
    expiry: Expiry,
}

impl PartialEq for Roots {
    fn eq(&self, other: &Self) -> bool {
        self.certificates().eq(other.certificates()) && self.broken_blocks == other.broken_blocks
    }
}

impl Roots {
    /// The certificates of a PEM file; one that cannot be parsed refuses all, as in etcd.
    pub(crate) fn load(path: &Path) -> Result<Self, Error> {
        let (certificates, broken_blocks) = files::parse_pem_certificates(&files::read(path)?);
        let count = certificates.len();
        let all = Self { broken_blocks, ..Self::from_parsable(certificates.into_iter()) };
        if all.roots.len() < count {
            let reason = Error::Malformed.to_string();
            return Err(Error::Content { path: path.to_owned(), reason });
        }
        Ok(all)
    }

    /// Trusts those of the certificates that can be parsed.
    pub(crate) fn from_parsable(
        certificates: impl Iterator<Item = CertificateDer<'static>>,
    ) -> Self {
        let mut all = Self::default();
        for der in certificates {
            let Ok((_, parsed)) = X509Certificate::from_der(&der) else { continue };
            let expiry = Expiry::from_parsed(&parsed);
            let anchor = is_authority(&parsed).then(|| {
                extensions::check(&parsed).and_then(|()| webpki::anchor_from_trusted_cert(&der))
            });
            if let Some(Err(error)) = &anchor {
                tracing::warn!(name = expiry.name, %error, "a CA certificate is not usable");
            }
            let anchor = anchor.and_then(Result::ok).map(|anchor| anchor.to_owned());
            let not_before = parsed.validity().not_before.timestamp();
            all.subjects.push(parsed.subject().as_raw().to_vec().into());
            all.anchors.extend(anchor.clone());
            all.roots.push(Root { der, anchor, not_before, expiry });
        }
        all
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.roots.is_empty()
    }

    /// Subjects, told to clients so that they choose their certificate.
    pub(crate) fn subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    /// All of them.
    pub(crate) fn certificates(&self) -> impl Iterator<Item = &CertificateDer<'static>> {
        self.roots.iter().map(|root| &root.der)
    }

    /// Whether this very certificate is trusted.
    pub(crate) fn contains(&self, certificate: &CertificateDer<'_>) -> bool {
        self.roots.iter().any(|root| root.der.as_ref() == certificate.as_ref())
    }

    /// Names and keys of those that may sign, whatever their validity.
    pub(crate) fn anchors(&self) -> &[TrustAnchor<'static>] {
        &self.anchors
    }

    /// The certificates with this name and key.
    pub(crate) fn with_anchor(
        &self,
        anchor: &TrustAnchor<'_>,
    ) -> impl Iterator<Item = &CertificateDer<'static>> {
        let roots = self.roots.iter().filter(move |root| root.anchor.as_ref() == Some(anchor));
        roots.map(|root| &root.der)
    }

    /// Whether one of them is valid at that time.
    pub(crate) fn has_valid(&self, now: UnixTime) -> bool {
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        self.roots.iter().any(|root| (root.not_before..=root.expiry.time).contains(&now))
    }

    /// The expiries to report. A CA is left out if a certificate with the same name and key expires later.
    pub(crate) fn expiries(&self) -> Vec<Expiry> {
        let has_valid = self.has_valid(UnixTime::now());
        let matters = |root: &&Root| {
            let extends =
                |other: &Root| other.expiry.time > root.expiry.time && other.anchor == root.anchor;
            let is_extended = root.anchor.is_some() && self.roots.iter().any(extends);
            !is_extended && (!has_valid || root.expiry.left() > -EXPIRED_REPORT_PERIOD)
        };
        expiry::earliest(self.roots.iter().filter(matters).map(|root| &root.expiry))
    }
}

/// A CA by its constraints and its key usage. Certificates of version 1 have neither.
fn is_authority(parsed: &X509Certificate<'_>) -> bool {
    let constrained = match parsed.basic_constraints() {
        Ok(Some(constraints)) => constraints.value.ca,
        Ok(None) => parsed.version().0 < 2,
        Err(_) => false,
    };
    constrained && may_sign_certificates(parsed)
}

/// No key usage, or one that allows signing certificates. webpki does not look at it, Go does.
pub(crate) fn may_sign_certificates(parsed: &X509Certificate<'_>) -> bool {
    match parsed.key_usage() {
        Ok(None) => true,
        Ok(Some(usage)) => usage.value.flags == 0 || usage.value.key_cert_sign(),
        Err(_) => false,
    }
}

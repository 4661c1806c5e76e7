//! Checks that a trusted CA has signed the certificate of a client or of a server.
//!
//! ```text
//! leaf in the CA file itself? ──yes──> valid now, for this purpose
//!        └─no──> webpki: path, signatures, constraints, purpose
//!                  + extensions, policies, key usage of each issuer, and what the root allows
//! ```
//! Go's rules are etcd's. Where webpki is stricter (RSA from 2048 bits) it stays so and COMPAT.md says
//! it; where Go is stricter, what webpki leaves out is looked at here. Some certificates are rewritten first, see
//! [`NormalizedChain`]. Host names are not compared here.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use rustls::{CertificateError, Error as RustlsError, OtherError};
use webpki::{
    EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeIdIter, KeyUsage,
    RequiredEkuNotFoundContext, VerifiedPath,
};
use x509_parser::prelude::{FromDer as _, X509Certificate};
use x509_parser::time::ASN1Time;

use crate::converted::NormalizedChain;
use crate::go_errors::bad_certificate;
use crate::roots::{self, Roots};
use crate::{extensions, policies};

/// The OID of `anyExtendedKeyUsage`.
const ANY_USAGE: [usize; 5] = [2, 5, 29, 37, 0];

/// The side of a connection that shows a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Client,
    Server,
}

impl Purpose {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Client => "clientAuth",
            Self::Server => "serverAuth",
        }
    }

    /// Whether the certificate has no extended key usage, or this one, or the one for anything.
    pub(crate) fn is_allowed(self, parsed: &X509Certificate<'_>) -> bool {
        match (parsed.extended_key_usage(), self) {
            (Ok(None), _) => true,
            (Ok(Some(usage)), Self::Client) => usage.value.any || usage.value.client_auth,
            (Ok(Some(usage)), Self::Server) => usage.value.any || usage.value.server_auth,
            (Err(_), _) => false,
        }
    }

    const fn usage(self) -> KeyUsage {
        match self {
            Self::Client => KeyUsage::client_auth(),
            Self::Server => KeyUsage::server_auth(),
        }
    }

    fn missing_usage_error(self) -> webpki::Error {
        let context = RequiredEkuNotFoundContext { required: self.usage(), present: Vec::new() };
        webpki::Error::RequiredEkuNotFoundContext(context)
    }
}

pub(crate) fn verify(
    roots: &Roots,
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    purpose: Purpose,
    algorithms: &[&'static dyn SignatureVerificationAlgorithm],
    now: UnixTime,
) -> Result<(), RustlsError> {
    let (_, parsed) = X509Certificate::from_der(leaf).map_err(|_| CertificateError::BadEncoding)?;
    extensions::check(&parsed).map_err(to_rustls_error)?;
    if roots.contains(leaf) {
        return verify_trusted_leaf(&parsed, purpose, now);
    }
    let sent = NormalizedChain::new(std::iter::once(leaf).chain(intermediates));
    let algorithms = sent.algorithms(algorithms);
    let algorithms: Vec<_> = algorithms.iter().map(|one| one as _).collect();
    let leaf = EndEntityCert::try_from(&sent.chain[0]).map_err(to_rustls_error)?;
    // webpki has no error for this.
    let has_invalid_policies = Cell::new(false);
    let issuers = |path: &VerifiedPath<'_>| {
        let issuers: Vec<_> = path.intermediate_certificates().rev().map(|ca| ca.der()).collect();
        // Several certificates may have the name and the key of the anchor. One of them is enough.
        let results =
            roots.with_anchor(path.anchor()).map(|root| check_root(root, path, purpose, now));
        let mut chain =
            vec![results.reduce(Result::or).unwrap_or(Err(webpki::Error::UnknownIssuer))?];
        for issuer in &issuers {
            chain.push(check_intermediate(sent.as_signed(issuer).ok_or(webpki::Error::BadDer)?)?);
        }
        let signed = sent.as_signed(&sent.chain[0]).ok_or(webpki::Error::BadDer)?;
        if signed.tbs_certificate.as_ref() != parsed.tbs_certificate.as_ref() {
            return Err(webpki::Error::InvalidSignatureForPublicKey);
        }
        chain.push(signed);
        if !policies::are_valid(&chain[1..]) {
            has_invalid_policies.set(true);
            return Err(webpki::Error::UnknownIssuer);
        }
        extensions::check_constrained_names(&chain)
    };
    let (anchors, rest) = (roots.anchors(), &sent.chain[1..]);
    let path =
        leaf.verify_for_usage(&algorithms, anchors, rest, now, purpose, None, Some(&issuers));
    path.map(drop).map_err(|error| match has_invalid_policies.get() {
        true => bad_certificate("x509: no valid chains built: invalid policies".into()),
        false => to_rustls_error(error),
    })
}

/// webpki treats a root as only a name and a key. Go checks the whole certificate, as it does for any other issuer.
fn check_root<'a>(
    root: &'a CertificateDer<'_>,
    path: &VerifiedPath<'_>,
    purpose: Purpose,
    now: UnixTime,
) -> Result<X509Certificate<'a>, webpki::Error> {
    let (_, parsed) = X509Certificate::from_der(root).map_err(|_| webpki::Error::BadDer)?;
    check_validity(&parsed, now)?;
    let constraints = parsed.basic_constraints().ok().flatten();
    let issuers_max = constraints.and_then(|constraints| constraints.value.path_len_constraint);
    if issuers_max.is_some_and(|most| path.intermediate_certificates().count() > most as usize) {
        return Err(webpki::Error::PathLenConstraintViolated);
    }
    if purpose.is_allowed(&parsed) { Ok(parsed) } else { Err(purpose.missing_usage_error()) }
}

/// A certificate that the CA file names needs no signature, only to be valid and for the purpose.
fn verify_trusted_leaf(
    parsed: &X509Certificate<'_>,
    purpose: Purpose,
    now: UnixTime,
) -> Result<(), RustlsError> {
    check_time(parsed, now)?;
    let unfit = || bad_certificate("x509: certificate specifies an incompatible key usage".into());
    if purpose.is_allowed(parsed) { Ok(()) } else { Err(unfit()) }
}

/// Whether a certificate is valid now.
pub(crate) fn check_time(parsed: &X509Certificate<'_>, now: UnixTime) -> Result<(), RustlsError> {
    check_validity(parsed, now).map_err(to_rustls_error)
}

fn check_validity(parsed: &X509Certificate<'_>, now: UnixTime) -> Result<(), webpki::Error> {
    let time_of = |time: ASN1Time| {
        let seconds = u64::try_from(time.timestamp()).unwrap_or(0);
        UnixTime::since_unix_epoch(Duration::from_secs(seconds))
    };
    let validity = parsed.validity();
    let (not_before, not_after) = (time_of(validity.not_before), time_of(validity.not_after));
    if now < not_before {
        return Err(webpki::Error::CertNotValidYet { time: now, not_before });
    }
    if now > not_after {
        return Err(webpki::Error::CertExpired { time: now, not_after });
    }
    Ok(())
}

/// Checks the extensions and the key usage. Those of a root were checked when it was read.
fn check_intermediate(parsed: X509Certificate<'_>) -> Result<X509Certificate<'_>, webpki::Error> {
    extensions::check(&parsed)?;
    if roots::may_sign_certificates(&parsed) {
        Ok(parsed)
    } else {
        Err(webpki::Error::EndEntityUsedAsCa)
    }
}

/// The rule of [`Purpose::is_allowed`], for webpki.
impl ExtendedKeyUsageValidator for Purpose {
    fn validate(&self, usages: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        let mut none = true;
        for usage in usages {
            let oid = usage?.to_decoded_oid();
            if self.usage().oid_values().eq(oid.iter().copied()) || oid == ANY_USAGE {
                return Ok(());
            }
            none = false;
        }
        if none { Ok(()) } else { Err(self.missing_usage_error()) }
    }
}

/// Converts an error of webpki to the rustls error that selects the matching alert.
pub(crate) fn to_rustls_error(error: webpki::Error) -> RustlsError {
    use webpki::Error as E;
    let reason = match error {
        E::CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        E::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        E::CertNotValidForName(webpki::InvalidNameContext { expected, presented }) => {
            CertificateError::NotValidForNameContext { expected, presented }
        }
        E::UnknownIssuer => CertificateError::UnknownIssuer,
        E::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        E::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        E::BadDer | E::BadDerTime | E::TrailingData(_) => CertificateError::BadEncoding,
        E::InvalidCertValidity => CertificateError::Expired,
        other => CertificateError::Other(OtherError(Arc::new(other))),
    };
    RustlsError::InvalidCertificate(reason)
}

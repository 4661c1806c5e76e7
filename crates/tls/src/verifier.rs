//! Decides which client certificates are accepted.
//!
//! ```text
//! leaf in the CA file itself? ──yes──> valid now, for clients ─────────┐
//!        └─no──> webpki: path, signatures, constraints, EKU, names     ├─> allowed names ─> CRL
//!                  + key usage of each issuer, what the root allows ──┘
//! ```
//! Go's rules are etcd's. Where webpki is stricter (no CA as a client, RSA from 2048 bits) it stays so and COMPAT.md
//! says it; where Go is stricter, what webpki leaves out is looked at here. Certificates of version 1 and 2 are
//! rewritten first, see [`ConvertedCertificate`].

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error as RustlsError, OtherError,
    SignatureScheme,
};
use webpki::{
    EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeIdIter, KeyUsage,
    RequiredEkuNotFoundContext, VerifiedPath,
};
use x509_parser::prelude::{FromDer as _, X509Certificate};
use x509_parser::time::ASN1Time;

use crate::go_errors::bad_certificate;
use crate::revoked::{self, Revoked};
use crate::roots::{self, Roots};
use crate::x509_v1::{self, ConvertedCertificate};
use crate::{Hello, Identity, TlsInfo};

/// `clientAuth` and `anyExtendedKeyUsage`, as the content of their OIDs.
const CLIENT_AUTH: [usize; 9] = [1, 3, 6, 1, 5, 5, 7, 3, 2];
const ANY_USAGE: [usize; 5] = [2, 5, 29, 37, 0];

/// Takes what the rules at the time of its making say.
#[derive(Debug)]
pub(crate) struct Verifier {
    pub(crate) roots: Arc<Roots>,
    pub(crate) revocation: Revocation,
    pub(crate) allowed: Allowed,
    pub(crate) algorithms: WebPkiSupportedAlgorithms,
    /// How the client began, when rustls was shown something else.
    pub(crate) hello: Option<Arc<Hello>>,
}

/// Names, one of which a certificate must have beside being good; none are any.
#[derive(Debug, Clone, Default)]
pub(crate) struct Allowed {
    common_names: Vec<String>,
    hostnames: Vec<String>,
}

impl Allowed {
    pub(crate) fn new(info: &TlsInfo) -> Self {
        Self { common_names: info.allowed_cn.clone(), hostnames: info.allowed_hostname.clone() }
    }

    pub(crate) fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), RustlsError> {
        if self.common_names.is_empty() && self.hostnames.is_empty() {
            return Ok(());
        }
        let encoding = |_| RustlsError::InvalidCertificate(CertificateError::BadEncoding);
        let identity = Identity::of(certificate).map_err(encoding)?;
        let named =
            self.common_names.is_empty() || self.common_names.contains(&identity.common_name);
        let hosted =
            self.hostnames.is_empty() || self.hostnames.iter().any(|host| identity.is_for(host));
        if named && hosted { Ok(()) } else { Err(NotAllowed::Name.into()) }
    }
}

/// What is known of revoked certificates.
#[derive(Debug, Clone)]
pub(crate) enum Revocation {
    /// Nobody asked.
    Unchecked,
    /// These.
    Listed(Arc<Revoked>),
    /// There is a CRL, but it was never readable: who is revoked is unknown.
    Unknown,
}

/// A client whose certificate is good, but who is not allowed; etcd's words.
#[derive(Debug, thiserror::Error)]
enum NotAllowed {
    #[error("client certificate authentication failed")]
    Name,
    #[error("transport: certificate serial {0} revoked")]
    Revoked(String),
    #[error("the certificate revocation list cannot be read")]
    NoList,
    #[error("x509: certificate specifies an incompatible key usage")]
    Usage,
}

impl From<NotAllowed> for RustlsError {
    fn from(reason: NotAllowed) -> Self {
        bad_certificate(reason.to_string())
    }
}

impl Verifier {
    fn verify_chain(
        &self,
        leaf: &CertificateDer<'_>,
        parsed: &X509Certificate<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), RustlsError> {
        if self.roots.contains(leaf) {
            return verify_trusted_leaf(parsed, now);
        }
        let older = ConvertedCertificate::new(leaf);
        let own = older.as_ref().map(|older| older.algorithms(self.algorithms.all));
        let own: Option<Vec<_>> = own.as_ref().map(|own| own.iter().map(|one| one as _).collect());
        let algorithms = own.as_deref().unwrap_or(self.algorithms.all);
        let leaf = older.as_ref().map_or(leaf, |older| &older.der);
        let certificate = EndEntityCert::try_from(leaf).map_err(error_of)?;
        let anchors = self.roots.anchors(now);
        let issuers = |path: &VerifiedPath<'_>| {
            check_issuers(path)?;
            let between = path.intermediate_certificates().count();
            match self.roots.allow_issuers(path.anchor(), between, now) {
                true => Ok(()),
                false => Err(webpki::Error::PathLenConstraintViolated),
            }
        };
        certificate
            .verify_for_usage(
                algorithms,
                &anchors,
                intermediates,
                now,
                ClientUsage,
                None,
                Some(&issuers),
            )
            .map(|_| ())
            .map_err(error_of)
    }

    /// Every certificate that the client sent is looked up, as in etcd.
    fn check_revoked(&self, sent: &[&CertificateDer<'_>]) -> Result<(), NotAllowed> {
        let list = match &self.revocation {
            Revocation::Unchecked => return Ok(()),
            Revocation::Unknown => return Err(NotAllowed::NoList),
            Revocation::Listed(list) => list,
        };
        for der in sent {
            // One that cannot be read cannot be known not to be revoked.
            let (_, parsed) = X509Certificate::from_der(der).map_err(|_| NotAllowed::NoList)?;
            if list.contains(parsed.raw_serial()) {
                let serial = revoked::trimmed(parsed.raw_serial());
                let digits = serial.iter().map(|byte| format!("{byte:02x}"));
                return Err(NotAllowed::Revoked(digits.collect()));
            }
        }
        Ok(())
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.roots.subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, RustlsError> {
        let encoding = || RustlsError::InvalidCertificate(CertificateError::BadEncoding);
        let (_, parsed) = X509Certificate::from_der(leaf).map_err(|_| encoding())?;
        self.verify_chain(leaf, &parsed, intermediates, now)?;
        self.allowed.check(leaf)?;
        let sent: Vec<_> = std::iter::once(leaf).chain(intermediates).collect();
        self.check_revoked(&sent)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        // The client has signed all messages; with TLS 1.3 only their hash.
        let message = match &self.hello {
            Some(hello) => hello.as_sent(message),
            None => message.into(),
        };
        let certificate = x509_v1::readable(certificate);
        verify_tls12_signature(&message, &certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        let certificate = x509_v1::readable(certificate);
        verify_tls13_signature(message, &certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// A certificate that the CA file names needs no signature, only to be valid and for clients.
fn verify_trusted_leaf(parsed: &X509Certificate<'_>, now: UnixTime) -> Result<(), RustlsError> {
    check_time(parsed, now)?;
    let unknown = |extension: &x509_parser::extensions::ParsedExtension<'_>| {
        use x509_parser::extensions::ParsedExtension as Parsed;
        matches!(extension, Parsed::UnsupportedExtension { .. } | Parsed::ParseError { .. })
    };
    let extensions = parsed.extensions();
    if extensions.iter().any(|have| have.critical && unknown(have.parsed_extension())) {
        return Err(CertificateError::UnhandledCriticalExtension.into());
    }
    if roots::may_issue_for_clients(parsed) { Ok(()) } else { Err(NotAllowed::Usage.into()) }
}

/// Whether a certificate is valid now.
pub(crate) fn check_time(parsed: &X509Certificate<'_>, now: UnixTime) -> Result<(), RustlsError> {
    let time_of = |time: ASN1Time| {
        let seconds = u64::try_from(time.timestamp()).unwrap_or(0);
        UnixTime::since_unix_epoch(Duration::from_secs(seconds))
    };
    let validity = parsed.validity();
    let (not_before, not_after) = (time_of(validity.not_before), time_of(validity.not_after));
    if now < not_before {
        return Err(CertificateError::NotValidYetContext { time: now, not_before }.into());
    }
    if now > not_after {
        return Err(CertificateError::ExpiredContext { time: now, not_after }.into());
    }
    Ok(())
}

/// The key usage of each issuer on the way; the root's was looked at when it was read.
fn check_issuers(path: &VerifiedPath<'_>) -> Result<(), webpki::Error> {
    for issuer in path.intermediate_certificates() {
        let der = issuer.der();
        let (_, parsed) = X509Certificate::from_der(&der).map_err(|_| webpki::Error::BadDer)?;
        if !roots::may_sign_certificates(&parsed) {
            return Err(webpki::Error::EndEntityUsedAsCa);
        }
    }
    Ok(())
}

/// No extended key usage, or one for clients, or for anything, as in Go.
struct ClientUsage;

impl ExtendedKeyUsageValidator for ClientUsage {
    fn validate(&self, usages: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        let mut none = true;
        for usage in usages {
            let oid = usage?.to_decoded_oid();
            if oid == CLIENT_AUTH || oid == ANY_USAGE {
                return Ok(());
            }
            none = false;
        }
        if none {
            return Ok(());
        }
        let required = KeyUsage::client_auth();
        let context = RequiredEkuNotFoundContext { required, present: Vec::new() };
        Err(webpki::Error::RequiredEkuNotFoundContext(context))
    }
}

/// webpki's reason as the one that rustls makes an alert of.
fn error_of(error: webpki::Error) -> RustlsError {
    use webpki::Error as E;
    let reason = match error {
        E::CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        E::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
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

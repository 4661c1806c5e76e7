//! Decides which client certificates are accepted.
//!
//! A certificate must have a valid [`chain`] and one of the allowed names, and must not be revoked.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error as RustlsError,
    SignatureScheme,
};

use crate::chain::{self, Purpose};
use crate::go_errors::{bad_certificate, to_rustls_error};
use crate::revocation::Revocation;
use crate::roots::Roots;
use crate::{Hello, Identity, TlsInfo, handshake};

/// Verifies client certificates against the CAs, CRL and allowed names that were current when it was built.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    pub(crate) roots: Arc<Roots>,
    pub(crate) revocation: Revocation,
    pub(crate) allowed: AllowedNames,
    pub(crate) algorithms: WebPkiSupportedAlgorithms,
    /// The original ClientHello, if rustls was given a rewritten one.
    pub(crate) hello: Option<Arc<Hello>>,
}

/// A certificate must have one of these names. An empty list allows any name.
#[derive(Debug, Clone, Default)]
pub(crate) struct AllowedNames {
    common_names: Vec<String>,
    hostnames: Vec<String>,
}

impl AllowedNames {
    pub(crate) fn new(info: &TlsInfo) -> Self {
        Self { common_names: info.allowed_cn.clone(), hostnames: info.allowed_hostname.clone() }
    }

    pub(crate) fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), RustlsError> {
        if self.common_names.is_empty() && self.hostnames.is_empty() {
            return Ok(());
        }
        let encoding = |_| RustlsError::InvalidCertificate(CertificateError::BadEncoding);
        let identity = Identity::from_der(certificate).map_err(encoding)?;
        let is_name_allowed =
            self.common_names.is_empty() || self.common_names.contains(&identity.common_name);
        let is_host_allowed = self.hostnames.is_empty()
            || self.hostnames.iter().any(|host| identity.matches_host(host));
        if is_name_allowed && is_host_allowed {
            return Ok(());
        }
        Err(bad_certificate("client certificate authentication failed".to_owned()))
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.roots.subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, RustlsError> {
        chain::verify(&self.roots, leaf, intermediates, Purpose::Client, self.algorithms.all, now)
            .map_err(|reason| to_rustls_error(reason, now))?;
        self.allowed.check(leaf)?;
        self.revocation.check(leaf, intermediates)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        // In TLS 1.2 the client signs the handshake messages themselves. In TLS 1.3 it signs only their hash.
        let message = match &self.hello {
            Some(hello) => hello.original_transcript(message),
            None => message.into(),
        };
        handshake::verify_tls12(&message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        handshake::verify_tls13(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

//! Verifies the signature with which a peer proves in the handshake that it holds the key of its certificate.
//!
//! The rustls functions for this check parse the certificate by stricter rules than Go does, so the public key is
//! extracted with [`crate::x509`] instead.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::CertificateDer;
use rustls::{CertificateError, DigitallySignedStruct, Error as RustlsError, PeerMisbehaved};

use crate::x509::certificate::Fields;
use crate::x509::key::PublicKey;

pub(crate) fn verify_tls12(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, RustlsError> {
    let (_, candidates) = algorithms
        .mapping
        .iter()
        .find(|(scheme, _)| *scheme == signed.scheme)
        .ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
    let key =
        PublicKey::parse(key_info(certificate)?).map_err(|_| CertificateError::BadEncoding)?;
    key.verify(candidates.iter().copied(), message, signed.signature())
        .map_err(|_| CertificateError::BadSignature)?;
    Ok(HandshakeSignatureValid::assertion())
}

pub(crate) fn verify_tls13(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, RustlsError> {
    verify_tls13_signature_with_raw_key(message, &key_info(certificate)?.into(), signed, algorithms)
}

fn key_info(certificate: &[u8]) -> Result<&[u8], CertificateError> {
    Ok(Fields::parse(certificate).map_err(|_| CertificateError::BadEncoding)?.key_info)
}

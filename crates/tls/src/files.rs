//! Reads certificates and keys from PEM files.

use std::io::Cursor;
use std::path::Path;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_parser::pem::Pem;

use crate::Error;
use crate::x509::certificate::Fields;
use crate::x509::key::PublicKey;
use crate::x509::rejection::Rejection;

/// Maximum size of a certificate, key, CA or CRL file. A larger file is rejected without being read.
const FILE_BYTES_MAX: u64 = 64 << 20;
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// A chain of at least one certificate, with its key. Two pairs are equal if their chains are.
#[derive(Clone)]
pub(crate) struct KeyPair {
    pub(crate) certified: Arc<CertifiedKey>,
    /// Number of malformed PEM blocks that were skipped in the certificate file.
    pub(crate) broken_blocks: usize,
}

impl PartialEq for KeyPair {
    fn eq(&self, other: &Self) -> bool {
        self.certified.cert == other.certified.cert
    }
}

/// Reads a file, unless it exceeds the size limit.
pub(crate) fn read(path: &Path) -> Result<Vec<u8>, Error> {
    let failed = |source| Error::File { path: path.to_owned(), source };
    if std::fs::metadata(path).map_err(failed)?.len() > FILE_BYTES_MAX {
        let reason = format!("has more than {FILE_BYTES_MAX} bytes");
        return Err(Error::Content { path: path.to_owned(), reason });
    }
    std::fs::read(path).map_err(failed)
}

/// Loads the certificates of a PEM file in order, skipping other blocks.
pub(crate) fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    Ok(parse_pem_certificates(&read(path)?).0)
}

/// Returns the certificates in PEM text, and the number of malformed blocks. Go skips malformed blocks too.
pub(crate) fn parse_pem_certificates(text: &[u8]) -> (Vec<CertificateDer<'static>>, usize) {
    const BEGIN: &[u8] = b"-----BEGIN";
    let begins = |at: &usize| {
        (*at == 0 || matches!(text[at - 1], b'\n' | b'\r')) && text[*at..].starts_with(BEGIN)
    };
    let boundaries: Vec<usize> = (0..text.len()).filter(begins).chain([text.len()]).collect();
    let is_hidden = text.strip_prefix(BYTE_ORDER_MARK).is_some_and(|rest| rest.starts_with(BEGIN));
    let mut certificates = Vec::new();
    let mut broken = usize::from(is_hidden);
    for block in boundaries.windows(2) {
        match CertificateDer::pem_slice_iter(&text[block[0]..block[1]]).next() {
            Some(Ok(certificate)) => certificates.push(certificate),
            Some(Err(_)) => broken += 1,
            None => {}
        }
    }
    (certificates, broken)
}

/// Returns the first key in PEM text, as DER. For a certificate, returns its public key.
pub fn key_from_pem(text: &[u8]) -> Option<Vec<u8>> {
    let (block, _) = Pem::read(Cursor::new(strip_whitespace(text))).ok()?;
    match block.parse_x509() {
        Ok(certificate) => Some(certificate.public_key().raw.to_vec()),
        Err(_) => Some(block.contents),
    }
}

/// Removes the byte order mark, indentation, and whitespace within the Base64 content from PEM text.
pub(crate) fn strip_whitespace(text: &[u8]) -> Vec<u8> {
    let text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text);
    let line = |line: &[u8]| match line.trim_ascii_start() {
        border if border.starts_with(b"-----") => border.to_vec(),
        rest => rest.iter().copied().filter(|byte| !matches!(byte, b' ' | b'\t')).collect(),
    };
    text.split_inclusive(|byte| *byte == b'\n').flat_map(line).collect()
}

/// Loads a certificate chain and its key, and checks that they match.
pub(crate) fn load_key_pair(
    cert: &Path,
    key: &Path,
    provider: &CryptoProvider,
) -> Result<KeyPair, Error> {
    let refused = |reason: &str| Error::Pair {
        cert: cert.to_owned(),
        key: key.to_owned(),
        reason: reason.to_owned(),
    };
    let (chain, broken_blocks) = parse_pem_certificates(&read(cert)?);
    if chain.is_empty() {
        return Err(refused("failed to find any PEM data in certificate input"));
    }
    let text = read(key)?;
    // The parser's error is dropped, because no part of a key may reach a log.
    let secret = PrivateKeyDer::from_pem_slice(&text).map_err(|_| refused(why_no_key(&text)))?;
    let load = provider.key_provider.load_private_key(secret);
    let key = load.map_err(|_| refused(&why_unsupported(&chain[0])))?;
    let leaf =
        Fields::parse(&chain[0]).map_err(|_| refused("unusable certificate: BadEncoding"))?;
    // The pair is also accepted if rustls cannot tell whether the keys match.
    if key.public_key().is_some_and(|public| public.as_ref() != leaf.key_info) {
        return Err(refused("private key does not match public key"));
    }
    Ok(KeyPair { certified: Arc::new(CertifiedKey::new(chain, key)), broken_blocks })
}

/// Explains why PEM text has no readable private key. The explanations are constants, so they cannot reveal a key.
fn why_no_key(text: &[u8]) -> &'static str {
    let text = String::from_utf8_lossy(text);
    if text.contains("-----BEGIN ENCRYPTED PRIVATE KEY-----")
        || text.contains("Proc-Type: 4,ENCRYPTED")
    {
        "the private key is encrypted; decrypt it with openssl pkey"
    } else if text.contains("-----BEGIN CERTIFICATE-----") && !text.contains("PRIVATE KEY-----") {
        "found a certificate rather than a key in the PEM for the private key"
    } else {
        "failed to find any PEM data in key input"
    }
}

/// Explains why the private key for this certificate cannot be loaded. The explanation is derived only from the
/// certificate, which is public.
fn why_unsupported(certificate: &[u8]) -> String {
    let key = Fields::parse(certificate).and_then(|fields| PublicKey::parse(fields.key_info));
    match key.map(|key| key.check_supported()) {
        Ok(Err(Rejection::OnlyInGo(reason))) => reason.to_string(),
        _ => "unsupported or malformed private key".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_read_as_people_save_it() {
        for text in [
            "-----BEGIN PUBLIC KEY-----\nAAEC\nAwQF\n-----END PUBLIC KEY-----\n",
            "-----BEGIN PUBLIC KEY-----\r\nAAEC\r\nAwQF\r\n-----END PUBLIC KEY-----",
            "  -----BEGIN PUBLIC KEY-----\n\tAA EC\n  AwQF \n  -----END PUBLIC KEY-----\n",
            "\u{feff}-----BEGIN PUBLIC KEY-----\nAAECAwQF\n-----END PUBLIC KEY-----\n",
            "of the tests\n-----BEGIN PUBLIC KEY-----\nAAECAwQF\n-----END PUBLIC KEY-----\n",
        ] {
            assert_eq!(key_from_pem(text.as_bytes()), Some(vec![0, 1, 2, 3, 4, 5]), "{text:?}");
        }
        assert_eq!(key_from_pem(b"AAECAwQF"), None);
    }

    #[test]
    fn a_key_file_without_a_readable_key_is_explained() {
        let block = |label: &str, body: &str| {
            format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n")
        };
        let certificate = block("CERTIFICATE", "AAEC");
        let encrypted = block("ENCRYPTED PRIVATE KEY", "AAEC");
        let headers = "Proc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\nAAEC";
        for (text, wanted) in [
            (format!("{certificate}{encrypted}"), "is encrypted"),
            (encrypted, "is encrypted"),
            (block("RSA PRIVATE KEY", headers), "is encrypted"),
            (format!("{certificate}{}", block("PRIVATE KEY", "!!!!")), "any PEM data"),
            (certificate, "a certificate rather than a key"),
            (String::new(), "any PEM data"),
        ] {
            assert!(PrivateKeyDer::from_pem_slice(text.as_bytes()).is_err(), "{text}");
            assert!(why_no_key(text.as_bytes()).contains(wanted), "{text}");
        }
    }
}

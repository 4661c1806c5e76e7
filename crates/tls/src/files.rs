//! Reads certificates and keys from PEM files.

use std::io::Cursor;
use std::path::Path;
use std::sync::Arc;

use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SigningKey};
use x509_parser::pem::Pem;

use crate::pem::{self, Block};
use crate::x509::certificate::Fields;
use crate::x509::key::PublicKey;
use crate::x509::rejection::Rejection;
use crate::{Error, Identity, TlsInfo, x509};

/// Maximum size of a certificate, key, CA or CRL file. A larger file is rejected without being read.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// A chain of at least one certificate, with its key. Two pairs are equal if their chains are.
#[derive(Clone)]
pub(crate) struct KeyPair {
    pub(crate) certified: Arc<CertifiedKey>,
    /// Number of malformed PEM blocks after the leaf. Each may be a missing intermediate CA.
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

/// Loads the chain in a certificate file, skipping other blocks.
pub(crate) fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    Ok(pem::blocks(&read(path)?).iter().filter_map(chain_certificate).collect())
}

/// Returns the certificate in a block of a certificate file. Unlike in a CA file, etcd checks the label here.
fn chain_certificate(block: &Block<'_>) -> Option<CertificateDer<'static>> {
    let der = block.content.as_ref().filter(|_| block.label == pem::CERTIFICATE)?;
    (block.is_strict || Fields::parse(der).is_ok()).then(|| der.clone().into())
}

/// Returns the common name of the certificate that `info` presents, or None if the certificate is unreadable.
pub fn own_common_name(info: &TlsInfo) -> Option<String> {
    let cert = info.cert_file.as_deref()?;
    let load = |key| load_key_pair(cert, key, &aws_lc_rs::default_provider()).ok();
    let chain = match info.key_file.as_deref().and_then(load) {
        Some(pair) => pair.certified.cert.clone(),
        None => load_certificates(cert).ok()?,
    };
    Some(Identity::from_der(chain.first()?).ok()?.common_name)
}

/// Returns the first key in PEM text, as DER. For a certificate, returns its public key.
pub fn key_from_pem(text: &[u8]) -> Option<Vec<u8>> {
    let lenient = Pem::read(Cursor::new(pem::strip_whitespace(text))).ok().map(|(block, _)| block);
    let is_private = |label: &[u8]| label.ends_with(b"PRIVATE KEY");
    let needs_private = lenient.as_ref().is_some_and(|block| is_private(block.label.as_bytes()));
    // Prefer the block that etcd reads, unless that is only the public half of an earlier, indented key.
    let strict = pem::blocks(text).into_iter().find(|block| block.is_strict);
    let strict = strict.filter(|block| !needs_private || is_private(block.label));
    let der = strict.and_then(|block| block.content).or(lenient.map(|block| block.contents))?;
    match x509_parser::parse_x509_certificate(&der) {
        Ok((_, certificate)) => Some(certificate.public_key().raw.to_vec()),
        Err(_) => Some(der),
    }
}

/// Loads a certificate chain and its key, and checks that they match.
pub(crate) fn load_key_pair(
    cert: &Path,
    key: &Path,
    provider: &CryptoProvider,
) -> Result<KeyPair, Error> {
    let refused = |reason| Error::Pair { cert: cert.to_owned(), key: key.to_owned(), reason };
    let cert_text = read(cert)?;
    let blocks = pem::blocks(&cert_text);
    let is_certificate = |block: &Block<'_>| chain_certificate(block).is_some();
    let Some(first) = blocks.iter().position(is_certificate) else {
        return Err(refused("failed to find any PEM data in certificate input".to_owned()));
    };
    let key_text = read(key)?;
    let pair_from = |leaf: usize| pair_with_key(&blocks[leaf..], &key_text, provider);
    // etcd may skip the first certificate because of a flaw in its PEM, and use a later one as the leaf.
    let first_in_etcd = blocks.iter().position(|block| block.is_strict && is_certificate(block));
    let pair = first_in_etcd.and_then(|leaf| pair_from(leaf).ok());
    pair.map_or_else(|| pair_from(first), Ok).map_err(refused)
}

/// Pairs the chain in `blocks`, which begin with the leaf, with the matching key in `key_text`.
fn pair_with_key(
    blocks: &[Block<'_>],
    key_text: &[u8],
    provider: &CryptoProvider,
) -> Result<KeyPair, String> {
    let chain: Vec<_> = blocks.iter().filter_map(chain_certificate).collect();
    let is_key = |block: &Block<'_>| block.label.ends_with(b"PRIVATE KEY");
    let key_blocks = pem::blocks(key_text).into_iter().filter(is_key);
    let secrets: Vec<_> = key_blocks.filter_map(|block| block.content).collect();
    let mut keys = secrets.iter().filter_map(|der| load_key(der, provider)).peekable();
    if keys.peek().is_none() {
        return Err(match secrets.is_empty() || is_encrypted(key_text) {
            true => why_no_key(key_text).to_owned(),
            false => why_unsupported(&chain[0]),
        });
    }
    let leaf = Fields::parse(&chain[0]).map_err(|_| "unusable certificate: BadEncoding")?;
    // The pair is also accepted if rustls cannot tell whether the keys match.
    let key = keys.find(|key| key.public_key().is_none_or(|public| *public == *leaf.key_info));
    let key = key.ok_or("private key does not match public key")?;
    let is_broken = |block: &&Block<'_>| {
        block.may_be_certificate() && !block.is_strict && chain_certificate(block).is_none()
    };
    let broken_blocks = blocks.iter().filter(is_broken).count();
    Ok(KeyPair { certified: Arc::new(CertifiedKey::new(chain, key)), broken_blocks })
}

/// Loads a private key. As in Go, the content decides the format, and bytes after the key are ignored. Errors are
/// dropped, because no part of a key may reach a log.
fn load_key(der: &[u8], provider: &CryptoProvider) -> Option<Arc<dyn SigningKey>> {
    let der = x509::first_element(der).unwrap_or(der);
    let formats = [
        PrivateKeyDer::Pkcs8(der.into()),
        PrivateKeyDer::Pkcs1(der.into()),
        PrivateKeyDer::Sec1(der.into()),
    ];
    formats.iter().find_map(|key| provider.key_provider.load_private_key(key.clone_key()).ok())
}

fn is_encrypted(key_text: &[u8]) -> bool {
    let text = String::from_utf8_lossy(key_text);
    text.contains("-----BEGIN ENCRYPTED PRIVATE KEY-----")
        || text.contains("Proc-Type: 4,ENCRYPTED")
}

/// Explains why PEM text has no readable private key. The explanations are constants, so they cannot reveal a key.
fn why_no_key(text: &[u8]) -> &'static str {
    let text = String::from_utf8_lossy(text);
    if is_encrypted(text.as_bytes()) {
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
    fn pem_key_parsing_tolerates_whitespace_bom_and_comments() {
        for text in [
            "-----BEGIN PUBLIC KEY-----\nAAEC\nAwQF\n-----END PUBLIC KEY-----\n",
            "-----BEGIN PUBLIC KEY-----\r\nAAEC\r\nAwQF\r\n-----END PUBLIC KEY-----",
            "  -----BEGIN PUBLIC KEY-----\n\tAA EC\n  AwQF \n  -----END PUBLIC KEY-----\n",
            "\u{feff}-----BEGIN PUBLIC KEY-----\nAAECAwQF\n-----END PUBLIC KEY-----\n",
            "-----BEGIN PUBLIC KEY-----\nComment: a\n\nAAECAwQF\n-----END PUBLIC KEY-----\n",
            " -----BEGIN A-----\n AAAA\n -----END A-----\n-----BEGIN A-----\nAAECAwQF\n-----END A-----\n",
            "of the tests\n-----BEGIN PUBLIC KEY-----\nAAECAwQF\n-----END PUBLIC KEY-----\n",
        ] {
            assert_eq!(key_from_pem(text.as_bytes()), Some(vec![0, 1, 2, 3, 4, 5]), "{text:?}");
        }
        assert_eq!(key_from_pem(b"AAECAwQF"), None);
    }

    #[test]
    fn unusable_key_file_error_states_the_cause() {
        let block = |label: &str, body: &str| {
            format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n")
        };
        let certificate = block("CERTIFICATE", "AAEC");
        let encrypted = block("ENCRYPTED PRIVATE KEY", "AAEC");
        let headers = "Proc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\nAAEC";
        for (text, expected) in [
            (format!("{certificate}{encrypted}"), "is encrypted"),
            (encrypted, "is encrypted"),
            (block("RSA PRIVATE KEY", headers), "is encrypted"),
            (format!("{certificate}{}", block("PRIVATE KEY", "!!!!")), "any PEM data"),
            (certificate, "a certificate rather than a key"),
            (String::new(), "any PEM data"),
        ] {
            let chain = block("CERTIFICATE", "AAEC");
            let chain = pem::blocks(chain.as_bytes());
            let pair = pair_with_key(&chain, text.as_bytes(), &aws_lc_rs::default_provider());
            assert!(pair.err().unwrap().contains(expected), "{text}");
        }
    }
}

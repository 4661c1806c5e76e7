//! Reads certificates and keys from PEM files.

use std::path::Path;
use std::sync::Arc;

use etched_system::FileThread;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SigningKey};

use crate::pem::{self, Block, Pem, Skipped};
use crate::x509::certificate::Fields;
use crate::x509::key::PublicKey;
use crate::x509::rejection::Rejection;
use crate::{Error, Identity, TlsInfo, x509};

/// Maximum size of a certificate, key, CA or CRL file. A larger file is rejected without being read.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// A chain of at least one certificate, with its key.
#[derive(Clone)]
pub(crate) struct KeyPair {
    pub(crate) certified: Arc<CertifiedKey>,
    pub(crate) skipped_in_chain: Vec<Skipped>,
    pub(crate) skipped_in_key: Vec<Skipped>,
}

impl PartialEq for KeyPair {
    fn eq(&self, other: &Self) -> bool {
        self.certified.cert == other.certified.cert
            && self.skipped_in_chain == other.skipped_in_chain
            && self.skipped_in_key == other.skipped_in_key
    }
}

/// Returns the thread that reloads the files of a client or a server.
pub(crate) fn thread<T: Clone + Send + 'static>(loaded: T) -> FileThread<T> {
    let mut thread = FileThread::new("tls-files", loaded);
    thread.wait *= if cfg!(test) { 8 } else { 1 };
    thread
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
    Ok(parse_chain(&read(path)?).0)
}

/// Returns the first certificate in the text of a certificate file, as DER.
pub fn certificate_from_pem(text: &[u8]) -> Option<CertificateDer<'static>> {
    parse_chain(text).0.into_iter().next()
}

/// Returns the chain and the skipped parts. Unlike in a CA file, etcd checks the label here. A private key is not
/// reported, because one file may hold both halves of a pair.
fn parse_chain(text: &[u8]) -> (Vec<CertificateDer<'static>>, Vec<Skipped>) {
    let mut pem = Pem::parse(text);
    pem.blocks.retain(|block| !block.is_private_key());
    let Pem { blocks, skipped } = pem.select(|block| {
        (block.label != pem::CERTIFICATE).then_some("the label is not CERTIFICATE")
    });
    (blocks.into_iter().map(|block| block.content.into()).collect(), skipped)
}

/// Returns the common name of the certificate that `info` presents, or None if the certificate is unreadable.
pub fn own_common_name(info: &TlsInfo) -> Option<String> {
    let chain = load_certificates(info.cert_file.as_deref()?).ok()?;
    Some(Identity::from_der(chain.first()?).ok()?.common_name)
}

/// Returns the first block of PEM text as DER, whatever its label is, as etcd does for the keys of tokens. For a
/// certificate, returns its public key.
pub fn key_from_pem(text: &[u8]) -> Option<Vec<u8>> {
    let Pem { blocks, skipped } = Pem::parse(text);
    pem::log_skipped("a key file of --auth-token", &skipped);
    let der = blocks.into_iter().next()?.content;
    Some(public_key(&der).unwrap_or(der))
}

/// Returns the SubjectPublicKeyInfo of a certificate in DER.
pub fn public_key(certificate: &[u8]) -> Option<Vec<u8>> {
    Some(Fields::parse(certificate).ok()?.key_info.to_vec())
}

/// Loads a certificate chain and its key, and checks that they match.
pub(crate) fn load_key_pair(
    cert: &Path,
    key: &Path,
    provider: &CryptoProvider,
) -> Result<KeyPair, Error> {
    let refused = |reason| Error::Pair { cert: cert.to_owned(), key: key.to_owned(), reason };
    let (chain, skipped_in_chain) = parse_chain(&read(cert)?);
    let Some(leaf) = chain.first() else {
        let reason = "failed to find any PEM data in certificate input";
        return Err(refused(reason.to_owned() + &first_skipped("certificate", &skipped_in_chain)));
    };
    let key_text = read(key)?;
    let Pem { blocks, skipped: skipped_in_key } = Pem::parse(&key_text);
    let signing_key = matching_key(leaf, &blocks, provider).map_err(|reason| {
        let in_chain = first_skipped("certificate", &skipped_in_chain);
        refused(reason + &in_chain + &first_skipped("key", &skipped_in_key))
    })?;
    let certified = Arc::new(CertifiedKey::new(chain, signing_key));
    Ok(KeyPair { certified, skipped_in_chain, skipped_in_key })
}

/// Describes the first skipped part of a file for an error message, because it may be the cause.
fn first_skipped(kind: &str, skipped: &[Skipped]) -> String {
    let describe = |part| format!("; skipped in the {kind} file: {part}");
    skipped.first().map(describe).unwrap_or_default()
}

/// Returns the key of `leaf` among the blocks of a key file.
fn matching_key(
    leaf: &[u8],
    blocks: &[Block<'_>],
    provider: &CryptoProvider,
) -> Result<Arc<dyn SigningKey>, String> {
    let secrets = blocks.iter().filter(|block| block.is_private_key());
    let mut keys = secrets.filter_map(|block| load_key(&block.content, provider)).peekable();
    if keys.peek().is_none() {
        return Err(why_no_key(leaf, blocks));
    }
    let leaf = Fields::parse(leaf).map_err(|_| "unusable certificate: BadEncoding")?;
    // The pair is also accepted if rustls cannot tell whether the keys match.
    let key = keys.find(|key| key.public_key().is_none_or(|public| *public == *leaf.key_info));
    key.ok_or_else(|| "private key does not match public key".to_owned())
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

/// Explains why the blocks have no usable private key. The explanation quotes nothing from them.
fn why_no_key(leaf: &[u8], blocks: &[Block<'_>]) -> String {
    const SEQUENCE: u8 = 0x30;
    // The traditional format of OpenSSL names the cipher in headers, and its content is not DER.
    let is_encrypted = |block: &Block<'_>| {
        let is_der = block.content.starts_with(&[SEQUENCE])
            && x509::first_element(&block.content) == Some(&block.content[..]);
        block.label == b"ENCRYPTED PRIVATE KEY"
            || (block.is_private_key() && block.has_headers && !is_der)
    };
    if blocks.iter().any(is_encrypted) {
        "the private key is encrypted; decrypt it with openssl pkey".to_owned()
    } else if blocks.iter().any(Block::is_private_key) {
        why_unsupported(leaf)
    } else if blocks.iter().any(|block| block.label == pem::CERTIFICATE) {
        "found a certificate rather than a key in the PEM for the private key".to_owned()
    } else {
        "failed to find any PEM data in key input".to_owned()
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
    fn token_key_is_the_first_block_that_go_reads() {
        let good = "-----BEGIN PUBLIC KEY-----\nAAEC\nAwQF\n-----END PUBLIC KEY-----\n";
        let other = "-----BEGIN A-----\nAAAA\n-----END A-----\n";
        for text in [format!("a comment\n{good}{other}"), format!(" {other}{good}")] {
            assert_eq!(key_from_pem(text.as_bytes()), Some(vec![0, 1, 2, 3, 4, 5]), "{text:?}");
        }
        for text in [format!("\u{feff}{good}"), format!(" {good}"), "AAECAwQF".to_owned()] {
            assert_eq!(key_from_pem(text.as_bytes()), None, "{text:?}");
        }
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
            (block("PRIVATE KEY", "!!!!"), "any PEM data"),
            (block("ECPRIVATE KEY", "AAEC"), "any PEM data"),
            (certificate, "a certificate rather than a key"),
            (String::new(), "any PEM data"),
        ] {
            let provider = rustls::crypto::aws_lc_rs::default_provider();
            let pair = matching_key(&[0, 1, 2], &Pem::parse(text.as_bytes()).blocks, &provider);
            assert!(pair.err().unwrap().contains(expected), "{text}");
        }
    }
}

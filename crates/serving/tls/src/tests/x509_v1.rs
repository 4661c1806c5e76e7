//! Tests of clients with X.509 version 1 certificates. Server certificates are tested with clients from other
//! libraries.

use rcgen::SigningKey as _;
use rustls::SupportedProtocolVersion;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};

use super::*;
use crate::x509::der::{BIT_STRING, Reader, SEQUENCE};

/// Splits `der` into its first element and the remaining bytes.
fn split(der: &[u8]) -> (&[u8], &[u8]) {
    der.split_at(Reader(der).any().unwrap().encoded.len())
}

/// Returns the content of a DER element.
fn content(der: &[u8]) -> &[u8] {
    Reader(der).any().unwrap().content
}

/// Encodes a DER element.
fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    match u16::try_from(content.len()).unwrap().to_be_bytes() {
        [0, length @ ..0x80] => [&[tag, length], content].concat(),
        [0, length] => [&[tag, 0x81, length], content].concat(),
        [high, low] => [&[tag, 0x82, high, low], content].concat(),
    }
}

/// The certificate without its version and its extensions, signed by `issuer`.
fn version1(issued: &Issued, issuer: &KeyPair) -> CertificateDer<'static> {
    let (tbs, rest) = split(content(&issued.der));
    let (_version, mut fields) = split(content(tbs));
    let mut kept = Vec::new();
    for _ in 0..6 {
        let (field, rest) = split(fields);
        kept.extend_from_slice(field);
        fields = rest;
    }
    let tbs = element(SEQUENCE, &kept);
    let signature = element(BIT_STRING, &[vec![0], issuer.sign(&tbs).unwrap()].concat());
    element(SEQUENCE, &[&tbs, split(rest).0, &signature].concat()).into()
}

/// Connects with this client certificate chain, which may contain any X.509 version.
fn connect_with_chain(
    certificates: &CertificateDirectory,
    chain: &[CertificateDer<'static>],
    key: &Issued,
    version: &'static SupportedProtocolVersion,
) -> Result<ServerConnection, String> {
    let mut roots = RootCertStore::empty();
    roots.add(certificates.server_ca.der.clone()).unwrap();
    let provider = aws_lc_rs::default_provider();
    let key = provider.key_provider.load_private_key(key.secret()).unwrap();
    let resolver = SingleCertAndKey::from(CertifiedKey::new(chain.to_vec(), key));
    let config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_cert_resolver(Arc::new(resolver));
    handshake(Arc::new(config), &certificates.server())
}

#[test]
fn v1_certificate_is_accepted_only_with_its_private_key() {
    let certificates = CertificateDirectory::new();
    let alice = certificates.client_ca.issue(params("alice"));
    let older = version1(&alice, &certificates.client_ca.key);
    let other = certificates.client_ca.issue(params("mallory"));
    for version in [&TLS12, &TLS13] {
        let connection =
            connect_with_chain(&certificates, std::slice::from_ref(&older), &alice, version)
                .unwrap();
        let leaf = &connection.peer_certificates().unwrap()[0];
        assert_eq!(crate::Identity::from_der(leaf).unwrap().common_name, "alice");
        assert!(
            connect_with_chain(&certificates, std::slice::from_ref(&older), &other, version)
                .is_err(),
            "a different private key is rejected"
        );
    }
}

#[test]
fn v1_certificate_signature_and_expiry_are_verified() {
    let certificates = CertificateDirectory::new();
    let accepts = |chain: &[CertificateDer<'static>], key: &Issued| {
        connect_with_chain(&certificates, chain, key, &TLS13).is_ok()
    };
    let alice = certificates.client_ca.issue(params("alice"));
    let older = version1(&alice, &certificates.client_ca.key);
    assert!(accepts(std::slice::from_ref(&older), &alice));
    assert!(
        !accepts(&[version1(&alice, &certificates.server_ca.key)], &alice),
        "signed by another CA"
    );
    let mut changed = older.to_vec();
    let at = changed.windows(5).position(|bytes| bytes == b"alice").unwrap();
    changed[at..at + 5].copy_from_slice(b"admin");
    assert!(!accepts(&[changed.into()], &alice), "its name was changed");
    let old = certificates.client_ca.issue(params_with("alice", |params| {
        params.not_before = OffsetDateTime::now_utc() - Duration::days(2);
        params.not_after = OffsetDateTime::now_utc() - Duration::days(1);
    }));
    assert!(
        !accepts(&[version1(&old, &certificates.client_ca.key)], &old),
        "an expired certificate is rejected"
    );
}

#[test]
fn v1_certificate_is_rejected_as_an_intermediate() {
    let certificates = CertificateDirectory::new();
    let accepts = |chain: &[CertificateDer<'static>], key: &Issued| {
        connect_with_chain(&certificates, chain, key, &TLS13).is_ok()
    };
    let middle = certificates.client_ca.issue(authority("middle"));
    let leaf = middle.issue(params("a"));
    let older_leaf = version1(&leaf, &middle.key);
    let older_middle = version1(&middle, &certificates.client_ca.key);
    assert!(accepts(&[older_leaf.clone(), middle.der.clone()], &leaf));
    assert!(!accepts(&[older_leaf, older_middle.clone()], &leaf));
    assert!(!accepts(&[leaf.der.clone(), older_middle], &leaf));
}

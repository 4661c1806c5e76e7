//! Fuzz tests for client certificates and certificate files.

use std::sync::Arc;

use etched_fuzz::{Target, outcome, shape};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::Acceptor;
use rustls::server::danger::ClientCertVerifier as _;
use rustls::{ClientConfig, ClientConnection, RootCertStore};

use crate::revocation::Revocation;
use crate::revoked::RevocationList;
use crate::roots::Roots;
use crate::tests::revocation_list;
use crate::verifier::{AllowedNames, ClientVerifier};
use crate::{Hello, Identity, TlsInfo, describe_error, files};

const DIRECTORY: &str = env!("CARGO_MANIFEST_DIR");

struct Chain {
    root: rcgen::Certificate,
    intermediate: rcgen::Certificate,
    leaf: rcgen::Certificate,
    key: KeyPair,
    /// A CRL.
    revoked: Vec<u8>,
}

fn chain() -> Chain {
    let params = |name: &str, authority: bool| {
        let names = vec!["a.example".to_owned(), "127.0.0.1".to_owned(), "*.b".to_owned()];
        let mut params = CertificateParams::new(names).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        if authority {
            params.subject_alt_names.clear();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.key_usages = vec![KeyUsagePurpose::CrlSign, KeyUsagePurpose::KeyCertSign];
        }
        params
    };
    let keys = [(); 3].map(|()| KeyPair::generate().unwrap());
    let [root_key, intermediate_key, key] = keys;
    let root_params = params("root", true);
    let intermediate_params = params("between", true);
    let root = root_params.self_signed(&root_key).unwrap();
    let issuer = Issuer::from_params(&root_params, &root_key);
    let intermediate = intermediate_params.signed_by(&intermediate_key, &issuer).unwrap();
    let issuer = Issuer::from_params(&intermediate_params, &intermediate_key);
    let leaf = params("alice", false).signed_by(&key, &issuer).unwrap();
    let revoked = revocation_list(&issuer, &[1, 200, u64::MAX]);
    Chain { root, intermediate, leaf, key, revoked }
}

/// Fuzzes the chain that an unauthenticated client sends: a leaf with a two-byte length prefix, then an intermediate.
#[test]
fn fuzzed_chains_of_clients_are_good_or_refused() {
    let generated = chain();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("ca.pem");
    std::fs::write(&path, generated.root.pem()).unwrap();
    let verifier = ClientVerifier {
        roots: Arc::new(Roots::load(&path).unwrap()),
        revocation: Revocation::Listed(Arc::new(RevocationList::default())),
        allowed: AllowedNames::new(&TlsInfo {
            allowed_hostname: vec!["x.b".to_owned()],
            ..TlsInfo::default()
        }),
        algorithms: aws_lc_rs::default_provider().signature_verification_algorithms,
        hello: None,
    };
    let seed = |leaf: &[u8], intermediate: &[u8]| {
        [&(leaf.len() as u16).to_be_bytes()[..], leaf, intermediate].concat()
    };
    let leaf = generated.leaf.der();
    let intermediate = generated.intermediate.der();
    let root = generated.root.der();
    let seeds = [seed(leaf, intermediate), seed(root, intermediate), seed(intermediate, root)];
    let mut accepted = 0;
    Target::new(DIRECTORY, "chains").seeds(seeds).memory(256 << 10, 64).run(|input| {
        let Some((length, rest)) = input.split_first_chunk::<2>() else { return 0 };
        let length = usize::from(u16::from_be_bytes(*length)).min(rest.len());
        let (sent, next) = rest.split_at(length);
        let sent = CertificateDer::from(sent);
        let next = CertificateDer::from(next);
        let identity = Identity::from_der(&sent);
        match verifier.verify_client_cert(&sent, std::slice::from_ref(&next), UnixTime::now()) {
            Ok(_) => {
                accepted += 1;
                assert_eq!(
                    identity.ok().map(|identity| identity.common_name),
                    Some("alice".to_owned())
                );
                assert_eq!(
                    (&sent, next.as_ref()),
                    (leaf, intermediate.as_ref()),
                    "a modified certificate was accepted"
                );
                1
            }
            Err(error) => {
                outcome(&describe_error(&error)) ^ shape(&[usize::from(identity.is_ok())])
            }
        }
    });
    assert!(accepted > 0);
}

/// Fuzzes the ClientHello, which arrives before any authentication.
#[test]
fn fuzzed_first_messages_are_shown_without_a_name_or_not_at_all() {
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let mut client =
        ClientConnection::new(Arc::new(config), "a.example".try_into().unwrap()).unwrap();
    let mut seed = Vec::new();
    client.write_tls(&mut seed).unwrap();
    Target::new(DIRECTORY, "hellos").seeds([seed]).memory(256 << 10, 64).run(|input| {
        let Some(hello) = Hello::read(input) else { return 0 };
        let mut acceptor = Acceptor::default();
        acceptor.read_tls(&mut &hello.records()[..]).unwrap();
        match acceptor.accept() {
            Ok(Some(accepted)) => {
                assert_eq!(accepted.client_hello().server_name(), None);
                1
            }
            Ok(None) => 2,
            Err((error, _)) => outcome(&error.to_string()),
        }
    });
}

/// The first byte selects the file type, and the rest is the file's content.
#[test]
fn fuzzed_files_are_read_or_refused() {
    let generated = chain();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("file");
    let cert = directory.path().join("cert.pem");
    std::fs::write(&cert, generated.leaf.pem()).unwrap();
    let provider = aws_lc_rs::default_provider();
    let seeds = [
        [&[0][..], generated.root.pem().as_bytes(), generated.leaf.pem().as_bytes()].concat(),
        [&[1][..], &generated.revoked].concat(),
        [&[2][..], generated.key.serialize_pem().as_bytes()].concat(),
    ];
    let words =
        ["-----BEGIN CERTIFICATE-----\n", "-----END CERTIFICATE-----\n", "-----BEGIN ", "\n", "="];
    Target::new(DIRECTORY, "files").seeds(seeds).dictionary(&words).memory(256 << 10, 64).run(
        |input| {
            let Some((selector, content)) = input.split_first() else { return 0 };
            std::fs::write(&path, content).unwrap();
            let result = match selector % 3 {
                0 => Roots::load(&path).map(|roots| roots.subjects().len()),
                1 => RevocationList::load(&path).map(|list| usize::from(list.contains(&[1]))),
                _ => files::load_key_pair(&cert, &path, &provider).map(|_| 2),
            };
            match result {
                Ok(count) => shape(&[1, usize::from(*selector % 3), count]),
                Err(error) => outcome(error.to_string().rsplit(": ").next().unwrap_or_default()),
            }
        },
    );
}

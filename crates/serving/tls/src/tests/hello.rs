//! Tests of clients whose server name is hidden from rustls.

use rustls::server::Acceptor;
use rustls::version::{TLS12, TLS13};

use super::*;
use crate::Hello;

#[test]
fn handshake_succeeds_with_the_sni_hidden_from_rustls() {
    let certificates = CertificateDirectory::new();
    let server = certificates.server();
    let alice = certificates.client_ca.issue(params("alice"));
    for version in [&TLS12, &TLS13] {
        let mut roots = RootCertStore::empty();
        roots.add(certificates.server_ca.der.clone()).unwrap();
        let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![alice.der.clone()], alice.secret())
            .unwrap();
        let name = ServerName::try_from("localhost").unwrap();
        let mut client = ClientConnection::new(Arc::new(config), name).unwrap();
        let mut first = Vec::new();
        client.write_tls(&mut first).unwrap();
        let hello = Hello::read(&first).unwrap();
        assert_eq!(hello.server_name(), "localhost");
        let mut acceptor = Acceptor::default();
        acceptor.read_tls(&mut &hello.records()[..]).unwrap();
        let accepted = acceptor.accept().ok().flatten().unwrap();
        assert_eq!(accepted.client_hello().server_name(), None);
        let config = server.config_for(&hello).unwrap();
        let connection = hello.while_hashed(|| accepted.into_connection(config)).ok().unwrap();
        let connection = drive_handshake(client, connection).unwrap();
        assert!(connection.peer_certificates().is_some());
    }
}

/// The record of a ClientHello whose only extension is server_name, with this content.
fn with_server_names(content: &[u8]) -> Vec<u8> {
    let vector = |bytes: &[u8]| [&(bytes.len() as u16).to_be_bytes()[..], bytes].concat();
    let extensions = vector(&[&[0, 0][..], &vector(content)].concat());
    // The version, random bytes, no session, one suite and no compression.
    let body = [&[3, 3][..], &[7; 32], &[0, 0, 2, 0x13, 1, 1, 0], &extensions].concat();
    [&[22, 3, 1][..], &vector(&[&[1, 0][..], &vector(&body)].concat())].concat()
}

#[test]
fn sni_is_hidden_only_if_it_has_exactly_one_name() {
    let hidden = |content| Some(Hello::read(&with_server_names(content))?.server_name().to_owned());
    assert_eq!(hidden(b"\0\x05\0\0\x02a-").as_deref(), Some("a-"));
    assert_eq!(hidden(b"\0\x08\0\0\x01a\0\0\x01b"), None, "two names are not hidden");
    assert_eq!(hidden(b"\0\x04\0\0\x01ab"), None, "a list with a trailing byte is not hidden");
    assert_eq!(hidden(b"\0\x03\0\0\0"), None, "an empty name is not hidden");
}

//! Clients whose name for the server rustls does not see.

use rustls::server::Acceptor;
use rustls::version::{TLS12, TLS13};

use super::*;
use crate::Hello;

#[test]
fn a_handshake_goes_on_when_rustls_has_not_seen_the_name_of_the_server() {
    let room = CertificateFolder::new();
    let (server, alice) = (room.server(), room.client_ca.signs(params("alice")));
    for version in [&TLS12, &TLS13] {
        let mut roots = RootCertStore::empty();
        roots.add(room.server_ca.der.clone()).unwrap();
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
        let connection = talk(client, connection).unwrap();
        assert!(connection.peer_certificates().is_some());
    }
}

//! Tests of unusual certificates that Go accepts, and of similar certificates that must still be rejected.

use rcgen::{CertificateParams, CustomExtension, ExtendedKeyUsagePurpose as Eku};
use rustls::{ClientConnection, ServerConnection};

use super::{CertificateDirectory, Issued, authority, drive_handshake, params, params_with, root};
use crate::Client;

/// Whether two members that both use the certificate `server_cert` can connect, when the URL contains `host`.
fn connects(directory: &CertificateDirectory, server_cert: &Issued, host: &'static str) -> bool {
    directory.serve(server_cert);
    let Ok(client) = Client::new(&directory.info(), false) else { return false };
    let client = ClientConnection::new(client.config().unwrap(), host.try_into().unwrap()).unwrap();
    drive_handshake(client, ServerConnection::new(directory.server().config()).unwrap()).is_ok()
}

fn with_critical(id: u64, content: &[u8], mut params: CertificateParams) -> CertificateParams {
    let mut extension = CustomExtension::from_oid_content(&[2, 5, 29, id], content.to_vec());
    extension.set_criticality(true);
    params.custom_extensions.push(extension);
    params
}

#[test]
fn critical_certificate_policies_are_accepted_in_a_valid_chain() {
    let policies = |params| with_critical(32, &[0x30, 7, 0x30, 5, 6, 3, 42, 3, 4], params);
    let directory = CertificateDirectory::new();
    let ca = root(policies(authority("ca")));
    directory.write("ca.pem", &ca.pem);
    let constrained = with_critical(36, &[0x30, 3, 0x80, 1, 0], authority("middle"));
    for (middle, is_accepted) in [
        (ca.issue(policies(authority("middle"))), true),
        (root(authority("ca")).issue(policies(authority("middle"))), false),
        (ca.issue(policies(constrained.clone())), true),
        (ca.issue(constrained), false),
    ] {
        let mut leaf = middle.issue(policies(params("a")));
        leaf.pem += &middle.pem;
        assert_eq!(connects(&directory, &leaf, "localhost"), is_accepted);
    }
}

#[test]
fn server_certificate_needs_the_url_host_and_server_auth_usage() {
    let directory = CertificateDirectory::new();
    let wildcard =
        directory.client_ca.issue(CertificateParams::new(["*.etcd".to_owned()]).unwrap());
    let hosts = ["m.etcd", "etcd", "a.m.etcd", "m.other", "127.0.0.1"];
    assert_eq!(
        hosts.map(|host| connects(&directory, &wildcard, host)),
        [true, false, false, false, false]
    );
    for (usage, is_accepted) in [(Eku::Any, true), (Eku::ClientAuth, false)] {
        let leaf = directory
            .client_ca
            .issue(params_with("a", |params| params.extended_key_usages = vec![usage]));
        assert_eq!(connects(&directory, &leaf, "localhost"), is_accepted);
    }
}

#[test]
fn server_is_rejected_if_its_root_has_an_unknown_critical_extension() {
    let directory = CertificateDirectory::new();
    let unusual_ca = root(with_critical(99, &[5, 0], authority("odd")));
    directory.write("ca.pem", format!("{}{}", directory.client_ca.pem, unusual_ca.pem));
    directory.serve(&directory.client_ca.issue(params("client")));
    let config = Client::new(&directory.info(), false).unwrap().config().unwrap();
    for (ca, is_accepted) in [(&directory.client_ca, true), (&unusual_ca, false)] {
        directory.serve(&ca.issue(params("server")));
        let client =
            ClientConnection::new(std::sync::Arc::clone(&config), "localhost".try_into().unwrap())
                .unwrap();
        let server = ServerConnection::new(directory.server().config()).unwrap();
        assert_eq!(drive_handshake(client, server).is_ok(), is_accepted);
    }
}

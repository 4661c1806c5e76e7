//! Tests of CRL files with several lists, and of the connections that a reloaded list ends.

use std::pin::Pin;
use std::task::{Context, Waker};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rcgen::SerialNumber;

use super::{CertificateDirectory, Issued, authority, handshake, params_with};
use crate::revoked::RevocationList;
use crate::{Client, Revoked, Server, TlsInfo};

fn numbered(issuer: &Issued, serial: u64) -> Issued {
    issuer.issue(params_with("a", |params| params.serial_number = Some(SerialNumber::from(serial))))
}

fn has_ended(revoked: &mut Revoked) -> bool {
    Pin::new(revoked).poll(&mut Context::from_waker(Waker::noop())).is_ready()
}

fn pem(label: &str, der: &[u8]) -> Vec<u8> {
    let base64 = BASE64_STANDARD.encode(der);
    format!("-----BEGIN {label}-----\n{base64}\n-----END {label}-----\n").into_bytes()
}

#[test]
fn every_list_takes_effect_or_the_file_is_refused() {
    let directory = CertificateDirectory::new();
    let first = directory.client_ca.revoke(&[1]);
    let second = directory.client_ca.revoke(&[2]);
    let load = |parts: &[&[u8]]| {
        directory.write("crl", parts.concat());
        RevocationList::load(&directory.path("crl"))
    };
    let first_pem = pem("X509 CRL", &first);
    let second_pem = pem("X509 CRL", &second);
    let complete: [&[&[u8]]; 6] = [
        &[&first, &second],
        &[&first, b"\r\n", &second, b"\0\0 a comment\n"],
        &[&first, &second_pem],
        &[&first_pem, directory.client_ca.pem.as_bytes(), &second_pem],
        &[&first_pem, &pem("CRL", &second)],
        &[&pem("X509 CRL", &[&first[..], &second].concat())],
    ];
    for (case, parts) in complete.into_iter().enumerate() {
        let list = load(parts).unwrap();
        assert!(list.contains(&[1]) && list.contains(&[2]) && !list.contains(&[3]), "{case}");
    }
    let bare = BASE64_STANDARD.encode(&second);
    let damaged: [&[&[u8]]; 8] = [
        &[&first, &second[..second.len() - 1]],
        &[&first, b"a comment\n", &second],
        &[&first_pem, &second],
        &[&first_pem, b" ", &second_pem],
        &[&first_pem, &second_pem[..100]],
        &[&first_pem, bare.as_bytes()],
        &[&first_pem, &pem("PKCS7", &second[1..])],
        &[&pem("X509 CRL", &[&first[..], &second[..9]].concat())],
    ];
    for (case, parts) in damaged.into_iter().enumerate() {
        assert!(load(parts).unwrap_err().to_string().contains(": line "), "{case}");
    }
}

#[test]
fn reloaded_list_ends_only_the_connections_that_it_names() {
    let directory = CertificateDirectory::new();
    let ca = &directory.client_ca;
    directory.write("crl", ca.revoke(&[]));
    let info = TlsInfo { crl_file: Some(directory.path("crl")), ..directory.info() };
    let server = Server::new(info).unwrap();
    let mut middle = authority("middle");
    middle.serial_number = Some(SerialNumber::from(3));
    let middle = ca.issue(middle);
    let chains = [
        vec![numbered(ca, 1).der],
        vec![numbered(ca, 2).der],
        vec![numbered(&middle, 4).der, middle.der],
    ];
    let mut open = chains.each_ref().map(|chain| server.until_revoked(chain));
    for (content, ended) in [
        (b"broken".to_vec(), [false, false, false]),
        (ca.revoke(&[1, 3]), [true, false, true]),
        (ca.revoke(&[1]), [true, false, true]),
    ] {
        directory.write("crl", content);
        server.config();
        assert_eq!(open.each_mut().map(has_ended), ended);
    }
    let mut late = server.until_revoked(&chains[0]);
    assert!(has_ended(&mut late), "the list may change during a handshake");
}

#[test]
fn member_does_not_connect_to_a_revoked_member() {
    let directory = CertificateDirectory::new();
    let own = numbered(&directory.client_ca, 1);
    directory.serve(&own);
    directory.write("crl", directory.client_ca.revoke(&[2]));
    let info = TlsInfo { crl_file: Some(directory.path("crl")), ..directory.info() };
    let client = Client::new(&info, false).unwrap();
    let connects = || handshake(client.config().unwrap(), &directory.server()).is_ok();
    let mut open = client.until_revoked(&[own.der]);
    assert!(connects() && !has_ended(&mut open));
    directory.write("crl", directory.client_ca.revoke(&[1]));
    assert!(!connects() && has_ended(&mut open));
}

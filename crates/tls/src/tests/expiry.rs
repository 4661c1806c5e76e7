//! Tests of expiry tracking for a server's certificate, its CAs and its callers' certificates.

use time::{Duration, OffsetDateTime};

use super::{CertificateDirectory, authority, params_with, root};

#[test]
fn a_chain_expires_with_its_first_certificate_and_a_renewed_one_counts_at_once() {
    let certificates = CertificateDirectory::new();
    let now = OffsetDateTime::now_utc();
    let valid_for = |days, mut params: rcgen::CertificateParams| {
        params.not_after = now + Duration::days(days);
        params
    };
    let intermediate = certificates.server_ca.issue(valid_for(20, authority("between")));
    let server = certificates.server();
    for (leaf_days, chain_days) in [(10, 10), (30, 20)] {
        let mut leaf = intermediate.issue(valid_for(leaf_days, params_with("server", |_| {})));
        leaf.pem += &intermediate.pem;
        certificates.serve(&leaf);
        let expected = (now + Duration::days(chain_days)).unix_timestamp();
        assert_eq!(server.expiry(), Some(expected), "the leaf has {leaf_days} days");
    }
}

/// Sets the validity period to run from `from` to `to` hours from now.
fn valid_between(
    from: i64,
    to: i64,
    mut params: rcgen::CertificateParams,
) -> rcgen::CertificateParams {
    let at = |hours| OffsetDateTime::now_utc() + Duration::hours(hours);
    params.not_before = at(from);
    params.not_after = at(to);
    params
}

#[test]
fn an_expired_ca_is_named_as_the_cause_and_one_that_was_extended_is_not_reported() {
    let directory = CertificateDirectory::new();
    let ca = root(valid_between(-900, -1, authority("old")));
    directory.write("ca.pem", &ca.pem);
    let server = directory.server();
    let client = ca.issue(params_with("a", |_| {}));
    let refusal = directory.connect(&server, &[&client]).unwrap_err();
    assert!(refusal.contains("certificate has expired"), "{refusal}");
    assert!(server.report().authorities[0].is_near());
    assert!(server.report().lacks_valid_authority);
    let extended = authority("old").self_signed(&ca.key).unwrap().pem();
    directory.write(
        "ca.pem",
        ca.pem + &extended + &root(valid_between(-900, -800, authority("older"))).pem,
    );
    assert!(directory.accepts(&server, &[&client]));
    assert!(!server.report().authorities.iter().any(crate::Expiry::is_near));
    assert!(!server.report().lacks_valid_authority);
}

#[test]
fn callers_are_named_until_they_renew_and_their_names_are_few_and_plain() {
    let directory = CertificateDirectory::new();
    let server = directory.server();
    let reported_name = |name: &str, from, to| {
        server.note_caller(
            &directory.client_ca.issue(valid_between(from, to, params_with(name, |_| {}))).der,
            None,
        );
        server.report().callers.into_iter().map(|expiry| expiry.name).collect::<Vec<_>>()
    };
    assert!(reported_name("for a day", -1, 23).is_empty());
    assert_eq!(reported_name("a\"<b>,\n", -1, 240), ["a??b???"]);
    assert!(reported_name("a\"<b>,\n", -1, 2400).is_empty());
    for number in 0..300 {
        let names = reported_name(&number.to_string(), -900, 400 - number);
        assert!(names.len() <= 16 && names[0] == number.to_string());
    }
}

#[test]
fn a_renewal_at_one_address_does_not_hide_a_connected_caller_of_the_same_name() {
    let directory = CertificateDirectory::new();
    let server = directory.server();
    let connect = |host: u8, hours| {
        let client_cert =
            directory.client_ca.issue(valid_between(-900, hours, params_with("api", |_| {})));
        server.note_caller(&client_cert.der, Some([192, 0, 2, host].into()))
    };
    let forgotten = connect(1, 48);
    let _renewed = [connect(2, 48), connect(2, 2400)];
    assert_eq!(server.report().callers.len(), 1);
    drop(forgotten);
    assert_eq!(server.report().callers, []);
}

#[test]
fn a_certificate_without_a_common_name_is_named_by_its_unit() {
    let without_common_name = root(params_with("", |params| {
        params.subject_alt_names.clear();
        params.distinguished_name.push(rcgen::DnType::OrganizationalUnitName, "web");
    }));
    assert_eq!(crate::Expiry::from_der(&without_common_name.der).unwrap().name, "web");
}

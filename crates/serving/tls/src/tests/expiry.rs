//! Tests of expiry tracking for a server's certificate, its CAs and its callers' certificates.

use time::{Duration, OffsetDateTime};

use super::{CertificateDirectory, authority, params_with, root};

#[test]
fn chain_expiry_is_the_earliest_expiry_and_follows_renewals() {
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
fn expired_ca_is_reported_until_it_is_extended() {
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
fn expiring_client_certificates_are_listed_until_renewed() {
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
fn renewal_at_one_address_does_not_hide_another_client_with_the_same_name() {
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
fn certificate_without_a_common_name_is_named_by_its_ou() {
    let without_common_name = root(params_with("", |params| {
        params.subject_alt_names.clear();
        params.distinguished_name.push(rcgen::DnType::OrganizationalUnitName, "web");
    }));
    assert_eq!(crate::Expiry::from_der(&without_common_name.der).unwrap().name, "web");
}

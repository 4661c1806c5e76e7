//! Tests of which renewed files are accepted in place of the current ones.

use rcgen::{CertificateParams, ExtendedKeyUsagePurpose as Eku};
use time::{Duration, OffsetDateTime};

use super::{CertificateDirectory, authority, handshake, params, params_with, root};
use crate::{Client, Expected, Server, TlsInfo};

/// The client and server sides of a member whose certificate is issued to "m".
struct Member(Client, Server);

impl Member {
    fn new(directory: &CertificateDirectory, member_params: CertificateParams) -> Self {
        directory.serve(&directory.client_ca.issue(member_params));
        let info = TlsInfo { allowed_cn: vec!["m".to_owned()], ..directory.info() };
        let expected = Expected { hosts: vec!["localhost".to_owned()], is_mutual: true };
        let client = Client::new(&info, false).unwrap().with_renewal_checks(expected.clone());
        Self(client, Server::new(info).unwrap().with_renewal_checks(expected))
    }

    fn can_connect(&self) -> bool {
        handshake(self.0.config().unwrap(), &self.1).is_ok()
    }

    fn refuses_files(&self) -> bool {
        self.0.report().has_refused_files || self.1.report().has_refused_files
    }
}

fn expired(mut params: CertificateParams) -> CertificateParams {
    params.not_after = OffsetDateTime::now_utc() - Duration::days(1);
    params
}

#[test]
fn unusable_certificate_does_not_replace_a_working_one() {
    let directory = CertificateDirectory::new();
    let member = Member::new(&directory, params("m"));
    let ca = &directory.client_ca;
    let tomorrow = OffsetDateTime::now_utc() + Duration::days(1);
    let mut truncated = ca.issue(params("m"));
    truncated.pem += &ca.pem[..100];
    for (fault, renewed) in [
        ("expired", ca.issue(expired(params("m")))),
        ("not yet valid", ca.issue(params_with("m", |new| new.not_before = tomorrow))),
        (
            "for servers",
            ca.issue(params_with("m", |new| new.extended_key_usages = vec![Eku::ServerAuth])),
        ),
        (
            "for clients",
            ca.issue(params_with("m", |new| new.extended_key_usages = vec![Eku::ClientAuth])),
        ),
        ("without the host", ca.issue(params_with("m", |new| new.subject_alt_names.clear()))),
        ("not allowed", ca.issue(params("other"))),
        ("without its issuer", ca.issue(authority("middle")).issue(params("m"))),
        ("half written", truncated),
    ] {
        directory.serve(&renewed);
        assert!(member.can_connect() && member.refuses_files(), "{fault}");
    }
    directory.serve(&ca.issue(params("m")));
    assert!(member.can_connect() && !member.refuses_files());
}

#[test]
fn faulty_renewal_is_accepted_if_the_current_certificate_is_no_better() {
    let nameless = || params_with("m", |params| params.subject_alt_names.clear());
    for old in [nameless(), expired(params("m"))] {
        let directory = CertificateDirectory::new();
        let member = Member::new(&directory, old);
        directory.serve(&directory.client_ca.issue(nameless()));
        assert!(!member.refuses_files());
    }
}

#[test]
fn unusable_ca_file_is_rejected_but_ca_removal_takes_effect() {
    let directory = CertificateDirectory::new();
    let member = Member::new(&directory, params("m"));
    let ca_pem = &directory.client_ca.pem;
    let other = root(authority("other")).pem;
    directory.write("ca.pem", other.clone() + ca_pem);
    assert!(!member.refuses_files());
    for text in [
        String::new(),
        "<html>503</html>".to_owned(),
        other.clone() + &ca_pem[..200],
        format!("\u{feff}{ca_pem}{other}"),
        root(expired(authority("ca"))).pem,
        root(authority("of another cluster")).pem,
    ] {
        directory.write("ca.pem", &text);
        assert!(member.can_connect() && member.refuses_files(), "{text}");
    }
    directory.write("ca.pem", other);
    assert!(!member.can_connect() && !member.refuses_files());
}

#[test]
fn new_ca_and_certificate_may_be_written_in_any_order() {
    for order in [[true, false], [false, true]] {
        let directory = CertificateDirectory::new();
        let ca = root(authority("new"));
        let member = Member::new(&directory, params("m"));
        for is_ca in order {
            assert!(member.can_connect());
            if is_ca {
                directory.write("ca.pem", &ca.pem)
            } else {
                directory.serve(&ca.issue(params("m")))
            }
        }
        assert!(member.can_connect() && !member.refuses_files());
        assert_eq!(member.1.report().authorities[0].name, "new");
    }
}

#[test]
fn ca_removal_takes_effect_even_if_another_ca_is_added() {
    let directory = CertificateDirectory::new();
    let member = Member::new(&directory, params("m"));
    let kept = root(authority("kept")).pem;
    directory.write("ca.pem", kept.clone() + &directory.client_ca.pem);
    assert!(member.can_connect());
    directory.write("ca.pem", kept + &root(authority("added")).pem);
    assert!(!member.can_connect() && !member.refuses_files());
}

#[test]
fn new_ca_is_deferred_until_its_certificate_is_usable() {
    let directory = CertificateDirectory::new();
    let ca = root(authority("new"));
    let member = Member::new(&directory, params("m"));
    directory.write("ca.pem", &ca.pem);
    let mut with_another_key = ca.issue(params("m"));
    with_another_key.pem = ca.issue(params("m")).pem;
    for renewed in [with_another_key, ca.issue(params("not allowed"))] {
        directory.serve(&renewed);
        assert!(member.can_connect() && member.refuses_files());
    }
}

#[test]
fn renewed_server_certificate_needs_its_intermediate_but_not_its_root() {
    let directory = CertificateDirectory::new();
    let server = directory.server();
    let ca = &directory.server_ca;
    let middle = ca.issue(authority("middle"));
    let old = ca.issue(expired(authority("middle")));
    for (issuer, rest, is_refused) in [
        (&middle, &*middle.pem, false),
        (&middle, "", true),
        (&old, &*old.pem, true),
        (ca, &*ca.pem, false),
        (ca, "", false),
    ] {
        let mut renewed = issuer.issue(params("server"));
        renewed.pem += rest;
        directory.serve(&renewed);
        assert_eq!(server.report().has_refused_files, is_refused);
    }
}

#[test]
fn handshakes_and_reports_continue_while_a_file_read_hangs() {
    let directory = CertificateDirectory::new();
    let member = Member::new(&directory, params("m"));
    // Opening a pipe without a writer blocks, as opening a file on a hung mount does.
    let key = directory.path("key.pem");
    std::fs::remove_file(&key).unwrap();
    assert!(std::process::Command::new("mkfifo").arg(key).status().unwrap().success());
    assert!(member.can_connect());
    assert!(!member.refuses_files());
}

//! Tests of the cluster's membership and version state.

use std::time::Duration;

use etched_cluster::initial::{Discovery, InitialMember};
use etched_cluster::member::Member;
use etched_cluster::same_urls::position;
use etched_cluster::state::Cluster;
use etched_cluster::version::{OWN, Version, joinable_versions};

fn urls(url: &str) -> Vec<String> {
    vec![url.to_owned()]
}

fn cluster(voters: &[u64], learners: &[u64]) -> Cluster {
    let member =
        |id: &u64| Member { id: *id, is_learner: learners.contains(id), ..Member::default() };
    let members = voters.iter().chain(learners).map(|id| (*id, member(id))).collect();
    Cluster { members, ..Cluster::default() }
}

#[test]
fn sole_voter_may_have_learners_but_no_other_voter() {
    assert!(cluster(&[2], &[]).has_sole_voter(2));
    assert!(cluster(&[2], &[1, 3]).has_sole_voter(2));
    assert!(!cluster(&[2], &[1]).has_sole_voter(1));
    assert!(!cluster(&[2, 3], &[]).has_sole_voter(2));
    assert!(!cluster(&[], &[]).has_sole_voter(2));
}

#[test]
fn published_attributes_are_stored_only_for_existing_members() {
    let mut cluster = cluster(&[], &[2]);
    let rows = cluster.set_attributes(2, "b".to_owned(), urls("http://b:1"));
    assert_eq!(rows, [cluster.members[&2].row()]);
    let listed = cluster.members[&2].to_proto();
    assert_eq!((listed.id, &*listed.name, listed.is_learner), (2, "b", true));
    assert_eq!(listed.client_urls, ["http://b:1"]);
    assert_eq!(cluster.set_attributes(3, "c".to_owned(), Vec::new()), []);
}

#[test]
fn versions_are_compared_as_numbers() {
    let with_version =
        |version: &str| Cluster { version: version.to_owned(), ..Cluster::default() };
    for (version, expected) in [("", false), ("3.5.0", false), ("3.6.0", true), ("3.10.0", true)] {
        assert_eq!(with_version(version).version_at_least(3, 6), expected, "{version}");
    }
}

#[test]
fn downgrading_member_can_join_only_a_cluster_one_minor_version_newer() {
    let (first, last) = joinable_versions(true).into_inner();
    assert_eq!((first.previous_minor(), last.previous_minor()), (OWN, OWN));
    let older = Version::parse("3.5.0").expect("the version is valid");
    assert!(
        joinable_versions(false).contains(&older) && !joinable_versions(false).contains(&first)
    );
}

#[test]
fn member_is_matched_by_url_text_and_then_by_resolved_address() {
    let a = urls("http://a.invalid:1");
    let b = urls("http://b.invalid:1");
    assert_eq!(position(&[&a, &b], &b), Some(1), "no name is looked up");
    let first = urls("http://127.0.0.1:1");
    let second = urls("http://127.0.0.2:1");
    // The system resolves this short form of an address without a name server.
    assert_eq!(position(&[&second, &second, &first], &urls("http://127.1:1")), Some(2));
    assert_eq!(position(&[&first], &second), None);
    let member = InitialMember { name: "m".to_owned(), peer_urls: first.clone() };
    assert_eq!(member.check_peer_urls(&first), Ok(()));
    assert!(member.check_peer_urls(&second).is_err());
}

#[test]
fn discovery_password_is_redacted_in_debug_output() {
    let discovery = Discovery {
        endpoints: urls("http://d:1"),
        dial_timeout: Duration::ZERO,
        request_timeout: Duration::ZERO,
        insecure: true,
        skip_verify: false,
        cert_file: None,
        key_file: None,
        ca_file: None,
        user: Some(("name".to_owned(), "secret".to_owned())),
    };
    let printed = format!("{discovery:?}");
    assert!(printed.contains("http://d:1") && !printed.contains("secret"), "{printed}");
}

//! Fuzzes the chain verifier with a signature check that accepts everything.
//!
//! With real signatures, a changed certificate never reaches the constraints and policies. The verifier takes its
//! algorithms as an argument, so the stub exists only in this test module.

use std::cell::Cell;
use std::net::IpAddr;

use etched_fuzz::{Target, outcome};
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, CustomExtension, DnType,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyPair, NameConstraints, SanType,
};
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
    UnixTime, alg_id,
};

use crate::Identity;
use crate::chain::{self, CERTIFICATES_MAX, Purpose, SIGNATURE_CHECKS_MAX};
use crate::roots::Roots;
use crate::x509::rejection::{OnlyInGo, Rejection};

/// Extensions, each as the last component of its OID and its content.
type Extension = (u64, &'static [u8]);
const POLICY_1: Extension = (32, b"\x30\x06\x30\x04\x06\x02\x2a\x01");
const POLICY_2: Extension = (32, b"\x30\x06\x30\x04\x06\x02\x2a\x02");
const ANY_POLICY: Extension = (32, b"\x30\x08\x30\x06\x06\x04\x55\x1d\x20\x00");
const MAP_1_TO_2: Extension = (33, b"\x30\x0a\x30\x08\x06\x02\x2a\x01\x06\x02\x2a\x02");
const REQUIRE_POLICY: Extension = (36, b"\x30\x06\x80\x01\x00\x81\x01\x02");
const INHIBIT_ANY_POLICY: Extension = (54, b"\x02\x01\x01");
/// Permits URIs and mail addresses in a domain, and excludes one host name and one mailbox.
const NAME_CONSTRAINTS: Extension = (
    30,
    b"\x30\x2d\xa0\x13\x30\x07\x86\x05.test\x30\x08\x81\x06a.test\
      \xa1\x16\x30\x08\x82\x06x.test\x30\x0a\x81\x08v@a.test",
);

thread_local! {
    static SIGNATURE_CHECKS: Cell<usize> = const { Cell::new(0) };
}

#[derive(Debug)]
struct AnySignature;

impl SignatureVerificationAlgorithm for AnySignature {
    fn verify_signature(&self, _: &[u8], _: &[u8], _: &[u8]) -> Result<(), InvalidSignature> {
        SIGNATURE_CHECKS.set(SIGNATURE_CHECKS.get() + 1);
        Ok(())
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ED25519
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ED25519
    }
}

fn authority(name: &str, extensions: &[Extension]) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(100));
    for (id, content) in extensions {
        let extension = CustomExtension::from_oid_content(&[2, 5, 29, *id], content.to_vec());
        params.custom_extensions.push(extension);
    }
    params
}

fn issue(params: &CertificateParams, issuer: &str) -> CertificateDer<'static> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    params.signed_by(&key, &Issuer::new(authority(issuer, &[]), &key)).unwrap().der().clone()
}

fn leaf(issuer: &str, policy: Extension) -> CertificateDer<'static> {
    let mut params = authority("leaf", &[policy]);
    params.is_ca = IsCa::ExplicitNoCa;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params.subject_alt_names = vec![
        SanType::DnsName("a.test".try_into().unwrap()),
        SanType::DnsName("*.b.test".try_into().unwrap()),
        SanType::IpAddress([127, 0, 0, 1].into()),
        SanType::Rfc822Name("u@a.test".try_into().unwrap()),
        SanType::URI("spiffe://u@a.test:1/b?c".try_into().unwrap()),
    ];
    issue(&params, issuer)
}

/// One CA, which may sign only for the domain `test` and for IPv4 loopback addresses.
fn roots() -> Roots {
    let mut params = authority("root", &[]);
    let loopback = GeneralSubtree::IpAddress(CidrSubnet::from_v4_prefix([127, 0, 0, 0], 8));
    params.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DnsName("test".to_owned()), loopback],
        excluded_subtrees: Vec::new(),
    });
    Roots::from_parsable([issue(&params, "root")].into_iter())
}

fn verify(roots: &Roots, list: &[CertificateDer<'_>]) -> Result<(), Rejection> {
    SIGNATURE_CHECKS.set(0);
    chain::verify(roots, &list[0], &list[1..], Purpose::Client, &[&AnySignature], UnixTime::now())
}

/// Lists of certificates, each with its verdict.
fn seeds() -> Vec<(Vec<CertificateDer<'static>>, Result<(), Rejection>)> {
    let upper = authority("b", &[ANY_POLICY, REQUIRE_POLICY, INHIBIT_ANY_POLICY]);
    let upper = issue(&upper, "root");
    let lower = issue(&authority("a", &[POLICY_1, MAP_1_TO_2, NAME_CONSTRAINTS]), "b");
    let cycle = (0..6).map(|_| issue(&authority("a", &[]), "a"));
    let padded = |count| {
        let mut list = vec![leaf("root", POLICY_1)];
        list.resize(count, vec![0].into());
        list
    };
    let too_many = OnlyInGo::TooManyCertificates { count: 129, limit: 128 };
    vec![
        (padded(1), Ok(())),
        (padded(128), Ok(())),
        (padded(129), Err(Rejection::OnlyInGo(too_many))),
        (vec![leaf("a", POLICY_2), lower.clone(), upper.clone()], Ok(())),
        (vec![leaf("a", POLICY_1), lower, upper], Err(Rejection::InvalidPolicies)),
        (cycle.collect(), Err(Rejection::TooManySignatureChecks)),
    ]
}

fn encode(list: &[CertificateDer<'_>]) -> Vec<u8> {
    list.iter().flat_map(|der| [&(der.len() as u16).to_be_bytes(), &der[..]].concat()).collect()
}

fn decode(mut input: &[u8]) -> Vec<CertificateDer<'_>> {
    let mut list = Vec::new();
    while let Some((length, rest)) = input.split_first_chunk() {
        let (der, rest) = rest.split_at(usize::from(u16::from_be_bytes(*length)).min(rest.len()));
        list.push(der.into());
        input = rest;
    }
    list
}

fn assert_names_are_permitted(leaf: &CertificateDer<'_>) {
    let identity = Identity::from_der(leaf).unwrap();
    for name in &identity.dns_names {
        assert!(name.rsplit('.').next().unwrap().eq_ignore_ascii_case("test"), "{name:?}");
    }
    assert!(identity.ip_addresses.iter().all(IpAddr::is_loopback), "{identity:?}");
}

/// The input is any number of certificates, each with a two-byte length prefix.
#[test]
fn fuzzed_unsigned_chains_obey_constraints_and_limits() {
    let roots = roots();
    let seeds = seeds().into_iter().map(|(list, verdict)| {
        assert_eq!(verify(&roots, &list), verdict);
        encode(&list)
    });
    let target = Target::new(env!("CARGO_MANIFEST_DIR"), "unsigned-chains").seeds(seeds);
    target.bytes_max(64 << 10).memory(256 << 10, 64).run(|input| {
        let mut list = decode(input);
        if list.is_empty() {
            return 0;
        }
        let verdict = verify(&roots, &list);
        let checks_max = if list.len() > CERTIFICATES_MAX { 0 } else { SIGNATURE_CHECKS_MAX };
        assert!(SIGNATURE_CHECKS.get() <= checks_max);
        if verdict.is_ok() {
            assert_names_are_permitted(&list[0]);
        }
        // In a longer list, the order can decide whether the search reaches its limit.
        if matches!(list.len(), 3 | 4) {
            list[1..].reverse();
            assert_eq!(
                verify(&roots, &list).is_ok(),
                verdict.is_ok(),
                "the order changes the verdict"
            );
        }
        verdict.map_or_else(|reason| outcome(&reason.to_string()), |()| 1)
    });
}

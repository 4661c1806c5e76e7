//! Checks the certificate policies of a chain, by RFC 5280, section 6.1.
//!
//! Like etcd, etched asks for no particular policy. But an intermediate CA can demand that one policy is valid along the
//! whole chain. Only the deepest level of the RFC's tree decides that, so no other level is kept.

use std::collections::BTreeSet;

use x509_parser::extensions::{ParsedExtension, PolicyMapping};
use x509_parser::prelude::X509Certificate;

/// The encoded OID of `anyPolicy`.
const ANY: &[u8] = &[0x55, 0x1d, 0x20, 0];

/// Encoded OIDs.
type Policies<'a> = BTreeSet<&'a [u8]>;

/// The extensions of a certificate that concern policies.
struct Extensions<'a> {
    policies: Policies<'a>,
    mappings: &'a [PolicyMapping<'a>],
    limits: Limits,
}

/// The numbers of certificates that may follow before a policy is required, before mappings are forbidden, and before
/// `anyPolicy` no longer counts.
#[derive(Clone, Copy)]
struct Limits {
    explicit: u32,
    mapping: u32,
    any: u32,
}

impl Limits {
    const NONE: Self = Self { explicit: u32::MAX, mapping: u32::MAX, any: u32::MAX };

    /// The limits below a CA that has its `own`.
    fn below(self, own: Self, is_self_issued: bool) -> Self {
        let next = |limit: u32, own| limit.saturating_sub((!is_self_issued).into()).min(own);
        Self {
            explicit: next(self.explicit, own.explicit),
            mapping: next(self.mapping, own.mapping),
            any: next(self.any, own.any),
        }
    }
}

impl<'a> Extensions<'a> {
    fn new(certificate: &'a X509Certificate<'a>) -> Self {
        let mut found = Self { policies: Policies::new(), mappings: &[], limits: Limits::NONE };
        for extension in certificate.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::CertificatePolicies(policies) => {
                    found.policies.extend(policies.iter().map(|one| one.policy_id.as_bytes()));
                }
                ParsedExtension::PolicyMappings(all) => found.mappings = &all.mappings,
                ParsedExtension::PolicyConstraints(limits) => {
                    found.limits.explicit = limits.require_explicit_policy.unwrap_or(u32::MAX);
                    found.limits.mapping = limits.inhibit_policy_mapping.unwrap_or(u32::MAX);
                }
                ParsedExtension::InhibitAnyPolicy(limit) => found.limits.any = limit.skip_certs,
                _ => {}
            }
        }
        found
    }

    /// The policies that are valid down to this certificate, if its issuer allows the `expected` ones.
    fn valid(&self, expected: &Policies<'a>, counts_any: bool) -> Policies<'a> {
        let is_expected = |policy: &&[u8]| *policy != ANY && allows(expected, policy);
        let mut valid: Policies<'a> = self.policies.iter().copied().filter(is_expected).collect();
        if counts_any && self.policies.contains(ANY) {
            valid.extend(expected);
        }
        valid
    }
}

fn allows(policies: &Policies<'_>, policy: &[u8]) -> bool {
    policies.contains(policy) || policies.contains(ANY)
}

/// `chain` begins below the root, whose policies do not count, and ends with the leaf.
pub(crate) fn are_valid(chain: &[X509Certificate<'_>]) -> bool {
    let Some((leaf, issuers)) = chain.split_last() else { return true };
    let (mut expected, mut limits, mut all_have_policies) =
        (Policies::from([ANY]), Limits::NONE, true);
    for issuer in issuers {
        let own = Extensions::new(issuer);
        let is_self_issued = issuer.subject().as_raw() == issuer.issuer().as_raw();
        let valid = own.valid(&expected, limits.any > 0 || is_self_issued);
        let mappings = own
            .mappings
            .iter()
            .map(|one| (one.issuer_domain_policy.as_bytes(), one.subject_domain_policy.as_bytes()));
        expected = &valid - &mappings.clone().map(|(from, _)| from).collect();
        all_have_policies &= !own.policies.is_empty();
        if limits.mapping > 0 && all_have_policies {
            if mappings.clone().any(|(from, to)| from == ANY || to == ANY) {
                return false;
            }
            expected.extend(mappings.filter(|(from, _)| allows(&valid, from)).map(|(_, to)| to));
        }
        limits = limits.below(own.limits, is_self_issued);
    }
    let own = Extensions::new(leaf);
    limits.below(own.limits, false).explicit > 0 || !own.valid(&expected, limits.any > 0).is_empty()
}

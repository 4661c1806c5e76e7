//! Checks the certificate policies of a chain, by RFC 5280, section 6.1.
//!
//! Like etcd, etched requires no particular policy. However, an intermediate CA can require that at least one policy is
//! valid along the whole chain. The result depends only on the deepest level of the RFC's policy tree, so only that
//! level is stored.

use std::collections::BTreeSet;

use super::certificate::Certificate;
use super::extensions::PolicyExtensions;

/// The encoded OID of `anyPolicy`.
const ANY: &[u8] = &[0x55, 0x1d, 0x20, 0];

/// Encoded OIDs.
type Policies<'a> = BTreeSet<&'a [u8]>;

/// Three counters from RFC 5280. Each is the number of further certificates after which a rule takes effect: a policy
/// is required (`explicit`), policy mappings are forbidden (`mapping`), or `anyPolicy` is ignored.
#[derive(Clone, Copy)]
struct Limits {
    explicit: u32,
    mapping: u32,
    any: u32,
}

impl Limits {
    const NONE: Self = Self { explicit: u32::MAX, mapping: u32::MAX, any: u32::MAX };

    /// Reads the limits that a certificate declares. As in Go, a negative number means no limit.
    fn of(extensions: &PolicyExtensions<'_>) -> Self {
        let limit =
            |value: Option<i64>| value.and_then(|value| value.try_into().ok()).unwrap_or(u32::MAX);
        Self {
            explicit: limit(extensions.require_explicit),
            mapping: limit(extensions.inhibit_mapping),
            any: limit(extensions.inhibit_any),
        }
    }

    /// Returns the limits that apply below a CA that declares the limits `declared`.
    fn below(self, declared: Self, is_self_issued: bool) -> Self {
        let next =
            |limit: u32, declared| limit.saturating_sub((!is_self_issued).into()).min(declared);
        Self {
            explicit: next(self.explicit, declared.explicit),
            mapping: next(self.mapping, declared.mapping),
            any: next(self.any, declared.any),
        }
    }
}

/// Returns the policies that remain valid at a certificate. `listed` are the policies in the certificate, and
/// `expected` are the policies that its issuer allows.
fn valid<'a>(listed: &Policies<'a>, expected: &Policies<'a>, counts_any: bool) -> Policies<'a> {
    let is_expected = |policy: &&[u8]| *policy != ANY && allows(expected, policy);
    let mut valid: Policies<'a> = listed.iter().copied().filter(is_expected).collect();
    if counts_any && listed.contains(ANY) {
        valid.extend(expected);
    }
    valid
}

fn allows(policies: &Policies<'_>, policy: &[u8]) -> bool {
    policies.contains(policy) || policies.contains(ANY)
}

/// Whether the chain satisfies its policy constraints. `chain` starts with the leaf and excludes the root, whose
/// policies are ignored.
pub(crate) fn are_valid(chain: &[&Certificate<'_>]) -> bool {
    let Some((leaf, issuers)) = chain.split_first() else { return true };
    let mut expected = Policies::from([ANY]);
    let mut limits = Limits::NONE;
    let mut all_have_policies = true;
    for issuer in issuers.iter().rev() {
        let policies = &issuer.extensions.policies;
        let is_self_issued = issuer.fields.subject == issuer.fields.issuer;
        let valid = valid(&policies.listed, &expected, limits.any > 0 || is_self_issued);
        expected = &valid - &policies.mappings.iter().map(|mapping| mapping.from).collect();
        all_have_policies &= !policies.listed.is_empty();
        if limits.mapping > 0 && all_have_policies {
            if policies.mappings.iter().any(|mapping| mapping.from == ANY || mapping.to == ANY) {
                return false;
            }
            let applied = policies.mappings.iter().filter(|mapping| allows(&valid, mapping.from));
            expected.extend(applied.map(|mapping| mapping.to));
        }
        limits = limits.below(Limits::of(policies), is_self_issued);
    }
    let policies = &leaf.extensions.policies;
    limits.below(Limits::of(policies), false).explicit > 0
        || !valid(&policies.listed, &expected, limits.any > 0).is_empty()
}

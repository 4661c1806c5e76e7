//! Checks the alternative names of a chain against the name constraints of its CAs.
//!
//! A CA's constraints apply to all certificates below that CA in the chain. As in Go, they do not apply to subjects or
//! common names. Also as in Go, if a CA has any constraint, every alternative name below that CA must have a form that
//! can be compared with constraints.

use std::net::IpAddr;

use super::certificate::Certificate;
use super::extensions::{AlternativeNames, NameConstraints, Network, Subtrees};
use super::rejection::{OnlyInGo, Rejection};
use super::syntax::{self, Mailbox};

/// Maximum number of name-to-constraint comparisons in one verification. A chain that needs more is rejected.
pub(crate) const COMPARISONS_MAX: usize = 250_000;

/// Checks the name constraints of `chain`, which starts with the leaf. Subtracts the number of comparisons from
/// `budget`.
pub(crate) fn check(chain: &[&Certificate<'_>], budget: &mut usize) -> Result<(), Rejection> {
    for (position, issuer) in chain.iter().enumerate() {
        let Some(constraints) = &issuer.extensions.name_constraints else { continue };
        let count = constraints.permitted.len() + constraints.excluded.len();
        for issued in &chain[..position] {
            let names = &issued.extensions.names;
            let remaining = budget.checked_sub(names.len().saturating_mul(count));
            *budget = remaining.ok_or(Rejection::OnlyInGo(OnlyInGo::TooManyComparisons))?;
            check_names(names, constraints)?;
        }
    }
    Ok(())
}

fn check_names(
    names: &AlternativeNames<'_>,
    NameConstraints { permitted, excluded }: &NameConstraints<'_>,
) -> Result<(), Rejection> {
    // Go matches an IPv4-mapped IPv6 address against neither IPv4 nor IPv6 constraints, yet treats the certificate as
    // valid for the IPv4 address. Reject such an address, because it would bypass the constraints.
    let has_networks = !permitted.networks.is_empty() || !excluded.networks.is_empty();
    if has_networks && names.addresses.iter().any(is_mapped) {
        return Err(Rejection::OnlyInGo(OnlyInGo::MappedAddress));
    }
    let address = |address: &IpAddr| {
        let is_listed = |list: &[Network]| list.iter().any(|network| contains(network, *address));
        (permitted.networks.is_empty() || is_listed(&permitted.networks))
            && !is_listed(&excluded.networks)
    };
    let dns = |name: &&str| is_domain_allowed(name, &permitted.dns, &excluded.dns);
    let uri = |host: &String| {
        uri_domain(host).is_some_and(|domain| {
            is_domain_allowed(domain, &permitted.uri_domains, &excluded.uri_domains)
        })
    };
    let email = |address: &&str| {
        Mailbox::parse(address)
            .is_ok_and(|mailbox| is_mailbox_allowed(&mailbox, permitted, excluded))
    };
    let is_allowed = names.addresses.iter().all(address)
        && names.dns.iter().all(dns)
        && names.uri_hosts.iter().all(uri)
        && names.emails.iter().all(email);
    if is_allowed { Ok(()) } else { Err(Rejection::NameNotAuthorized) }
}

fn is_domain_allowed(name: &str, permitted: &[&str], excluded: &[&str]) -> bool {
    syntax::is_domain(name)
        && (permitted.is_empty() || permitted.iter().any(|base| is_in_domain(name, base)))
        && !excluded.iter().any(|base| overlaps(name, base))
}

fn is_mailbox_allowed(
    mailbox: &Mailbox,
    permitted: &Subtrees<'_>,
    excluded: &Subtrees<'_>,
) -> bool {
    let is_permitted = (permitted.mailboxes.is_empty() && permitted.email_domains.is_empty())
        || permitted.mailboxes.contains(mailbox)
        || permitted.email_domains.iter().any(|base| is_in_domain(&mailbox.domain, base));
    is_permitted
        && !excluded.mailboxes.contains(mailbox)
        && !excluded.email_domains.iter().any(|base| overlaps(&mailbox.domain, base))
}

/// Whether `name` is `base` or one of its subdomains. A `base` with a leading dot matches only subdomains, and an empty
/// one matches every name.
fn is_in_domain(name: &str, base: &str) -> bool {
    let Some(start) = name.len().checked_sub(base.len()) else { return false };
    let (prefix, suffix) = name.split_at(start);
    let is_whole_label = prefix.is_empty() || prefix.ends_with('.') || base.starts_with('.');
    base.is_empty() || (is_whole_label && suffix.eq_ignore_ascii_case(base))
}

/// Whether `name` is in the domain `base`, or is a wildcard name that matches `base`.
fn overlaps(name: &str, base: &str) -> bool {
    let parents = name.split_once('.').zip(base.split_once('.'));
    let is_sibling = parents
        .is_some_and(|((_, parent), (_, base_parent))| parent.eq_ignore_ascii_case(base_parent));
    is_in_domain(name, base) || (name.starts_with('*') && is_sibling)
}

/// Returns the host without its port. Returns `None` if the host is empty or is an IP address, because no URI
/// constraint can match such a host.
fn uri_domain(host: &str) -> Option<&str> {
    let domain = match host.rsplit_once(':') {
        Some((domain, _port)) if domain.contains([':', '[', ']']) => return None,
        Some((domain, _port)) => domain,
        None => host,
    };
    (!host.is_empty() && domain.parse::<IpAddr>().is_err()).then_some(domain)
}

fn is_mapped(address: &IpAddr) -> bool {
    address.to_canonical() != *address
}

fn contains(network: &Network, address: IpAddr) -> bool {
    let common_bits = match (network.address, address) {
        (IpAddr::V4(base), IpAddr::V4(other)) => (base.to_bits() ^ other.to_bits()).leading_zeros(),
        (IpAddr::V6(base), IpAddr::V6(other)) if !is_mapped(&network.address) => {
            (base.to_bits() ^ other.to_bits()).leading_zeros()
        }
        _ => return false,
    };
    common_bits >= network.prefix_bits
}

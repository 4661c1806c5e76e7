//! Go's rules for the extensions of each certificate in a chain, as far as webpki lacks them.
//!
//! An extension can restrict what a CA may sign. So a certificate is refused if such an extension cannot be read, or if
//! a critical one is unknown. webpki reads almost no extension of a root. It compares only host names and addresses
//! with their constraints, and skips those that have no counterpart.

use std::collections::BTreeSet;
use std::net::IpAddr;

use webpki::Error;
use x509_parser::asn1_rs::{Any, FromDer as _, Tag};
use x509_parser::extensions::{GeneralName, ParsedExtension, X509Extension};
use x509_parser::oid_registry::OID_X509_EXT_NAME_CONSTRAINTS;
use x509_parser::prelude::X509Certificate;

/// A name constraints extension of at most this many bytes has only empty lists.
const EMPTY_CONSTRAINTS_BYTES: usize = 6;

/// The two lists of a name constraints extension.
const PERMITTED: Tag = Tag(0);
const EXCLUDED: Tag = Tag(1);

/// The two types of names that webpki does not compare.
const EMAIL: Tag = Tag(1);
const URI: Tag = Tag(6);

/// Checks the extensions of one certificate.
pub(crate) fn check(certificate: &X509Certificate<'_>) -> Result<(), Error> {
    let mut seen = BTreeSet::new();
    for extension in certificate.extensions() {
        if !seen.insert(extension.oid.as_bytes()) || !is_well_formed(extension) {
            return Err(Error::ExtensionValueInvalid);
        }
        if extension.critical && !may_be_critical(extension.parsed_extension()) {
            return Err(Error::UnsupportedCriticalExtension);
        }
    }
    Ok(())
}

/// Checks the names below each issuer that has name constraints. `chain` begins with the root. webpki has limited the
/// number of comparisons.
pub(crate) fn check_constrained_names(chain: &[X509Certificate<'_>]) -> Result<(), Error> {
    for (position, issuer) in chain.iter().enumerate() {
        let mut extensions = issuer.extensions().iter();
        let constraints = extensions.find(|one| one.oid == OID_X509_EXT_NAME_CONSTRAINTS);
        let Some(constraints) = constraints else { continue };
        let issued = chain[position + 1..].iter();
        let lists = issued.filter_map(|issued| issued.subject_alternative_name().ok().flatten());
        let mut names = lists.flat_map(|list| &list.value.general_names);
        let subtrees =
            text_subtrees(constraints, PERMITTED).zip(text_subtrees(constraints, EXCLUDED));
        let passes = |name: &GeneralName<'_>| match name {
            GeneralName::URI(_) | GeneralName::RFC822Name(_) => subtrees
                .as_ref()
                .is_some_and(|(permitted, excluded)| is_allowed(name, permitted, excluded)),
            _ => true,
        };
        if !names.all(|name| is_comparable(name) && passes(name)) {
            return Err(Error::NameConstraintViolation);
        }
    }
    Ok(())
}

/// The constraints on URIs and e-mail addresses in one list, or None if one is invalid. The parsed extension cannot give them:
/// its parser stops without an error at an empty list, or at a constraint that it cannot read.
fn text_subtrees<'a>(extension: &X509Extension<'a>, list: Tag) -> Option<Vec<GeneralName<'a>>> {
    der_values(extension.value)
        .flat_map(|lists| der_values(lists.data))
        .filter(|subtrees| subtrees.tag() == list)
        .flat_map(|subtrees| der_values(subtrees.data))
        .filter_map(|subtree| der_values(subtree.data).next())
        .filter(|base| [EMAIL, URI].contains(&base.tag()))
        .map(|base| GeneralName::try_from(base).ok().filter(is_valid_constraint))
        .collect()
}

fn der_values(mut bytes: &[u8]) -> impl Iterator<Item = Any<'_>> {
    std::iter::from_fn(move || {
        let (rest, value) = Any::from_der(bytes).ok()?;
        bytes = rest;
        Some(value)
    })
}

fn is_comparable(name: &GeneralName<'_>) -> bool {
    match name {
        GeneralName::DNSName(name) => is_domain(name),
        GeneralName::RFC822Name(address) => is_mailbox(address),
        GeneralName::URI(uri) => uri_host(uri).is_some_and(is_uri_domain),
        _ => true,
    }
}

fn is_allowed(
    name: &GeneralName<'_>,
    permitted: &[GeneralName<'_>],
    excluded: &[GeneralName<'_>],
) -> bool {
    let is_in_any = |bases: &[GeneralName<'_>]| {
        bases.iter().filter_map(|base| is_in_subtree(name, base)).reduce(|one, other| one || other)
    };
    match (is_in_any(permitted), is_in_any(excluded)) {
        (None, None) => true,
        (Some(false), _) | (_, Some(true)) => false,
        _ => is_literal(name),
    }
}

/// None unless both are URIs or both are e-mail addresses.
fn is_in_subtree(name: &GeneralName<'_>, base: &GeneralName<'_>) -> Option<bool> {
    use GeneralName as N;
    match (name, base) {
        (N::URI(uri), N::URI(domain)) => Some(is_in_domain(uri_host(uri)?, domain)),
        (N::RFC822Name(address), N::RFC822Name(base)) => {
            let (local, host) = address.rsplit_once('@')?;
            Some(match base.rsplit_once('@') {
                Some((user, domain)) => {
                    local == user.replace(['"', '\\'], "") && host.eq_ignore_ascii_case(domain)
                }
                None => is_in_domain(host, base),
            })
        }
        _ => None,
    }
}

/// A domain includes its subdomains. With a leading dot, it does not include itself.
fn is_in_domain(host: &str, domain: &str) -> bool {
    let is_whole_label = |prefix: &str| prefix.is_empty() || prefix.ends_with('.');
    let host = host.to_ascii_lowercase();
    host.strip_suffix(&domain.to_ascii_lowercase()).is_some_and(|prefix| {
        domain.is_empty() || domain.starts_with('.') || is_whole_label(prefix)
    })
}

/// A wildcard, an escape or a quotation could stand for another name.
fn is_literal(name: &GeneralName<'_>) -> bool {
    let is_plain = |text: &str| is_domain(text) && consists_of(text, b"+-._'=");
    match *name {
        GeneralName::URI(uri) => uri_host(uri).is_some_and(is_plain),
        GeneralName::RFC822Name(address) => address.splitn(2, '@').all(is_plain),
        _ => false,
    }
}

/// Whether the text has only letters, digits and these signs.
fn consists_of(text: &str, signs: &[u8]) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || signs.contains(&byte))
}

fn may_be_critical(extension: &ParsedExtension<'_>) -> bool {
    use ParsedExtension as E;
    match extension {
        E::SubjectAlternativeName(names) => names.general_names.iter().any(has_known_type),
        E::NameConstraints(_) => constraints(extension).all(has_known_type),
        E::KeyUsage(_)
        | E::ExtendedKeyUsage(_)
        | E::BasicConstraints(_)
        | E::CRLDistributionPoints(_)
        | E::CertificatePolicies(_)
        | E::PolicyConstraints(_)
        | E::PolicyMappings(_)
        | E::InhibitAnyPolicy(_) => true,
        _ => false,
    }
}

fn is_well_formed(extension: &X509Extension<'_>) -> bool {
    let has_tag = |tag| Any::from_der(extension.value).is_ok_and(|(_, value)| value.tag() == tag);
    match extension.parsed_extension() {
        ParsedExtension::ParseError { .. } => match extension.oid.to_id_string().as_str() {
            // Basic constraints, name constraints, policy mappings, policy constraints, and inhibitAnyPolicy.
            "2.5.29.19" | "2.5.29.30" | "2.5.29.33" | "2.5.29.36" | "2.5.29.54" => false,
            // Go reads less of the following ones than this parser does. The first is the subject's key identifier.
            "2.5.29.14" => has_tag(Tag::OctetString),
            // Names, CRL distribution points, policies, the issuer's key identifier, and the issuer's URLs.
            "2.5.29.17" | "2.5.29.31" | "2.5.29.32" | "2.5.29.35" | "1.3.6.1.5.5.7.1.1" => {
                has_tag(Tag::Sequence)
            }
            _ => true,
        },
        parsed @ ParsedExtension::NameConstraints(_) => {
            extension.value.len() > EMPTY_CONSTRAINTS_BYTES
                && constraints(parsed).all(is_valid_constraint)
        }
        ParsedExtension::SubjectAlternativeName(names) => {
            names.general_names.iter().all(is_valid_name)
        }
        ParsedExtension::CertificatePolicies(policies) => {
            let mut seen = BTreeSet::new();
            policies.iter().all(|policy| seen.insert(policy.policy_id.as_bytes()))
        }
        _ => true,
    }
}

/// The permitted and the excluded names.
fn constraints<'a>(
    extension: &'a ParsedExtension<'a>,
) -> impl Iterator<Item = &'a GeneralName<'a>> {
    let lists = match extension {
        ParsedExtension::NameConstraints(all) => {
            [all.permitted_subtrees.as_ref(), all.excluded_subtrees.as_ref()]
        }
        _ => [None, None],
    };
    lists.into_iter().flatten().flatten().map(|subtree| &subtree.base)
}

const fn has_known_type(name: &GeneralName<'_>) -> bool {
    use GeneralName as N;
    matches!(name, N::DNSName(_) | N::IPAddress(_) | N::RFC822Name(_) | N::URI(_))
}

fn is_valid_name(name: &GeneralName<'_>) -> bool {
    use GeneralName as N;
    match name {
        N::DNSName(text) | N::RFC822Name(text) | N::URI(text) => text.is_ascii(),
        N::IPAddress(address) => matches!(address.len(), 4 | 16),
        // The tags of the three texts.
        N::Invalid(Tag(1 | 2 | 6), _) => false,
        _ => true,
    }
}

fn is_valid_constraint(name: &GeneralName<'_>) -> bool {
    use GeneralName as N;
    match *name {
        N::RFC822Name(address) if address.contains('@') => is_mailbox(address),
        N::URI(domain) if domain.parse::<IpAddr>().is_ok() => false,
        N::DNSName(domain) | N::RFC822Name(domain) | N::URI(domain) => {
            domain != "." && is_domain(domain.strip_prefix('.').unwrap_or(domain))
        }
        N::IPAddress(range) => {
            let mask = &range[range.len() / 2..];
            let bits = mask.iter().flat_map(|byte| (0..8).rev().map(move |bit| (byte >> bit) & 1));
            matches!(range.len(), 8 | 32) && bits.skip_while(|bit| *bit == 1).all(|bit| bit == 0)
        }
        _ => is_valid_name(name),
    }
}

fn is_domain(name: &str) -> bool {
    let is_label =
        |label: &str| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_graphic());
    name.is_empty() || name.split('.').all(is_label)
}

fn is_mailbox(address: &str) -> bool {
    address.rsplit_once('@').is_some_and(|(local, domain)| !local.is_empty() && is_domain(domain))
}

/// The host of a URI. None for an IPv6 address.
fn uri_host(uri: &str) -> Option<&str> {
    let (scheme, rest) = uri.split_once("//")?;
    let scheme = if scheme.is_empty() { scheme } else { scheme.strip_suffix(':')? };
    let address = rest.split(['/', '?', '#']).next()?.rsplit('@').next()?;
    let (host, port) = address.split_once(':').unwrap_or((address, ""));
    (consists_of(scheme, b"+-.") && port.bytes().all(|byte| byte.is_ascii_digit())).then_some(host)
}

fn is_uri_domain(host: &str) -> bool {
    !host.is_empty() && !host.starts_with('[') && host.parse::<IpAddr>().is_err() && is_domain(host)
}

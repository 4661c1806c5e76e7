//! Parses the extensions of a certificate.
//!
//! An extension can restrict a certificate. An extension that Go cannot parse therefore makes the certificate invalid,
//! even if etched does not use the extension's value. Parts that Go skips are skipped here too.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::der::{INTEGER, OCTET_STRING, OID, Reader, SEQUENCE, constructed, primitive};
use super::rejection::{Malformed, require};
use super::syntax::{self, Mailbox};

/// The DER tags of the name types that Go reads.
const EMAIL: u8 = primitive(1);
const DNS: u8 = primitive(2);
const URI: u8 = primitive(6);
const IP: u8 = primitive(7);

/// Encoded object identifiers.
const AUTHORITY_INFO_ACCESS: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 1, 1];
const ANY_USAGE: &[u8] = &[0x55, 0x1d, 37, 0];
pub(crate) const SERVER_AUTH: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 1];
pub(crate) const CLIENT_AUTH: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 2];

/// The values of the known extensions.
#[derive(Debug, Default)]
pub(crate) struct Extensions<'a> {
    pub(super) has_unhandled_critical: bool,
    pub(super) is_ca: bool,
    /// Maximum number of intermediate CAs below this certificate.
    pub(crate) path_length: Option<u64>,
    pub(super) allows_signing_certificates: bool,
    extended_usages: Vec<&'a [u8]>,
    /// Empty if the extension is absent.
    pub(crate) subject_key_id: &'a [u8],
    pub(crate) authority_key_id: &'a [u8],
    pub(crate) names: AlternativeNames<'a>,
    pub(super) name_constraints: Option<NameConstraints<'a>>,
    pub(super) policies: PolicyExtensions<'a>,
}

/// The subject alternative names.
#[derive(Debug, Default)]
pub(crate) struct AlternativeNames<'a> {
    /// The value of the extension; empty if it is absent.
    pub(crate) encoded: &'a [u8],
    pub(crate) dns: Vec<&'a str>,
    pub(crate) addresses: Vec<IpAddr>,
    pub(super) emails: Vec<&'a str>,
    /// The host and port of each URI. The string is empty for a URI without a host.
    pub(super) uri_hosts: Vec<String>,
}

#[derive(Debug)]
pub(super) struct NameConstraints<'a> {
    pub(super) permitted: Subtrees<'a>,
    pub(super) excluded: Subtrees<'a>,
}

/// One list of name constraints.
#[derive(Debug, Default)]
pub(super) struct Subtrees<'a> {
    pub(super) dns: Vec<&'a str>,
    pub(super) networks: Vec<Network>,
    pub(super) email_domains: Vec<&'a str>,
    pub(super) mailboxes: Vec<Mailbox>,
    pub(super) uri_domains: Vec<&'a str>,
    /// Whether the list contains name types that have no field in this struct. Go ignores such types unless the
    /// extension is critical.
    has_others: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Network {
    pub(super) address: IpAddr,
    pub(super) prefix_bits: u32,
}

/// The four extensions about policies. Policies are encoded object identifiers.
#[derive(Debug, Default)]
pub(super) struct PolicyExtensions<'a> {
    pub(super) listed: BTreeSet<&'a [u8]>,
    pub(super) mappings: Vec<PolicyMapping<'a>>,
    pub(super) require_explicit: Option<i64>,
    pub(super) inhibit_mapping: Option<i64>,
    pub(super) inhibit_any: Option<i64>,
}

#[derive(Debug)]
pub(super) struct PolicyMapping<'a> {
    pub(super) from: &'a [u8],
    pub(super) to: &'a [u8],
}

impl<'a> Extensions<'a> {
    /// Parses the content of the list of extensions.
    pub(super) fn parse(list: &'a [u8]) -> Result<Self, Malformed> {
        let mut list = Reader(list);
        let mut extensions = Self { allows_signing_certificates: true, ..Self::default() };
        let mut seen = BTreeSet::new();
        while !list.is_empty() {
            let mut extension = list.nested(SEQUENCE)?;
            // Go limits each component to 31 bits, but RFC 5280 does not, and release 0.1.2 accepted larger ones.
            let oid = extension.big_oid()?;
            let is_critical = extension.flag()?;
            require(seen.insert(oid))?;
            let may_be_critical =
                extensions.read(oid, extension.nested(OCTET_STRING)?, is_critical)?;
            extensions.has_unhandled_critical |= is_critical && !may_be_critical;
        }
        Ok(extensions)
    }

    /// Whether the extended key usage extension allows `usage`. This is true if the extension is absent, or if it lists
    /// `usage` or `anyExtendedKeyUsage`.
    pub(crate) fn allows_usage(&self, usage: &[u8]) -> bool {
        let usages = &self.extended_usages;
        usages.is_empty() || usages.iter().any(|listed| *listed == usage || *listed == ANY_USAGE)
    }

    /// Reads one extension, and returns whether it was understood.
    fn read(
        &mut self,
        oid: &[u8],
        mut value: Reader<'a>,
        is_critical: bool,
    ) -> Result<bool, Malformed> {
        match oid {
            [0x55, 0x1d, 14 | 35] | AUTHORITY_INFO_ACCESS if is_critical => return Err(Malformed),
            [0x55, 0x1d, 14] => self.subject_key_id = value.content(OCTET_STRING)?,
            [0x55, 0x1d, 15] => self.read_key_usage(value)?,
            [0x55, 0x1d, 17] => {
                self.names = AlternativeNames::parse(value)?;
                return Ok(self.names.len() > 0);
            }
            [0x55, 0x1d, 19] => self.read_basic_constraints(value.nested(SEQUENCE)?)?,
            [0x55, 0x1d, 30] => {
                let lists = self.name_constraints.insert(NameConstraints::parse(value)?);
                return Ok(!lists.permitted.has_others && !lists.excluded.has_others);
            }
            [0x55, 0x1d, 31] => check_crl_distribution_points(value.nested(SEQUENCE)?)?,
            [0x55, 0x1d, 32] => self.policies.read_listed(value.nested(SEQUENCE)?)?,
            [0x55, 0x1d, 33] => self.policies.read_mappings(value.nested(SEQUENCE)?)?,
            [0x55, 0x1d, 35] => {
                let id = value.nested(SEQUENCE)?.optional(primitive(0))?;
                self.authority_key_id = id.map_or(&[], |id| id.0);
            }
            [0x55, 0x1d, 36] => self.policies.read_constraints(value.nested(SEQUENCE)?)?,
            [0x55, 0x1d, 37] => self.read_extended_usages(value.nested(SEQUENCE)?)?,
            [0x55, 0x1d, 54] => self.policies.inhibit_any = Some(value.integer(INTEGER)?),
            AUTHORITY_INFO_ACCESS => check_authority_info_access(value.nested(SEQUENCE)?)?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Reads the key usage extension. If none of the nine defined bits is set, all usages are allowed.
    fn read_key_usage(&mut self, mut value: Reader<'_>) -> Result<(), Malformed> {
        const KEY_CERT_SIGN: u8 = 0x04;
        const DECIPHER_ONLY: u8 = 0x80;
        let bytes = value.bit_string()?.bytes;
        let byte = |index| bytes.get(index).copied().unwrap_or(0);
        let is_empty = byte(0) == 0 && byte(1) & DECIPHER_ONLY == 0;
        self.allows_signing_certificates = is_empty || byte(0) & KEY_CERT_SIGN != 0;
        Ok(())
    }

    fn read_basic_constraints(&mut self, mut fields: Reader<'_>) -> Result<(), Malformed> {
        self.is_ca = fields.flag()?;
        if fields.next_is(INTEGER) {
            self.path_length = Some(fields.integer(INTEGER)?.try_into().map_err(|_| Malformed)?);
        }
        Ok(())
    }

    fn read_extended_usages(&mut self, mut list: Reader<'a>) -> Result<(), Malformed> {
        while !list.is_empty() {
            self.extended_usages.push(list.big_oid()?);
        }
        Ok(())
    }
}

impl<'a> AlternativeNames<'a> {
    fn parse(mut value: Reader<'a>) -> Result<Self, Malformed> {
        let mut names = Self { encoded: value.0, ..Self::default() };
        let mut list = value.nested(SEQUENCE)?;
        while !list.is_empty() {
            let name = list.any()?;
            match name.tag {
                DNS => names.dns.push(ascii(name.content)?),
                EMAIL => names.emails.push(ascii(name.content)?),
                URI => names.uri_hosts.push(syntax::uri_host(ascii(name.content)?)?),
                IP => names.addresses.push(address(name.content)?),
                _ => {}
            }
        }
        Ok(names)
    }

    pub(super) const fn len(&self) -> usize {
        self.dns.len() + self.addresses.len() + self.emails.len() + self.uri_hosts.len()
    }
}

impl<'a> NameConstraints<'a> {
    fn parse(mut value: Reader<'a>) -> Result<Self, Malformed> {
        let mut lists = value.nested(SEQUENCE)?;
        let permitted = lists.optional(constructed(0))?.unwrap_or(Reader(&[]));
        let excluded = lists.optional(constructed(1))?.unwrap_or(Reader(&[]));
        require(value.is_empty() && lists.is_empty())?;
        require(!permitted.is_empty() || !excluded.is_empty())?;
        Ok(Self { permitted: Subtrees::parse(permitted)?, excluded: Subtrees::parse(excluded)? })
    }
}

impl<'a> Subtrees<'a> {
    fn parse(mut list: Reader<'a>) -> Result<Self, Malformed> {
        let mut subtrees = Self::default();
        while !list.is_empty() {
            let base = list.nested(SEQUENCE)?.any()?;
            match base.tag {
                DNS => subtrees.dns.push(domain_constraint(base.content)?),
                IP => subtrees.networks.push(Network::parse(base.content)?),
                EMAIL if base.content.contains(&b'@') => {
                    subtrees.mailboxes.push(Mailbox::parse(ascii(base.content)?)?);
                }
                EMAIL => subtrees.email_domains.push(domain_constraint(base.content)?),
                URI => {
                    let domain = domain_constraint(base.content)?;
                    require(domain.parse::<IpAddr>().is_err())?;
                    subtrees.uri_domains.push(domain);
                }
                _ => subtrees.has_others = true,
            }
        }
        Ok(subtrees)
    }

    pub(super) const fn len(&self) -> usize {
        let emails = self.email_domains.len() + self.mailboxes.len();
        self.dns.len() + self.networks.len() + emails + self.uri_domains.len()
    }
}

impl Network {
    /// Parses an IP address followed by a netmask of the same length. The mask must be a contiguous prefix.
    fn parse(bytes: &[u8]) -> Result<Self, Malformed> {
        require(matches!(bytes.len(), 8 | 32))?;
        let (base, mask) = bytes.split_at(bytes.len() / 2);
        let mut padded = [0; 16];
        padded[..mask.len()].copy_from_slice(mask);
        let mask = u128::from_be_bytes(padded);
        require(mask.leading_ones() == mask.count_ones())?;
        Ok(Self { address: address(base)?, prefix_bits: mask.leading_ones() })
    }
}

impl<'a> PolicyExtensions<'a> {
    fn read_listed(&mut self, mut list: Reader<'a>) -> Result<(), Malformed> {
        while !list.is_empty() {
            require(self.listed.insert(list.nested(SEQUENCE)?.big_oid()?))?;
        }
        Ok(())
    }

    fn read_mappings(&mut self, mut list: Reader<'a>) -> Result<(), Malformed> {
        while !list.is_empty() {
            let mut pair = list.nested(SEQUENCE)?;
            self.mappings.push(PolicyMapping { from: pair.content(OID)?, to: pair.content(OID)? });
        }
        Ok(())
    }

    fn read_constraints(&mut self, mut fields: Reader<'_>) -> Result<(), Malformed> {
        let mut field = |tag| fields.next_is(tag).then(|| fields.integer(tag)).transpose();
        self.require_explicit = field(primitive(0))?;
        self.inhibit_mapping = field(primitive(1))?;
        Ok(())
    }
}

fn check_crl_distribution_points(mut list: Reader<'_>) -> Result<(), Malformed> {
    while !list.is_empty() {
        if let Some(mut point) = list.nested(SEQUENCE)?.optional(constructed(0))? {
            let mut names = point.nested(constructed(0))?;
            while names.optional(URI)?.is_some() {}
        }
    }
    Ok(())
}

fn check_authority_info_access(mut list: Reader<'_>) -> Result<(), Malformed> {
    while !list.is_empty() {
        let mut description = list.nested(SEQUENCE)?;
        description.oid()?;
        description.optional(URI)?;
    }
    Ok(())
}

fn ascii(bytes: &[u8]) -> Result<&str, Malformed> {
    str::from_utf8(bytes).ok().filter(|text| text.is_ascii()).ok_or(Malformed)
}

fn address(bytes: &[u8]) -> Result<IpAddr, Malformed> {
    let version_4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    version_4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).map_err(|_| Malformed)
}

/// A domain, which may have a leading dot.
fn domain_constraint(bytes: &[u8]) -> Result<&str, Malformed> {
    let text = ascii(bytes)?;
    require(text != "." && syntax::is_domain(text.strip_prefix('.').unwrap_or(text)))?;
    Ok(text)
}

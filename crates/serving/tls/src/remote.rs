//! Checks that a certificate's names match the address from which its holder connects.
//!
//! This is etcd's rule for peers. A certificate without names is valid from any address. Otherwise it must contain the
//! remote address, or a DNS name that matches that address by forward or reverse lookup.

use std::net::IpAddr;

use crate::{Error, Identity};

/// The DNS and hosts file lookups that the check needs.
pub trait Resolver {
    /// Looks up the names of an address.
    ///
    /// # Errors
    /// The lookup failed.
    fn names(&self, address: IpAddr) -> std::io::Result<Vec<String>>;

    /// Looks up the addresses of a name.
    ///
    /// # Errors
    /// The lookup failed.
    fn addresses(&self, name: &str) -> std::io::Result<Vec<IpAddr>>;
}

/// Checks that the holder of this certificate may connect from `remote`. May block on DNS.
///
/// # Errors
/// [`Error::Remote`], with etcd's message.
pub fn check_remote(
    identity: &Identity,
    remote: IpAddr,
    lookup: &impl Resolver,
) -> Result<(), Error> {
    let remote = remote.to_canonical();
    if identity.dns_names.is_empty() && identity.ip_addresses.is_empty() {
        return Ok(());
    }
    if identity.matches_host(&remote.to_string()) {
        return Ok(());
    }
    if identity.dns_names.is_empty() {
        let listed: Vec<_> = identity.ip_addresses.iter().map(ToString::to_string).collect();
        let listed = listed.join(", ");
        return Err(Error::Remote(format!(
            "x509: certificate is valid for {listed}, not {remote}"
        )));
    }
    let mut failure = None;
    if matches_reverse_lookup(identity, remote, lookup, &mut failure)
        || matches_forward_lookup(identity, remote, lookup, &mut failure)
    {
        return Ok(());
    }
    let cause = failure.map(|error| format!(" ({error})")).unwrap_or_default();
    let names = identity.dns_names.iter().map(|name| format!("{name:?}")).collect::<Vec<_>>();
    let remote = remote.to_string();
    let names = names.join(" ");
    Err(Error::Remote(format!("tls: {remote:?} does not match any of DNSNames [{names}]{cause}")))
}

/// Whether a reverse lookup of the address returns one of the certificate's DNS names. A wildcard matches subdomains of
/// any depth.
fn matches_reverse_lookup(
    identity: &Identity,
    remote: IpAddr,
    lookup: &impl Resolver,
    failure: &mut Option<std::io::Error>,
) -> bool {
    let names = lookup.names(remote).unwrap_or_else(|error| {
        *failure = Some(error);
        Vec::new()
    });
    names.iter().any(|name| {
        let name = name.strip_suffix('.').unwrap_or(name);
        identity.dns_names.iter().any(|dns_name| match dns_name.strip_prefix('*') {
            Some(end) if end.starts_with('.') => name.ends_with(end),
            _ => dns_name == name,
        })
    })
}

/// Whether one of the certificate's names resolves to the address.
fn matches_forward_lookup(
    identity: &Identity,
    remote: IpAddr,
    lookup: &impl Resolver,
    failure: &mut Option<std::io::Error>,
) -> bool {
    let names = identity.dns_names.iter().filter(|name| !name.starts_with("*."));
    for name in names {
        match lookup.addresses(name) {
            Ok(addresses) if addresses.iter().any(|address| address.to_canonical() == remote) => {
                return true;
            }
            Ok(_) => {}
            Err(error) => *failure = Some(error),
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    const REMOTE_IP: &str = "10.0.0.1";

    /// A fake resolver. 10.0.0.1 resolves to `a.b.example`, and both `a.b.example` and `alias.example` resolve to
    /// 10.0.0.1.
    struct FakeResolver;

    impl Resolver for FakeResolver {
        fn names(&self, address: IpAddr) -> std::io::Result<Vec<String>> {
            if address.to_string() == REMOTE_IP {
                Ok(vec!["a.b.example.".into()])
            } else {
                Err(std::io::Error::other("no such address"))
            }
        }

        fn addresses(&self, name: &str) -> std::io::Result<Vec<IpAddr>> {
            match name {
                "a.b.example" | "alias.example" => Ok(vec![REMOTE_IP.parse().unwrap()]),
                _ => Err(std::io::Error::other("no such host")),
            }
        }
    }

    fn check(names: &[&str], remote: &str) -> Result<(), String> {
        let mut identity = Identity::default();
        for name in names {
            match name.parse() {
                Ok(address) => identity.ip_addresses.push(address),
                Err(_) => identity.dns_names.push((*name).to_owned()),
            }
        }
        let remote = remote.parse().unwrap();
        check_remote(&identity, remote, &FakeResolver).map_err(|error| error.to_string())
    }

    #[test]
    fn certificate_without_sans_is_accepted_from_any_address() {
        assert_eq!(check(&[], "192.0.2.9"), Ok(()));
    }

    #[test]
    fn ip_san_must_match_the_remote_address() {
        assert_eq!(check(&[REMOTE_IP], REMOTE_IP), Ok(()));
        assert_eq!(check(&[REMOTE_IP], "::ffff:10.0.0.1"), Ok(()));
        assert_eq!(
            check(&["10.0.0.2"], REMOTE_IP),
            Err("x509: certificate is valid for 10.0.0.2, not 10.0.0.1".into())
        );
    }

    #[test]
    fn dns_san_matches_by_reverse_or_forward_lookup() {
        assert_eq!(check(&["a.b.example"], REMOTE_IP), Ok(()));
        assert_eq!(check(&["alias.example"], REMOTE_IP), Ok(()));
        assert_eq!(check(&["10.0.0.2", "alias.example"], REMOTE_IP), Ok(()));
        assert_eq!(
            check(&["c.example"], REMOTE_IP),
            Err("tls: \"10.0.0.1\" does not match any of DNSNames [\"c.example\"] (no such host)"
                .into())
        );
    }

    #[test]
    fn wildcard_san_matches_any_depth_by_reverse_lookup_only() {
        assert_eq!(check(&["*.example"], REMOTE_IP), Ok(()));
        assert!(check(&["*.other"], REMOTE_IP).is_err());
        assert!(check(&["*.example"], "192.0.2.9").is_err());
    }
}

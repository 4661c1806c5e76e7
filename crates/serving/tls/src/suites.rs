//! Maps Go's cipher suite names to rustls suites, and builds the crypto provider.

use std::sync::Arc;

use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::{CipherSuite, NamedGroup, SupportedCipherSuite, SupportedProtocolVersion, version};

use crate::{Error, TlsInfo, Version};

/// Suites that only Go supports. They lack forward secrecy, or use modes with known attacks.
const ONLY_IN_GO: [&str; 16] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

/// The supported suites, with their Go names.
const SUITES: [(&str, CipherSuite); 9] = [
    ("TLS_AES_128_GCM_SHA256", CipherSuite::TLS13_AES_128_GCM_SHA256),
    ("TLS_AES_256_GCM_SHA384", CipherSuite::TLS13_AES_256_GCM_SHA384),
    ("TLS_CHACHA20_POLY1305_SHA256", CipherSuite::TLS13_CHACHA20_POLY1305_SHA256),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256),
    ("TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384),
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
        CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
];

/// Checks that a server can start with these suites: Go knows all of them, and etched supports at least one.
///
/// # Errors
/// [`Error::UnknownSuite`] for the first unknown name, or [`Error::SuiteNotHere`] if none is supported.
pub fn check_names(names: &[String]) -> Result<(), Error> {
    usable(names).map(|_| ())
}

/// Returns the suites in `names` that only Go supports. They are ignored.
pub fn unsupported(names: &[String]) -> impl Iterator<Item = &str> {
    names.iter().map(String::as_str).filter(|name| ONLY_IN_GO.contains(name))
}

fn usable(names: &[String]) -> Result<Vec<CipherSuite>, Error> {
    let supported = names.iter().filter(|name| !ONLY_IN_GO.contains(&name.as_str()));
    let suites: Vec<_> = supported.map(|name| find(name)).collect::<Result<_, _>>()?;
    match names.first() {
        Some(name) if suites.is_empty() => {
            let known = SUITES.map(|(known, _)| known).join(", ");
            Err(Error::SuiteNotHere { name: name.clone(), known })
        }
        _ => Ok(suites),
    }
}

fn find(name: &str) -> Result<CipherSuite, Error> {
    // etcd also accepts Go's legacy names for these suites.
    let full_name = match name {
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305" | "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305" => {
            format!("{name}_SHA256")
        }
        _ => name.to_owned(),
    };
    let found = SUITES.iter().find(|(known, _)| *known == full_name);
    found.map(|(_, suite)| *suite).ok_or_else(|| Error::UnknownSuite(name.to_owned()))
}

/// Returns a crypto provider restricted to the allowed cipher suites.
pub(crate) fn provider(info: &TlsInfo) -> Result<Arc<CryptoProvider>, Error> {
    let mut provider = aws_lc_rs::default_provider();
    // Prefer the post-quantum key exchange, as Go does. rustls also sends an X25519 key share, so a server without
    // post-quantum support needs no extra round trip.
    provider.kx_groups.sort_by_key(|group| match group.name() {
        NamedGroup::X25519MLKEM768 => 0,
        NamedGroup::X25519 => 1,
        NamedGroup::secp256r1 => 2,
        _ => 3,
    });
    if !info.cipher_suites.is_empty() {
        let enabled = usable(&info.cipher_suites)?;
        // In Go, the TLS 1.3 suites are not configurable.
        provider.cipher_suites.retain(|suite| {
            matches!(suite, SupportedCipherSuite::Tls13(_)) || enabled.contains(&suite.suite())
        });
    }
    Ok(Arc::new(provider))
}

/// Keeps only the key exchange groups that a client lists up to its first supported classical group, which works with
/// every TLS version. Otherwise rustls would choose P-384, which is slow and costs most clients another round trip.
pub(crate) fn follow_client_preference(provider: &mut CryptoProvider, offered: &[NamedGroup]) {
    let is_supported = |name| provider.kx_groups.iter().any(|group| group.name() == name);
    let last = offered.iter().position(|name| !name.post_quantum_secure() && is_supported(*name));
    if let Some(last) = last {
        provider.kx_groups.retain(|group| offered[..=last].contains(&group.name()));
    }
}

/// Returns the allowed TLS versions. The result is empty if the minimum is above the maximum.
pub(crate) fn versions(info: &TlsInfo) -> Vec<&'static SupportedProtocolVersion> {
    let min = info.min_version.unwrap_or(Version::Tls12);
    let max = info.max_version.unwrap_or(Version::Tls13);
    [(Version::Tls13, &version::TLS13), (Version::Tls12, &version::TLS12)]
        .into_iter()
        .filter(|(version, _)| (min..=max).contains(version))
        .map(|(_, version)| version)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn named_suites_match_the_crypto_provider() {
        let provider = aws_lc_rs::default_provider();
        for (name, suite) in SUITES {
            assert!(provider.cipher_suites.iter().any(|have| have.suite() == suite), "{name}");
        }
        assert_eq!(provider.cipher_suites.len(), SUITES.len());
    }

    #[test]
    fn unknown_cipher_suite_is_rejected_with_the_etcd_message() {
        let error =
            check_names(&names(&["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", "X"])).unwrap_err();
        assert_eq!(error.to_string(), "unexpected TLS cipher suite \"X\"");
    }

    #[test]
    fn unsupported_go_cipher_suite_error_lists_the_supported_ones() {
        let error = check_names(&names(&["TLS_RSA_WITH_AES_128_CBC_SHA"])).unwrap_err().to_string();
        assert!(error.contains("TLS_RSA_WITH_AES_128_CBC_SHA"), "{error}");
        assert!(error.contains("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"), "{error}");
    }

    #[test]
    fn tls_1_3_suites_stay_enabled_when_others_are_configured() {
        let info = TlsInfo {
            cipher_suites: names(&["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"]),
            ..TlsInfo::default()
        };
        assert_eq!(provider(&info).unwrap().cipher_suites.len(), 4);
    }

    #[test]
    fn versions_are_limited_by_min_and_max() {
        let count = |min, max| {
            versions(&TlsInfo { min_version: min, max_version: max, ..TlsInfo::default() }).len()
        };
        assert_eq!(count(None, None), 2);
        assert_eq!(count(Some(Version::Tls13), None), 1);
        assert_eq!(count(None, Some(Version::Tls12)), 1);
        assert_eq!(count(Some(Version::Tls13), Some(Version::Tls12)), 0);
    }
}

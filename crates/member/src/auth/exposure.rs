//! Keeps a member with [`Config::requires_authentication`] from serving the network anonymously.
//!
//! An address is *exposed* if other hosts can reach it without a client certificate. A member with such an address runs
//! only while authentication is enabled. It decides once it has caught up, because it may be joining a cluster with
//! users. Until then, it serves only its peers. Metrics addresses never count, because they serve no keys.

use std::time::Duration;

use etched_settings::{Config, Listen, Tls};

use crate::state::member::MemberState;

/// How soon a member notices that authentication was disabled through another member.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the first exposed address that needs authentication.
pub fn exposed_address(config: &Config) -> Option<&Listen> {
    if !config.requires_authentication {
        return None;
    }
    let clients = config.client.iter().chain(&config.client_http);
    let clients = clients.filter(|listen| is_exposed(listen, &config.client_tls));
    clients.chain(config.peer.iter().filter(|listen| is_exposed(listen, &config.peer_tls))).next()
}

fn is_exposed(listen: &Listen, tls: &Tls) -> bool {
    // A generated certificate disables the check of client certificates.
    let checks_certificates = listen.secure
        && !tls.info.is_empty()
        && (tls.info.client_cert_auth || tls.info.trusted_ca_file.is_some());
    listen.host().is_some() && !listen.is_loopback() && !checks_certificates
}

/// Returns why the member must not serve clients in its current state.
pub(crate) fn refusal(member: &MemberState) -> Option<String> {
    let address = &exposed_address(&member.config).filter(|_| !member.auth.is_enabled())?.place;
    Some(format!(
        "authentication is disabled, and anyone who can reach {address} would have full access. For a new store, set \
         ETCD_ROOT_PASSWORD. Otherwise, require client certificates at that address, or set \
         ALLOW_NONE_AUTHENTICATION=yes until you have enabled authentication: docs/INSTALL.md#access-to-the-nonroot-image"
    ))
}

/// Stops the member if authentication is disabled later.
pub(crate) async fn monitor(member: &MemberState) {
    if exposed_address(&member.config).is_none() {
        return;
    }
    member.lifecycle.published().await;
    loop {
        if let Some(reason) = refusal(member) {
            return member.fail(&reason);
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use etched_tls::TlsInfo;

    use super::*;
    use etched_settings::ListenAddress;

    fn strict() -> Config {
        Config { requires_authentication: true, ..Config::default() }
    }

    #[test]
    fn only_client_and_peer_addresses_beyond_loopback_are_exposed() {
        for address in ["0.0.0.0:1", "[::]:1", ":1", "192.0.2.1:1"] {
            let open = || vec![Listen::plain("127.0.0.1:1"), Listen::plain(address)];
            for config in [
                Config { client: open(), ..strict() },
                Config { client_http: open(), ..strict() },
                Config { peer: open(), ..strict() },
            ] {
                assert_eq!(exposed_address(&config), Some(&Listen::plain(address)));
            }
            assert_eq!(exposed_address(&Config { metrics: open(), ..strict() }), None);
            assert_eq!(exposed_address(&Config { client: open(), ..Config::default() }), None);
        }
        let mut client = ["localhost:1", "127.0.0.2:1", "[::1]:1"].map(Listen::plain).to_vec();
        client.push(Listen { place: ListenAddress::Unix("socket:1".into()), secure: false });
        assert_eq!(exposed_address(&Config { client, ..strict() }), None);
    }

    #[test]
    fn tls_protects_an_address_only_if_it_checks_client_certificates() {
        let plain = Listen::plain("0.0.0.0:1");
        let secure = Listen { secure: true, ..plain.clone() };
        let tls = |info| Tls { info, auto_years: Some(1) };
        let pair = TlsInfo {
            cert_file: Some("crt".into()),
            key_file: Some("key".into()),
            ..TlsInfo::default()
        };
        let checking = tls(TlsInfo { trusted_ca_file: Some("ca".into()), ..pair.clone() });
        assert!(!is_exposed(&secure, &checking));
        assert!(is_exposed(&plain, &checking));
        assert!(is_exposed(&secure, &tls(pair)));
        assert!(is_exposed(
            &secure,
            &tls(TlsInfo { client_cert_auth: true, ..TlsInfo::default() })
        ));
    }
}

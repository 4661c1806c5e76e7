//! The `SetMemberLocalAddr` feature gate, which selects the source address for peer connections.
//!
//! On a host with several addresses, a peer may accept connections only from the advertised one, for example because a
//! certificate or a firewall rule names it.

use std::net::IpAddr;

use etched_proto::url::{UrlParts, split_host_port};
use etched_settings::{Config, Gate};

/// Returns the first IP address in `--initial-advertise-peer-urls` that peers can reach. Returns `None` if the gate is
/// disabled or there is no such address, in which case the operating system chooses the source address.
pub fn local_address(config: &Config) -> Option<IpAddr> {
    if !config.has(Gate::SetMemberLocalAddr) {
        return None;
    }
    let urls = &config.advertise_peer_urls;
    let local_ip = urls.iter().find_map(|url| routable_ip(url));
    match local_ip {
        Some(address) => tracing::info!(LocalAddr = %address, "setting member local address"),
        None => tracing::warn!(
            "advertise-peer-urls" = ?urls,
            "unable to set a member local address due to lack of suitable local addresses"
        ),
    }
    local_ip
}

/// Returns the IP address in a URL, or `None` for a host name, a loopback address or an unspecified address.
fn routable_ip(url: &str) -> Option<IpAddr> {
    let (host, _) = split_host_port(UrlParts::split(url).address)?;
    let address: IpAddr = host.parse().ok()?;
    let canonical = address.to_canonical();
    (!canonical.is_loopback() && !canonical.is_unspecified()).then_some(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_address_is_the_first_routable_advertised_ip() {
        let local = |enabled, urls: &[&str]| {
            local_address(&Config {
                gates: [(Gate::SetMemberLocalAddr, enabled)].into(),
                advertise_peer_urls: urls.iter().map(|url| (*url).to_owned()).collect(),
                ..Config::default()
            })
        };
        let urls = [
            "http://m0.test:2380",
            "http://127.0.0.1:2380",
            "http://0.0.0.0:2380",
            "http://[::1]:2380",
            "https://192.0.2.7:2380",
            "https://[2001:db8::7]:2380",
        ];
        assert_eq!(local(true, &urls), Some([192, 0, 2, 7].into()));
        assert_eq!(local(true, &urls[5..]), "2001:db8::7".parse().ok());
        assert_eq!(local(true, &urls[..4]), None);
        assert_eq!(local(false, &urls), None);
    }
}

//! Replaces port 0 in the settings with ephemeral ports before the member starts.
//!
//! etcd advertises port 0 unchanged, so clients and peers cannot connect to it.

use etched_api::connection::Service;
use etched_api::http::PortKind;
use etched_settings::{Config, Listen, ListenAddress};

use crate::listen::Ports;

/// Each host that was configured with port 0, and the port chosen for it.
type ChosenPorts = Vec<(String, u16)>;

/// Replaces port 0 in the listen addresses and advertised URLs with ephemeral ports. The bound sockets are stored in
/// `ports`. Must be called within a tokio runtime.
pub(crate) fn assign_ports(mut config: Config, ports: &Ports) -> Config {
    let reuse_port = config.reuse_port;
    let port_for = |service| move |host: &str| ports.bind_ephemeral(service, host, reuse_port);
    let clients = Service::for_clients(&config);
    assign_listen_ports(&mut config.client_http, port_for(Service::Http(PortKind::Client)));
    assign_listen_ports(&mut config.metrics, port_for(Service::Http(PortKind::Metrics)));
    let chosen = assign_listen_ports(&mut config.client, port_for(clients));
    replace_zero_ports(&mut config.advertise_client_urls, &chosen);
    let chosen = assign_listen_ports(&mut config.peer, port_for(Service::Http(PortKind::Peer)));
    fill_in_peer_urls(&mut config, &chosen);
    config
}

/// Replaces port 0 in one group of listen addresses. An address that cannot be bound keeps port 0, and startup reports
/// the error later.
pub(crate) fn assign_listen_ports(
    listens: &mut [Listen],
    mut port_for: impl FnMut(&str) -> Option<u16>,
) -> ChosenPorts {
    let mut chosen = ChosenPorts::new();
    for listen in listens {
        let ListenAddress::Tcp(address) = &mut listen.place else { continue };
        let Some(host) = address.strip_suffix(":0") else { continue };
        // An address may be listed twice, with TLS and without.
        let known = chosen.iter().find(|(bound_host, _)| bound_host == host).map(|(_, port)| *port);
        let Some(port) = known.or_else(|| port_for(host)) else { continue };
        chosen.push((host.to_owned(), port));
        *address = format!("{host}:{port}");
    }
    chosen
}

/// Replaces port 0 in the peer URLs of this member.
pub(crate) fn fill_in_peer_urls(config: &mut Config, chosen: &ChosenPorts) {
    replace_zero_ports(&mut config.advertise_peer_urls, chosen);
    for member in config.initial_cluster.iter_mut().filter(|member| member.name == config.name) {
        replace_zero_ports(&mut member.peer_urls, chosen);
    }
}

/// Replaces port 0 in each URL with the port chosen for its host, or with the first chosen port if the member does not
/// listen on that host.
fn replace_zero_ports(urls: &mut [String], chosen: &ChosenPorts) {
    for url in urls {
        let Some(prefix) = url.strip_suffix(":0") else { continue };
        let host = prefix.split_once("://").map_or(prefix, |(_, host)| host);
        let same_host = chosen.iter().find(|(bound_host, _)| bound_host == host);
        if let Some((_, port)) = same_host.or(chosen.first()) {
            *url = format!("{prefix}:{port}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_0_in_a_url_is_replaced_by_the_bound_port() {
        let chosen = vec![("0.0.0.0".to_owned(), 1), ("[::1]".to_owned(), 2)];
        let urls = ["http://[::1]:0", "https://db.example:0", "http://0.0.0.0:7"];
        let mut urls = urls.map(str::to_owned);
        replace_zero_ports(&mut urls, &chosen);
        assert_eq!(urls, ["http://[::1]:2", "https://db.example:1", "http://0.0.0.0:7"]);
    }
}

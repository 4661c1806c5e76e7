//! Builds the dialer for connections to other members from the settings.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use etched_settings::Config;
use etched_tls::{Client, Error, Expected, TlsInfo};
use etched_transport::{ClientTls, Dialer};

use crate::peers::local_address::local_address;

/// Creates a dialer without generating a certificate. Peers with generated certificates do not request a client
/// certificate.
pub(crate) fn read_only_dialer(config: &Config) -> Result<Dialer, Error> {
    let tls = &config.peer_tls;
    let client = match tls.auto_years {
        Some(_) if tls.info.is_empty() => peer_tls_client(config, &Default::default(), true),
        _ => peer_tls_client(config, &tls.info, false),
    };
    Ok(dialer(config, Arc::new(client?)))
}

/// Creates a dialer that uses `client` for `https` URLs.
pub fn dialer(config: &Config, client: Arc<Client>) -> Dialer {
    let watcher = Arc::clone(&client);
    let tls = ClientTls {
        config: Arc::new(move || client.config().map_err(io::Error::other)),
        until_revoked: Arc::new(move |chain| Box::pin(watcher.until_revoked(chain))),
        reason: etched_tls::describe_error,
    };
    let timeout = config.election_timeout + Duration::from_secs(1);
    Dialer::new(timeout, Some(tls)).with_local_address(local_address(config))
}

/// Builds the TLS client for connections to peers.
///
/// # Errors
/// Fails if the certificates or the server name are unusable.
pub fn peer_tls_client(
    config: &Config,
    info: &TlsInfo,
    is_generated: bool,
) -> Result<Client, Error> {
    // A certificate used only for outgoing connections needs no host names.
    let urls = if info.client_cert_file.is_none() { &config.advertise_peer_urls[..] } else { &[] };
    let client = Client::new(info, is_generated)?.with_renewal_checks(expected(urls, true));
    match &config.peer_server_name {
        Some(name) => client.with_server_name(name),
        None => Ok(client),
    }
}

/// Returns what a renewed certificate must still cover if the member advertises these URLs.
pub fn expected(urls: &[String], is_mutual: bool) -> Expected {
    let hosts = urls.iter().filter_map(|url| url.strip_prefix("https://")?.rsplit_once(':'));
    Expected { hosts: hosts.map(|(host, _)| host.to_owned()).collect(), is_mutual }
}

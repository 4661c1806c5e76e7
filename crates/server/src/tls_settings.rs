//! The certificates of a member, for clients and for other members.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use etched_api::http::PortKind;
use etched_datadir::error::StartError;
use etched_member::config::{Config, Listen, Tls};
use etched_member::peers::local_address::local_address;
use etched_transport::{ClientTls, Dialer};

use crate::service::Service;
use etched_net::tls_accept::{TlsAcceptor, warn_of_suites};

/// The settings for clients and for members, if they have certificates.
#[derive(Clone, Default)]
pub(crate) struct TlsSettings {
    client: Option<Side>,
    peer: Option<Side>,
}

#[derive(Clone)]
struct Side {
    acceptor: TlsAcceptor,
    /// Whether this server generated its certificate.
    is_generated: bool,
}

impl TlsSettings {
    /// Reads the configured certificates, or generates them.
    ///
    /// # Errors
    /// [`StartError::Tls`].
    pub(crate) fn new(config: &Config) -> Result<Self, StartError> {
        let hosts = |addresses: &[&[Listen]]| {
            addresses.iter().flat_map(|some| some.iter()).filter_map(Listen::host).collect()
        };
        let peer_hosts = hosts(&[&config.peer]);
        let client_hosts = hosts(&[&config.client, &config.client_http]);
        let folder = config.data_dir.join("fixtures");
        let peer = side(&config.peer_tls, "peer", &folder.join("peer"), peer_hosts)?;
        let client = side(&config.client_tls, "client", &folder.join("client"), client_hosts)?;
        warn_of_suites(
            &[&config.client_tls, &config.peer_tls].map(|tls| &tls.info.cipher_suites[..]).concat(),
        );
        Ok(Self { client, peer })
    }

    /// Makes the client for connections to other members.
    ///
    /// # Errors
    /// [`StartError::Tls`].
    pub(crate) fn dialing(&self, config: &Config) -> Result<Dialer, StartError> {
        let client = match &self.peer {
            Some(side) => etched_tls::Client::new(side.acceptor.tls().info(), side.is_generated),
            None => etched_tls::Client::new(&config.peer_tls.info, false),
        }?;
        let client = match &config.peer_server_name {
            Some(name) => client.expecting(name)?,
            None => client,
        };
        let config_now = Arc::new(move || client.config().map_err(io::Error::other));
        let tls = ClientTls { config: config_now, reason: etched_tls::reason };
        let timeout = config.election_timeout + Duration::from_secs(1);
        let dialer = Dialer::new(timeout, Some(tls));
        Ok(dialer.with_local_address(local_address(config)))
    }

    /// When the certificates for clients and for members expire, in seconds since 1970.
    pub(crate) fn expiries(&self) -> Vec<(&'static str, i64)> {
        let sides = [("client", &self.client), ("peer", &self.peer)].into_iter();
        sides
            .filter_map(|(name, side)| Some((name, side.as_ref()?.acceptor.tls().expiry()?)))
            .collect()
    }

    /// The acceptor for the addresses of a service. None if there is no certificate.
    pub(crate) fn acceptor(&self, service: Service) -> Option<TlsAcceptor> {
        Some(match service {
            Service::Http(PortKind::Peer) => self.peer.as_ref()?.acceptor.comparing_names(),
            Service::Http(PortKind::Metrics) => self.client.as_ref()?.acceptor.comparing_names(),
            Service::Http(PortKind::Client) | Service::Everything | Service::Grpc => {
                self.client.as_ref()?.acceptor.clone()
            }
        })
    }
}

fn side(
    tls: &Tls,
    endpoint: &'static str,
    folder: &std::path::Path,
    hosts: Vec<String>,
) -> Result<Option<Side>, StartError> {
    etched_tls::check_cipher_suites(&tls.info.cipher_suites)?;
    let (mut info, mut is_generated) = (tls.info.clone(), false);
    if let Some(years) = tls.auto_years {
        if info.is_empty() {
            // As in etcd, other settings for certificates are ignored then.
            let given =
                std::mem::replace(&mut info, etched_tls::self_signed(folder, &hosts, years)?);
            is_generated = true;
            info.cipher_suites = given.cipher_suites;
            (info.min_version, info.max_version) = (given.min_version, given.max_version);
        } else {
            tracing::warn!("ignoring {endpoint} auto TLS since certs given");
        }
    }
    if info.is_empty() {
        return Ok(None);
    }
    tracing::info!(
        "tls-info" = %info,
        "cipher-suites" = info.cipher_suites.join(","),
        "starting with {endpoint} TLS"
    );
    let acceptor = TlsAcceptor::new(etched_tls::Server::new(info)?, endpoint);
    Ok(Some(Side { acceptor, is_generated }))
}

//! The certificates of a member, for clients and for other members.

mod monitor;
mod port;

use std::io;
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use etched_api::connection::Service;
use etched_api::http::PortKind;
use etched_api::state::Certificates;
use etched_datadir::error::StartError;
use etched_member::peers::local_address::local_address;
use etched_member::state::config::Config;
use etched_transport::{ClientTls, Dialer};

use etched_net::tls_accept::{TlsAcceptor, warn_unsupported_suites};
use port::PortTls;

/// Like [`TlsSettings::peer_dialer`], but generates no certificate. Peers with generated certificates do not request a
/// client certificate.
pub(crate) fn read_only_dialer(config: &Config) -> Result<Dialer, etched_tls::Error> {
    let tls = &config.peer_tls;
    let client = match tls.auto_years {
        Some(_) if tls.info.is_empty() => port::peer_tls_client(config, &Default::default(), true),
        _ => port::peer_tls_client(config, &tls.info, false),
    };
    Ok(dialer(config, Arc::new(client?)))
}

fn dialer(config: &Config, client: Arc<etched_tls::Client>) -> Dialer {
    let watcher = Arc::clone(&client);
    let tls = ClientTls {
        config: Arc::new(move || client.config().map_err(io::Error::other)),
        until_revoked: Arc::new(move |chain| Box::pin(watcher.until_revoked(chain))),
        reason: etched_tls::describe_error,
    };
    let timeout = config.election_timeout + Duration::from_secs(1);
    Dialer::new(timeout, Some(tls)).with_local_address(local_address(config))
}

fn warn_of_shared_ca(client: &PortTls, peer: &PortTls) {
    if let Some(ca) =
        etched_tls::shared_ca(client.acceptor.tls().info(), peer.acceptor.tls().info())
    {
        tracing::warn!(
            ca,
            "what-to-do" = "give the members a CA of their own, or name them in --peer-cert-allowed-cn: \
                            docs/CERTIFICATES.md#separate-a-shared-ca",
            "clients and members share a CA, so a client's certificate can give access to all data through the peer \
             port, regardless of its user's permissions"
        );
    }
}

/// The TLS settings for the client and peer ports. The settings of a port are `None` if it has no certificate.
#[derive(Clone, Default)]
pub(crate) struct TlsSettings {
    client: Option<PortTls>,
    peer: Option<PortTls>,
    /// Dials peers if `peer` is `None`. It is kept for restarts, because its CA file may have become unusable.
    anonymous_client: Arc<OnceLock<Arc<etched_tls::Client>>>,
    /// The [`monitor`] thread exits when the last clone of this sender is dropped.
    _monitor: Option<mpsc::Sender<()>>,
}

impl TlsSettings {
    /// Reads the configured certificates, or generates them.
    ///
    /// # Errors
    /// [`StartError::Tls`].
    pub(crate) fn new(config: &Config) -> Result<Self, StartError> {
        let peer = PortTls::for_peers(config)?;
        let client = PortTls::for_clients(config)?;
        warn_unsupported_suites(
            &[&config.client_tls, &config.peer_tls].map(|tls| &tls.info.cipher_suites[..]).concat(),
        );
        if let (Some(client), Some(peer)) = (&client, &peer) {
            warn_of_shared_ca(client, peer);
        }
        let ports = client.iter().chain(&peer).cloned().collect();
        Ok(Self { client, peer, anonymous_client: Arc::default(), _monitor: monitor::start(ports) })
    }

    /// Creates the dialer for connections to other members.
    ///
    /// # Errors
    /// [`StartError::Tls`].
    pub(crate) fn peer_dialer(&self, config: &Config) -> Result<Dialer, StartError> {
        let client = self.peer.as_ref().and_then(|port_tls| port_tls.client.as_ref());
        let client = match client.or(self.anonymous_client.get()) {
            Some(client) => client,
            None => {
                let client = port::peer_tls_client(config, &config.peer_tls.info, false)?;
                self.anonymous_client.get_or_init(|| Arc::new(client))
            }
        };
        Ok(dialer(config, Arc::clone(client)))
    }

    /// The state of the certificates for clients and for members, for the metrics.
    pub(crate) fn expiries(&self) -> Vec<Certificates> {
        let named = |kind, expiries: Vec<etched_tls::Expiry>| {
            expiries.into_iter().map(move |expiry| (kind, expiry.name, expiry.time))
        };
        let state = |port_tls: &PortTls| {
            let report = port_tls.report();
            let others = named("ca", report.authorities).chain(named("caller", report.callers));
            Certificates {
                port: port_tls.port,
                expires_soon: report.own.as_ref().is_some_and(etched_tls::Expiry::is_near),
                own: report.own.map(|expiry| expiry.time),
                others: others.collect(),
                lacks_valid_authority: report.lacks_valid_authority,
                has_refused_files: report.has_refused_files,
            }
        };
        self.client.iter().chain(&self.peer).map(state).collect()
    }

    /// The acceptor for the addresses of a service. None if there is no certificate.
    pub(crate) fn acceptor(&self, service: Service) -> Option<TlsAcceptor> {
        Some(match service {
            Service::Http(PortKind::Peer) => self.peer.as_ref()?.acceptor.with_name_check(),
            Service::Http(PortKind::Metrics) => self.client.as_ref()?.acceptor.with_name_check(),
            Service::Http(PortKind::Client) | Service::GrpcAndHttp | Service::Grpc => {
                self.client.as_ref()?.acceptor.clone()
            }
        })
    }
}

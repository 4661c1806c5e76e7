//! The certificates of a member, for clients and for other members.

mod monitor;
mod port;

use std::sync::{Arc, OnceLock, mpsc};

use etched_api::connection::Service;
use etched_api::http::PortKind;
use etched_api::state::Certificates;
use etched_datadir::error::StartError;
use etched_member::peers::dialer::{dialer, peer_tls_client};
use etched_settings::Config;
use etched_transport::Dialer;

use etched_net::tls_accept::{TlsAcceptor, warn_unsupported_suites};
use port::PortTls;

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
                let client = peer_tls_client(config, &config.peer_tls.info, false)?;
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

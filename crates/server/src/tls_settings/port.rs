//! The TLS certificates for either the client or the peer port, loaded from files or generated.

use std::path::PathBuf;
use std::sync::Arc;

use etched_member::peers::dialer::{expected, peer_tls_client};
use etched_net::tls_accept::TlsAcceptor;
use etched_settings::{Config, Listen, Tls};
use etched_tls::{Client, Error, Expected, Report, Server, TlsInfo};

#[derive(Clone)]
pub(super) struct PortTls {
    /// `client` or `peer`.
    pub(super) port: &'static str,
    pub(super) acceptor: TlsAcceptor,
    /// The TLS client for outgoing connections to other members.
    pub(super) client: Option<Arc<Client>>,
    pub(super) generated: Option<AutoCert>,
}

/// The settings for generating a self-signed certificate.
#[derive(Clone)]
pub(super) struct AutoCert {
    directory: PathBuf,
    hosts: Vec<String>,
    years: u64,
}

impl AutoCert {
    /// Generates the certificate if it is missing or expires soon.
    pub(super) fn ensure(&self) -> Result<TlsInfo, Error> {
        etched_tls::self_signed(&self.directory, &self.hosts, self.years)
    }
}

impl PortTls {
    /// Returns the TLS settings of the client port, or `None` if the port has no certificate.
    pub(super) fn for_clients(config: &Config) -> Result<Option<Self>, Error> {
        let hosts = config.client.iter().chain(&config.client_http).filter_map(Listen::host);
        let expected = expected(&config.advertise_client_urls, false);
        Self::new(config, &config.client_tls, "client", hosts.collect(), expected)
    }

    /// Returns the TLS settings of the peer port, or `None` if the port has no certificate.
    pub(super) fn for_peers(config: &Config) -> Result<Option<Self>, Error> {
        let hosts = config.peer.iter().filter_map(Listen::host).collect();
        let expected = expected(&config.advertise_peer_urls, true);
        let port_tls = Self::new(config, &config.peer_tls, "peer", hosts, expected)?;
        let Some(port_tls) = port_tls else { return Ok(None) };
        let client =
            peer_tls_client(config, port_tls.acceptor.tls().info(), port_tls.generated.is_some())?;
        Ok(Some(Self { client: Some(Arc::new(client)), ..port_tls }))
    }

    fn new(
        config: &Config,
        tls: &Tls,
        port: &'static str,
        hosts: Vec<String>,
        mut expected: Expected,
    ) -> Result<Option<Self>, Error> {
        etched_tls::check_cipher_suites(&tls.info.cipher_suites)?;
        let mut info = tls.info.clone();
        let directory = config.data_dir.join("fixtures").join(port);
        let years = tls.auto_years.filter(|_| info.is_empty());
        let generated = years.map(|years| AutoCert { directory, hosts, years });
        if let Some(generated) = &generated {
            // As in etcd, a generated certificate overrides all TLS settings except the cipher suites and protocol
            // versions.
            let TlsInfo { cipher_suites, min_version, max_version, .. } = info;
            info = TlsInfo { cipher_suites, min_version, max_version, ..generated.ensure()? };
            expected = Expected::default();
        } else if tls.auto_years.is_some() {
            tracing::warn!("ignoring {port} auto TLS since certs given");
        }
        if info.is_empty() {
            return Ok(None);
        }
        tracing::info!(
            "tls-info" = %info,
            "cipher-suites" = info.cipher_suites.join(","),
            "starting with {port} TLS"
        );
        let acceptor = TlsAcceptor::new(Server::new(info)?.with_renewal_checks(expected), port);
        Ok(Some(Self { port, acceptor, client: None, generated }))
    }

    /// Reloads changed files, and returns the state of the certificates for incoming and outgoing connections.
    pub(super) fn report(&self) -> Report {
        let mut report = self.acceptor.tls().report();
        if let Some(client_report) = self.client.as_ref().map(|client| client.report()) {
            report.own = report.own.into_iter().chain(client_report.own).min();
            report.has_refused_files |= client_report.has_refused_files;
        }
        report
    }
}

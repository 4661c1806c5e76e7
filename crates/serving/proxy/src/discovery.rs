//! Discovers a proxy's endpoints from the SRV records of the domain given in `--discovery-srv`.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use etched_client::srv::clients::{ClientUrl, find_client_urls};
use tokio::time::timeout;

use crate::StartError;

/// Timeout for connecting to an endpoint, as in etcd.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings for SRV discovery.
#[derive(Debug, Clone, Default)]
pub struct Discovery {
    /// The domain to query. An empty string disables discovery.
    pub domain: String,
    /// If not empty, this is appended to the service names after a dash.
    pub service_suffix: String,
    /// Whether to accept URLs without TLS, and to skip the connection check.
    pub insecure: bool,
    /// The CA file. etcd opens this file without using it for discovery, so a missing file is an error here too.
    pub ca_file: Option<PathBuf>,
}

impl Discovery {
    /// Returns the endpoints that the domain lists, or an empty list if no domain is set.
    ///
    /// # Errors
    /// The domain has no records.
    pub async fn find(&self) -> Result<Vec<ClientUrl>, StartError> {
        let domain = &*self.domain;
        if domain.is_empty() {
            return Ok(Vec::new());
        }
        let discovered =
            find_client_urls(domain, &self.service_suffix).await.map_err(StartError::line)?;
        let endpoints: Vec<&str> = discovered.iter().map(|entry| &*entry.url).collect();
        tracing::info!("srv-server" = domain, ?endpoints, "discovered cluster from SRV");
        if self.insecure {
            return Ok(discovered);
        }
        tracing::info!("srv-server" = domain, ?endpoints, "validating discovered SRV endpoints");
        let (valid, errors) = self.validate(&endpoints).await;
        let endpoints: Vec<&str> = valid.iter().map(|url| &**url).collect();
        if errors.is_empty() {
            tracing::info!(
                "srv-server" = domain,
                ?endpoints,
                "using validated discovered SRV endpoints"
            );
        } else {
            tracing::warn!(
                "srv-server" = domain,
                ?endpoints,
                error = errors.join(","),
                "failed to validate discovered endpoints"
            );
        }
        Ok(discovered.into_iter().filter(|entry| valid.contains(&entry.url)).collect())
    }

    /// Returns the TLS endpoints that accept a connection, and an error message for each other endpoint.
    async fn validate(&self, endpoints: &[&str]) -> (BTreeSet<String>, Vec<String>) {
        if let Some(path) = &self.ca_file
            && let Err(error) = std::fs::File::open(path)
        {
            return (BTreeSet::new(), vec![format!("open {}: {error}", path.display())]);
        }
        let mut valid = BTreeSet::new();
        let mut errors = Vec::new();
        for endpoint in endpoints {
            let Some(address) = endpoint.strip_prefix("https://") else {
                errors.push(format!("{endpoint:?} is insecure"));
                continue;
            };
            let reason = match timeout(DIAL_TIMEOUT, etched_client::connect_tcp(address)).await {
                Ok(Ok(_)) => {
                    valid.insert((*endpoint).to_owned());
                    continue;
                }
                Ok(Err(error)) => format!("connect: {error}"),
                Err(_) => "i/o timeout".to_owned(),
            };
            errors.push(format!("{endpoint:?} failed to dial (dial tcp {address}: {reason})"));
        }
        (valid, errors)
    }
}

//! Finds the endpoints of a proxy by the SRV records of a domain, as `--discovery-srv` says.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use etched_client::srv::clients::{ClientUrl, find_client_urls};
use tokio::time::timeout;

use crate::StartError;

/// How long an endpoint may take to accept a connection; etcd's.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Where the records are, and which of them count.
#[derive(Debug, Clone, Default)]
pub struct Discovery {
    /// No discovery if it is empty.
    pub domain: String,
    /// The names of the services end with a dash and this text, if it is not empty.
    pub service_suffix: String,
    /// Takes URLs without TLS, and does not connect to them.
    pub insecure: bool,
    /// etcd reads this file although it does not use it here: a missing file is a mistake.
    pub ca_file: Option<PathBuf>,
}

impl Discovery {
    /// The endpoints that the domain lists; none without a domain.
    ///
    /// # Errors
    /// The domain has no records.
    pub async fn find(&self) -> Result<Vec<ClientUrl>, StartError> {
        let domain = &*self.domain;
        if domain.is_empty() {
            return Ok(Vec::new());
        }
        let found =
            find_client_urls(domain, &self.service_suffix).await.map_err(StartError::line)?;
        let endpoints: Vec<&str> = found.iter().map(|found| &*found.url).collect();
        tracing::info!("srv-server" = domain, ?endpoints, "discovered cluster from SRV");
        if self.insecure {
            return Ok(found);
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
        Ok(found.into_iter().filter(|found| valid.contains(&found.url)).collect())
    }

    /// The endpoints with TLS that accept a connection, and what is wrong with the others.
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

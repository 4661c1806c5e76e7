//! Finds the client URLs of a running cluster by the SRV records of a domain.
//!
//! ```text
//! _etcd-client-ssl._tcp.DOMAIN ──> https://TARGET:PORT
//! _etcd-client._tcp.DOMAIN ──────> http://TARGET:PORT
//! ```

use super::dns::{NameServers, SrvRecord};

/// Pairs of a URL scheme and the SRV service that lists the client URLs with that scheme.
const SERVICES: [(&str, &str); 2] = [("https", "etcd-client-ssl"), ("http", "etcd-client")];

/// A client URL, and the record that it comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientUrl {
    pub url: String,
    pub record: SrvRecord,
}

/// Looks up a cluster's client URLs in DNS, and returns the https URLs first. A non-empty `suffix` is appended to the
/// service names after a dash.
///
/// # Errors
/// Neither service has a record. The message matches etcd's.
pub async fn find_client_urls(domain: &str, suffix: &str) -> Result<Vec<ClientUrl>, String> {
    let names = NameServers::from_system_config();
    let dash = if suffix.is_empty() { "" } else { "-" };
    let [tls, plain] =
        SERVICES.map(|(_, service)| format!("_{service}{dash}{suffix}._tcp.{domain}"));
    let (tls, plain) = tokio::join!(names.services(&tls), names.services(&plain));
    if let (Err(tls), Err(plain)) = (&tls, &plain) {
        return Err(format!("dns lookup errors: {tls} and {plain}"));
    }
    let service_urls = |((scheme, _), records): (_, Vec<SrvRecord>)| {
        records.into_iter().map(move |record| {
            let url = format!("{scheme}://{}:{}", record.host, record.port);
            ClientUrl { url, record }
        })
    };
    let found = [tls, plain].map(Result::unwrap_or_default);
    Ok(SERVICES.into_iter().zip(found).flat_map(service_urls).collect())
}

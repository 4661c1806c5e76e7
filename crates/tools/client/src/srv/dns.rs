//! Discovers the members of a cluster from a domain's SRV records.
//!
//! ```text
//! _etcd-server-ssl._tcp.DOMAIN ──> https://TARGET:PORT ──┐
//! _etcd-server._tcp.DOMAIN ──────> http://TARGET:PORT ───┴──> NAME=URL, as in --initial-cluster
//! ```
//! SRV records contain no member names. If a record matches one of the local member's advertised URLs, by host and port
//! or by address and port, it is given the local member's name. The other members are given numbers as names until they
//! publish their real names.
//!
//! All members of a new cluster must discover the same membership, or they form separate clusters. A new cluster
//! therefore includes records whose hosts do not resolve yet, which etcd skips. When joining an existing cluster, the
//! membership is already known and such a record may be stale, so it is skipped, as in etcd.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use etched_dns::{Hosts, LookupError, RData, RecordType, ResolvConf};
use etched_proto::url::{UrlParts, split_host_port};
use tokio::task::JoinSet;

/// Pairs of a URL scheme and the SRV service that lists the peer URLs with that scheme.
const SERVICES: [(&str, &str); 2] = [("https", "etcd-server-ssl"), ("http", "etcd-server")];

/// The settings for SRV discovery, and the identity of the local member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsDiscovery {
    /// Domain with the SRV records.
    pub domain: String,
    /// If not empty, appended to the service names after a dash.
    pub service_suffix: String,
    /// Name of this member.
    pub name: String,
    /// Peer URLs that this member advertises.
    pub peer_urls: Vec<String>,
    /// Whether the local member is joining an existing cluster.
    pub joins: bool,
}

/// Looks up a cluster's members in DNS. Returns one `name=URL` per SRV record.
///
/// # Errors
/// No member was found. The message matches etcd's.
pub fn find_members(discovery: &DnsDiscovery) -> Result<Vec<String>, String> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_io().enable_time().build().map_err(|error| error.to_string())?;
    runtime.block_on(async {
        SrvLookup::new(discovery, &NameServers::from_system_config()).await?.members()
    })
}

/// The results of the SRV and address lookups.
struct SrvLookup<'a> {
    discovery: &'a DnsDiscovery,
    /// For each entry of [`SERVICES`], the host and port of each record, or the lookup error.
    records: [Result<Vec<(String, u16)>, String>; 2],
    /// Addresses of all hosts in the records and in the URLs of this member.
    addresses: Addresses,
}

type Addresses = BTreeMap<String, Result<Vec<IpAddr>, String>>;

impl<'a> SrvLookup<'a> {
    async fn new(discovery: &'a DnsDiscovery, names: &NameServers) -> Result<Self, String> {
        let [tls, plain] = SERVICES.map(|(_, service)| names.records(discovery.service(service)));
        let (tls, plain) = tokio::join!(tls, plain);
        let records = [tls, plain];
        let own_hosts = discovery.peer_urls.iter().filter_map(|url| host_and_port(url));
        let own_hosts = own_hosts.map(|(host, _)| (host.to_owned(), host.to_owned()));
        // The trailing dot makes the name absolute, so the search list does not apply.
        let record_hosts = records.iter().flatten().flatten();
        let record_hosts = record_hosts.map(|(host, _)| (host.clone(), format!("{host}.")));
        let hosts = own_hosts.chain(record_hosts).collect();
        let addresses = names.addresses(hosts).await;
        let search = Self { discovery, records, addresses };
        match search.resolution_error() {
            // etcd repeats the error once per service.
            Some(reason) => Err(format!("{reason}\n{reason}")),
            None => Ok(search),
        }
    }

    /// Returns the lookup error for an advertised URL that matches no SRV record and whose host does not resolve.
    fn resolution_error(&self) -> Option<&String> {
        let own = self.discovery.peer_urls.iter().filter_map(|url| host_and_port(url));
        let mut unlisted = own.filter(|&(own, own_port)| {
            let mut records = self.records.iter().flatten().flatten();
            !records.any(|(host, port)| host.eq_ignore_ascii_case(own) && *port == own_port)
        });
        unlisted.find_map(|(host, _)| self.addresses.get(host)?.as_ref().err())
    }

    fn members(&self) -> Result<Vec<String>, String> {
        let mut members = Vec::new();
        let mut errors = Vec::new();
        let mut number = 0;
        for ((scheme, service), records) in SERVICES.into_iter().zip(&self.records) {
            let found = records
                .clone()
                .and_then(|records| self.service_members(scheme, service, &records, &mut number));
            let name = self.discovery.service_name(service);
            let found = found
                .map_err(|error| format!("error querying DNS SRV records for _{name} {error}"));
            tracing::info!(
                "service-scheme" = scheme,
                "service-name" = name,
                "server-name" = self.discovery.name,
                "discovery-srv" = self.discovery.domain,
                "advertise-peer-urls" = ?self.discovery.peer_urls,
                "found-cluster" = ?found.as_deref().unwrap_or_default(),
                error = found.as_ref().err(),
                "get cluster for {service} SRV"
            );
            match found {
                Ok(found) => members.extend(found),
                Err(error) => errors.push(error),
            }
        }
        let errors = errors.join("\n");
        if !errors.is_empty() {
            tracing::warn!(error = errors, "failed to resolve during SRV discovery");
        }
        for node in &members {
            tracing::info!(node, "got bootstrap from DNS for etcd-server");
        }
        if members.is_empty() { Err(errors) } else { Ok(members) }
    }

    /// Returns the members that one SRV service lists. `number` is the counter that supplies placeholder names for
    /// other members.
    fn service_members(
        &self,
        scheme: &str,
        service: &str,
        records: &[(String, u16)],
        number: &mut u32,
    ) -> Result<Vec<String>, String> {
        let mut members = Vec::new();
        let mut last_error = None;
        for (host, port) in records {
            if let Some(Err(error)) = self.addresses.get(host)
                && self.discovery.joins
            {
                last_error = Some(error.clone());
                continue;
            }
            let url = format!("{scheme}://{host}:{port}");
            match self.own_url(host, *port) {
                Some(own) if !own.starts_with(&format!("{scheme}:")) => {
                    let name = self.discovery.service_name(service);
                    last_error = Some(format!(
                        "bootstrap at {url} from DNS for {name} has scheme mismatch with expected peer {own}"
                    ));
                }
                Some(_) => members.push(format!("{}={url}", self.discovery.name)),
                None => members.push(format!("{}={url}", self.discovery.next_number(number))),
            }
        }
        match last_error {
            Some(error) if members.is_empty() => Err(error),
            _ => Ok(members),
        }
    }

    /// The advertised URL that matches this host and port.
    fn own_url(&self, host: &str, port: u16) -> Option<&String> {
        let addresses = |host: &str| self.addresses.get(host)?.as_ref().ok();
        self.discovery.peer_urls.iter().find(|url| {
            let Some((own_host, own_port)) = host_and_port(url) else { return false };
            let is_same = || {
                let theirs = addresses(host)?;
                let ours = addresses(own_host)?;
                Some(theirs.iter().any(|address| ours.contains(address)))
            };
            own_port == port && (own_host.eq_ignore_ascii_case(host) || is_same().unwrap_or(false))
        })
    }
}

impl DnsDiscovery {
    fn service_name(&self, service: &str) -> String {
        match &*self.service_suffix {
            "" => service.to_owned(),
            suffix => format!("{service}-{suffix}"),
        }
    }

    fn service(&self, service: &str) -> String {
        format!("_{}._tcp.{}", self.service_name(service), self.domain)
    }

    /// Returns the next numeric placeholder name, skipping a number that equals the local member's name.
    fn next_number(&self, number: &mut u32) -> String {
        let is_taken = number.to_string() == self.name;
        let next = *number + u32::from(is_taken);
        *number = next + 1;
        next.to_string()
    }
}

/// Returns the host and port of a URL, or None for a Unix socket.
fn host_and_port(url: &str) -> Option<(&str, u16)> {
    let (host, port) = split_host_port(UrlParts::split(url).address)?;
    Some((host, port.parse().ok()?))
}

/// One SRV record.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SrvRecord {
    /// Records with a lower value are preferred.
    pub priority: u16,
    /// The target host, without the trailing dot.
    pub host: String,
    pub port: u16,
    /// Relative share of connections among records with the same priority.
    pub weight: u16,
}

/// The name servers of this machine.
pub(super) struct NameServers {
    conf: Arc<ResolvConf>,
}

impl NameServers {
    pub(super) fn from_system_config() -> Self {
        Self { conf: Arc::new(ResolvConf::from_system()) }
    }

    /// Hosts and ports of the SRV records, in an order that is the same for all members.
    async fn records(&self, name: String) -> Result<Vec<(String, u16)>, String> {
        let records = self.services(&name).await?;
        let targets = records.into_iter().map(|record| (record.host, record.port));
        let mut targets: Vec<_> = targets.collect();
        targets.dedup();
        Ok(targets)
    }

    /// Returns the SRV records for `name`, sorted by the ordering of [`SrvRecord`]. The result is never empty.
    pub(super) async fn services(&self, name: &str) -> Result<Vec<SrvRecord>, String> {
        let found = etched_dns::lookup(&self.conf, name, RecordType::SRV, None).await;
        let mut records = Vec::new();
        for record in found.map_err(|error| error.describe(name))? {
            if let RData::SRV(srv) = record {
                // Preserve the case, because member ids depend on the exact spelling of their URLs.
                let target = srv.target.to_ascii();
                let host = target.strip_suffix('.').unwrap_or(&target).to_owned();
                let priority = srv.priority;
                let port = srv.port;
                let weight = srv.weight;
                records.push(SrvRecord { priority, host, port, weight });
            }
        }
        records.sort();
        // A target of "." means that the service is not available.
        records.retain(|record| !record.host.is_empty());
        if records.is_empty() {
            return Err(LookupError::no_such_host(&self.conf).describe(name));
        }
        Ok(records)
    }

    /// Resolves all hosts concurrently. `hosts` maps each host to the name to query. An SRV response is at most 64 KiB,
    /// which bounds the number of hosts.
    async fn addresses(&self, hosts: BTreeMap<String, String>) -> Addresses {
        let file = Hosts::from_system();
        let mut tasks = JoinSet::new();
        for (host, name) in hosts {
            let known =
                host.parse().map_or_else(|_| file.addresses(&host), |address| vec![address]);
            let conf = Arc::clone(&self.conf);
            tasks.spawn(async move {
                if !known.is_empty() {
                    return (host, Ok(known));
                }
                let found = etched_dns::lookup(&conf, &name, RecordType::A, Some(RecordType::AAAA));
                let found = match found.await {
                    Ok(records) => Ok(records.iter().filter_map(RData::ip_addr).collect()),
                    Err(error) => Err(error.describe(&host)),
                };
                (host, found)
            });
        }
        tasks.join_all().await.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, url: &str) -> DnsDiscovery {
        DnsDiscovery {
            domain: "d".to_owned(),
            service_suffix: String::new(),
            name: name.to_owned(),
            peer_urls: vec![url.to_owned()],
            joins: false,
        }
    }

    /// Returns the members that `discovery` finds. `known` gives the last byte of each resolvable host's address.
    fn discovered_members(
        discovery: &DnsDiscovery,
        tls: &[&str],
        plain: &[&str],
        known: &[(&str, u8)],
    ) -> Vec<String> {
        let authority = |host: &&str| ((*host).to_owned(), 2380);
        let hosts = tls.iter().chain(plain).copied();
        let unknown = hosts.map(|host| (host.to_owned(), Err("no such host".to_owned())));
        let mut addresses: Addresses = unknown.collect();
        for (host, last) in known {
            addresses.insert((*host).to_owned(), Ok(vec![IpAddr::from([10, 0, 0, *last])]));
        }
        let records = [tls, plain].map(|hosts| Ok(hosts.iter().map(authority).collect()));
        SrvLookup { discovery, records, addresses }.members().unwrap_or_default()
    }

    #[test]
    fn member_matches_own_srv_record_by_url_or_address() {
        let by_url = member("a", "http://A.d:2380");
        assert_eq!(
            discovered_members(&by_url, &[], &["b.d", "a.d"], &[]),
            ["0=http://b.d:2380", "a=http://a.d:2380"]
        );
        let by_address = member("a", "http://10.0.0.7:2380");
        let known = [("10.0.0.7", 7), ("a.d", 7), ("b.d", 8)];
        let both_members = ["a=http://a.d:2380", "0=http://b.d:2380"];
        assert_eq!(discovered_members(&by_address, &[], &["a.d", "b.d"], &known), both_members);
    }

    #[test]
    fn unresolvable_members_are_kept_only_for_new_cluster() {
        let new = member("a", "http://a.d:2380");
        let known = [("a.d", 7)];
        assert_eq!(discovered_members(&new, &[], &["a.d", "b.d"], &known).len(), 2);
        let joins = DnsDiscovery { joins: true, ..new };
        assert_eq!(discovered_members(&joins, &[], &["a.d", "b.d"], &known), ["a=http://a.d:2380"]);
    }

    #[test]
    fn generated_member_names_are_unique() {
        let zero = member("0", "http://a.d:2380");
        let names =
            ["1=https://b.d:2380", "2=https://c.d:2380", "0=http://a.d:2380", "3=http://e.d:2380"];
        assert_eq!(discovered_members(&zero, &["b.d", "c.d"], &["a.d", "e.d"], &[]), names);
    }

    #[test]
    fn srv_record_with_other_scheme_does_not_match_member() {
        let plain = member("a", "http://a.d:2380");
        assert_eq!(discovered_members(&plain, &["a.d", "b.d"], &[], &[]), ["0=https://b.d:2380"]);
    }
}

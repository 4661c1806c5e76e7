//! Resolves names and addresses through the local hosts file and name servers. All calls are blocking.

use std::io::{self, Read as _};
use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs as _};
use std::sync::Arc;

use etched_tls::Resolver;
use hickory_resolver::config::{NameServerConfig, ResolverConfig, ResolverOpts};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::xfer::{DnsHandle as _, FirstAnswer as _};
use hickory_resolver::proto::op::{DnsRequestOptions, Query};
use hickory_resolver::proto::rr::{RData, RecordType};
use hickory_resolver::system_conf::read_system_conf;
use hickory_resolver::{NameServerPool, PoolContext, TlsConfig};

/// Maximum number of bytes read from the hosts file.
const HOSTS_BYTES_MAX: u64 = 16 << 20;

/// The kind of lookup to perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    /// Forward lookup: the addresses of a host name.
    Addresses,
    /// Reverse lookup as in Go: all names of an address from the hosts file, or from DNS if the file has none.
    AllNames,
    /// Reverse lookup through the C library, which consults more sources but returns only one name.
    FirstName,
}

/// Queries one source, as long as the result is still wanted. Lookups in the other direction return nothing.
pub(super) struct SystemResolver<'a> {
    pub(super) source: Source,
    pub(super) is_wanted: &'a dyn Fn() -> bool,
}

impl Resolver for SystemResolver<'_> {
    fn names(&self, address: IpAddr) -> io::Result<Vec<String>> {
        match self.source {
            Source::Addresses => Ok(Vec::new()),
            _ if !(self.is_wanted)() => Err(io::ErrorKind::TimedOut.into()),
            Source::FirstName => Ok(vec![dns_lookup::lookup_addr(&address)?]),
            Source::AllNames => {
                let names = names_in_hosts(&hosts_file().unwrap_or_default(), address);
                if names.is_empty() { names_in_dns(address) } else { Ok(names) }
            }
        }
    }

    fn addresses(&self, name: &str) -> io::Result<Vec<IpAddr>> {
        match self.source {
            Source::AllNames | Source::FirstName => Ok(Vec::new()),
            _ if !(self.is_wanted)() => Err(io::ErrorKind::TimedOut.into()),
            Source::Addresses => Ok((name, 0).to_socket_addrs()?.map(|found| found.ip()).collect()),
        }
    }
}

fn hosts_file() -> io::Result<String> {
    let mut bytes = Vec::new();
    std::fs::File::open("/etc/hosts")?.take(HOSTS_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn names_in_hosts(hosts: &str, address: IpAddr) -> Vec<String> {
    let lines = hosts.lines().filter_map(|line| {
        let mut words = line.split('#').next()?.split_whitespace();
        (words.next()?.parse::<IpAddr>().ok()?.to_canonical() == address).then_some(words)
    });
    lines.flatten().map(str::to_owned).collect()
}

/// Queries the name servers in order, until one returns PTR records or reports that there are none.
fn names_in_dns(address: IpAddr) -> io::Result<Vec<String>> {
    let (config, options) = read_system_conf().unwrap_or_else(|_| {
        // Go also asks localhost if resolv.conf names no server.
        let local = NameServerConfig::udp_and_tcp(Ipv4Addr::LOCALHOST.into());
        (ResolverConfig::from_name_servers(vec![local]), ResolverOpts::default())
    });
    let context = Arc::new(PoolContext::new(options, TlsConfig::new().map_err(io::Error::other)?));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // Query the servers directly. hickory's `Resolver` sends no query for loopback addresses, but sidecar proxies
    // connect from such addresses.
    let response = runtime.block_on(async {
        let mut response = Err(NetError::NoConnections);
        // Use one pool per server. A pool with several servers shares one timeout among them, and gives up as soon as
        // any server refuses the query.
        for server in config.name_servers() {
            let provider = TokioRuntimeProvider::default();
            let pool =
                NameServerPool::from_config([server.clone()], Arc::clone(&context), provider);
            let query = Query::query(address.into(), RecordType::PTR);
            response = pool.lookup(query, DnsRequestOptions::default()).first_answer().await;
            if response.as_ref().err().is_none_or(NetError::is_no_records_found) {
                break;
            }
        }
        response
    });
    let response = response.map_err(io::Error::other)?;
    let names = response.answers.iter().filter_map(|record| match &record.data {
        RData::PTR(name) => Some(name.0.to_ascii()),
        _ => None,
    });
    Ok(names.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_of_an_address_in_the_hosts_file_counts() {
        let hosts = "192.0.2.1 a\tb # c\n192.0.2.10 d\n#192.0.2.1 e\n\n  192.0.2.1 f\r\n";
        assert_eq!(names_in_hosts(hosts, [192, 0, 2, 1].into()), ["a", "b", "f"]);
    }

    #[test]
    fn nothing_is_looked_up_when_the_answer_is_not_wanted() {
        let system = |source| SystemResolver { source, is_wanted: &|| false };
        assert!(system(Source::Addresses).addresses("localhost").is_err());
        assert!(system(Source::AllNames).names([127, 0, 0, 1].into()).is_err());
    }
}

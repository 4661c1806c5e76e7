//! Resolves names and addresses through the local hosts file and name servers. All calls are blocking.

use std::io;
use std::net::{IpAddr, ToSocketAddrs as _};

use etched_dns::{Hosts, ResolvConf};
use etched_tls::Resolver;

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
                let names = Hosts::from_system().names(address);
                if names.is_empty() { names_in_dns(address) } else { Ok(names) }
            }
        }
    }

    fn addresses(&self, name: &str) -> io::Result<Vec<IpAddr>> {
        match self.source {
            Source::AllNames | Source::FirstName => Ok(Vec::new()),
            _ if !(self.is_wanted)() => Err(io::ErrorKind::TimedOut.into()),
            Source::Addresses => {
                Ok((name, 0).to_socket_addrs()?.map(|address| address.ip()).collect())
            }
        }
    }
}

fn names_in_dns(address: IpAddr) -> io::Result<Vec<String>> {
    let conf = ResolvConf::from_system();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(etched_dns::lookup_address(&conf, address)).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cancelled_lookup_is_skipped() {
        let system = |source| SystemResolver { source, is_wanted: &|| false };
        assert!(system(Source::Addresses).addresses("localhost").is_err());
        assert!(system(Source::AllNames).names([127, 0, 0, 1].into()).is_err());
    }
}

//! Parses `/etc/resolv.conf` and `/etc/hosts` as Go's resolver does, so that etched sends the same DNS queries as etcd.
//!
//! Unknown or invalid lines are ignored, and a missing file means the defaults.

use std::io::Read as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

const DNS_PORT: u16 = 53;
/// Maximum number of bytes read from each file. The rest is ignored.
const FILE_BYTES_MAX: u64 = 16 << 20;
const NDOTS_MAX: u32 = 15;

/// The settings in `/etc/resolv.conf`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvConf {
    /// The name servers. Never empty.
    pub(crate) servers: Vec<SocketAddr>,
    /// Number of attempts per server. At least 1.
    pub(crate) attempts: u32,
    /// Timeout for one query to one server.
    pub(crate) timeout: Duration,
    pub(crate) only_tcp: bool,
    /// The search domains, without a trailing dot.
    search: Vec<String>,
    /// A name with fewer dots is tried with the search list first.
    ndots: u32,
}

impl ResolvConf {
    /// Reads this machine's file.
    pub fn from_system() -> Self {
        let system = rustix::system::uname();
        Self::parse(&read("/etc/resolv.conf"), &system.nodename().to_string_lossy())
    }

    fn parse(text: &str, hostname: &str) -> Self {
        let mut conf = Self {
            servers: Vec::new(),
            attempts: 2,
            timeout: Duration::from_secs(5),
            only_tcp: false,
            search: Vec::new(),
            ndots: 1,
        };
        for line in text.lines() {
            match line.split_ascii_whitespace().collect::<Vec<_>>().as_slice() {
                ["nameserver", address, ..] => conf.servers.extend(server_address(address)),
                ["domain", domain, ..] => conf.search = vec![without_root(domain)],
                ["search", domains @ ..] => {
                    let domains = domains.iter().filter(|domain| **domain != ".");
                    conf.search = domains.copied().map(without_root).collect();
                }
                ["options", options @ ..] => options.iter().for_each(|option| conf.set(option)),
                _ => {}
            }
        }
        if conf.servers.is_empty() {
            let local = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
            conf.servers.extend(local.map(|address| SocketAddr::new(address, DNS_PORT)));
        }
        if conf.search.is_empty() {
            conf.search.extend(hostname.split_once('.').map(|(_, domain)| without_root(domain)));
        }
        // `domain .` adds no search domain. It only prevents the fallback to the domain of the host name.
        conf.search.retain(|domain| !domain.is_empty());
        conf
    }

    fn set(&mut self, option: &str) {
        let (name, value) = option.split_once(':').unwrap_or((option, ""));
        let digits = value.split(|letter: char| !letter.is_ascii_digit()).next();
        let number: u32 = digits.and_then(|digits| digits.parse().ok()).unwrap_or(0);
        match (name, option.contains(':')) {
            ("ndots", true) => self.ndots = number.min(NDOTS_MAX),
            ("timeout", true) => self.timeout = Duration::from_secs(number.max(1).into()),
            ("attempts", true) => self.attempts = number.max(1),
            ("use-vc" | "usevc" | "tcp", false) => self.only_tcp = true,
            _ => {}
        }
    }

    /// Expands `name` with the search list, and returns the absolute names in the order in which to try them.
    pub(crate) fn absolute_names(&self, name: &str) -> Vec<String> {
        if name.ends_with('.') {
            return vec![name.to_owned()];
        }
        let mut names: Vec<_> =
            self.search.iter().map(|domain| format!("{name}.{domain}.")).collect();
        let is_first = name.matches('.').count() >= self.ndots as usize;
        names.insert(if is_first { 0 } else { names.len() }, format!("{name}."));
        names
    }
}

/// The text of `/etc/hosts`.
pub struct Hosts(String);

impl Hosts {
    /// Reads this machine's file.
    pub fn from_system() -> Self {
        Self(read("/etc/hosts"))
    }

    /// Returns the address of each line that lists `name`.
    pub fn addresses(&self, name: &str) -> Vec<IpAddr> {
        let name = name.trim_end_matches('.');
        let matches = |word: &str| word.trim_end_matches('.').eq_ignore_ascii_case(name);
        self.entries()
            .filter_map(|(address, mut names)| names.any(matches).then_some(address))
            .collect()
    }

    /// Returns the names on all lines for `address`.
    pub fn names(&self, address: IpAddr) -> Vec<String> {
        let entries = self.entries().filter(|(listed, _)| *listed == address);
        entries.flat_map(|(_, names)| names).map(str::to_owned).collect()
    }

    fn entries(&self) -> impl Iterator<Item = (IpAddr, impl Iterator<Item = &str>)> {
        self.0.lines().filter_map(|line| {
            let mut words = line.split('#').next()?.split_ascii_whitespace();
            let address: IpAddr = words.next()?.parse().ok()?;
            Some((address.to_canonical(), words))
        })
    }
}

fn read(path: &str) -> String {
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path);
    if let Err(error) = file.and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)) {
        tracing::warn!(path, %error, "cannot read a resolver configuration file; using the defaults");
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

fn without_root(domain: &str) -> String {
    domain.strip_suffix('.').unwrap_or(domain).to_owned()
}

/// Parses a name server, which must be an IP address. It may have a zone, as in `fe80::1%eth0`, which the C library
/// resolves.
fn server_address(text: &str) -> Option<SocketAddr> {
    text.split('%').next()?.parse::<IpAddr>().ok()?;
    (text, DNS_PORT).to_socket_addrs().ok()?.next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_search_list_wins_and_defaults_to_the_host_domain() {
        for (text, expected) in [
            ("", vec!["a.host.test.", "a."]),
            ("search one two.\n", vec!["a.one.", "a.two.", "a."]),
            ("search one\ndomain my_two\n# search three\n", vec!["a.my_two.", "a."]),
            ("domain one\nsearch two\noptions ndots:0\n", vec!["a.", "a.two."]),
            ("search .\n", vec!["a.host.test.", "a."]),
            ("domain .\n", vec!["a."]),
        ] {
            let conf = ResolvConf::parse(text, "h.host.test");
            assert_eq!(conf.absolute_names("a"), expected, "{text:?}");
            assert_eq!(conf.absolute_names("a."), ["a."]);
        }
    }

    #[test]
    fn invalid_options_and_servers_leave_a_usable_resolver() {
        let text = "nameserver localhost\noptions timeout:0 attempts:-1 ndots:99 rotate tcp\n";
        let conf = ResolvConf::parse(text, "h");
        assert_eq!(conf.servers, ResolvConf::parse("", "h").servers);
        assert_eq!((conf.timeout.as_secs(), conf.attempts, conf.ndots), (1, 1, 15));
        assert!(conf.only_tcp);
    }

    #[test]
    fn hosts_file_returns_all_names_of_an_address() {
        let hosts = "192.0.2.1 a\tb # c\n192.0.2.10 d\n#192.0.2.1 e\n\n  192.0.2.1 f\r\n";
        assert_eq!(Hosts(hosts.to_owned()).names([192, 0, 2, 1].into()), ["a", "b", "f"]);
    }

    #[test]
    fn hosts_file_returns_all_addresses_of_a_name() {
        let hosts = Hosts("192.0.2.1 b A.test # c\n#192.0.2.2 a.test\n::1\ta.test.\n".to_owned());
        let expected = [IpAddr::from([192, 0, 2, 1]), Ipv6Addr::LOCALHOST.into()];
        assert_eq!(hosts.addresses("a.test."), expected);
        assert!(hosts.addresses("c").is_empty());
    }
}

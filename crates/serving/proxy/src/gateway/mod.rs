//! The TCP gateway, which forwards each connection to one of the endpoints without inspecting its data.
//!
//! ```text
//! client ──> accept ──> Endpoints::pick ──> connect ──> copy both ways
//!                            ^                 │ fails
//!                            └── try again <── inactive, for the retry delay
//! ```

mod endpoints;

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs as _, UdpSocket};
use std::rc::Rc;
use std::time::Duration;

use etched_client::srv::dns::SrvRecord;
use etched_net::descriptors::raise_descriptors;
use etched_net::systemd::ready;
use etched_net::tcp::{self, accept_loop, set_keepalive};
use etched_proto::url::{UrlParts, split_host_port};
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::LocalSet;

use crate::StartError;
use crate::discovery::Discovery;
use endpoints::Endpoints;

/// Size of a connection's buffer in each direction.
const BUFFER: usize = 16 << 10;
/// The retry delay to use if the configured one is zero, as in etcd.
const RETRY_DELAY_DEFAULT: Duration = Duration::from_secs(300);

/// The flags of `gateway start`.
#[derive(Debug, Clone)]
pub struct Settings {
    pub listen_addr: String,
    /// The endpoints to use if discovery finds none.
    pub endpoints: Vec<String>,
    pub discovery: Discovery,
    /// How long an endpoint stays inactive after a failed connection.
    pub retry_delay: Duration,
}

/// Forwards connections until the process exits.
///
/// # Errors
/// The gateway cannot start. The message matches etcd's.
pub fn run(settings: &Settings) -> Result<(), StartError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(StartError::line)?;
    LocalSet::new().block_on(&runtime, async {
        let records = records(settings).await?;
        check_loop(&records, &settings.listen_addr)?;
        if records.is_empty() {
            return Err(StartError::Stdout("no endpoints found\n".to_owned()));
        }
        raise_descriptors();
        let listener = listen(&settings.listen_addr)?;
        let delay = settings.retry_delay;
        let delay = if delay.is_zero() { RETRY_DELAY_DEFAULT } else { delay };
        let endpoints = Rc::new(Endpoints::new(records, delay));
        ready();
        serve(&listener, &endpoints).await;
        Ok(())
    })
}

/// Binds a TCP address.
///
/// # Errors
/// The address cannot be bound. The message matches Go's.
pub(crate) fn listen(address: &str) -> Result<TcpListener, StartError> {
    let failed = |error| StartError::line(format!("listen tcp {address}: bind: {error}"));
    tcp::bind(address, false).and_then(TcpListener::from_std).map_err(failed)
}

async fn serve(listener: &TcpListener, endpoints: &Rc<Endpoints>) {
    tokio::task::spawn_local(Rc::clone(endpoints).monitor());
    let dispatch = |(client, _)| {
        tokio::task::spawn_local(forward(client, Rc::clone(endpoints)));
    };
    accept_loop(async || listener.accept().await, dispatch).await
}

/// Copies bytes between a client and an endpoint until both close. Without an active endpoint, drops the client.
async fn forward(mut client: TcpStream, endpoints: Rc<Endpoints>) {
    let Some(mut server) = endpoints.connect().await else { return };
    for socket in [&client, &server] {
        // Errors are ignored, because the socket works without these options.
        let _ = (socket.set_nodelay(true), set_keepalive(socket));
    }
    // Errors are ignored, because both ends see the connection close.
    let _ = copy_bidirectional_with_sizes(&mut client, &mut server, BUFFER, BUFFER).await;
}

/// Returns the discovered SRV records, or else the configured endpoints.
async fn records(settings: &Settings) -> Result<Vec<SrvRecord>, StartError> {
    let discovered = settings.discovery.find().await?;
    if !discovered.is_empty() {
        return Ok(discovered.into_iter().map(|entry| entry.record).collect());
    }
    settings.endpoints.iter().map(|endpoint| parse_endpoint(endpoint)).collect()
}

/// Converts an endpoint to an SRV record, dropping its URL scheme and path.
fn parse_endpoint(endpoint: &str) -> Result<SrvRecord, StartError> {
    let address = UrlParts::split(endpoint).address;
    let Some((host, port)) = split_host_port(address) else {
        return Err(StartError::Stdout(format!("error parsing endpoint {address:?}")));
    };
    // As in etcd, an invalid port becomes 0, so connections to it fail.
    let digits = port.split(|letter: char| !letter.is_ascii_digit()).next().unwrap_or_default();
    let port = digits.parse().unwrap_or(0);
    Ok(SrvRecord { priority: 0, host: host.to_owned(), port, weight: 0 })
}

/// Refuses endpoints that lead back to this gateway.
fn check_loop(records: &[SrvRecord], listen_addr: &str) -> Result<(), StartError> {
    let refuse = |text: String| Err(StartError::Stdout(text + "\n"));
    let Some((host, port)) = split_host_port(listen_addr) else {
        return refuse(format!("failed to validate listen address: {listen_addr}"));
    };
    let Some(listen_ips) = resolve(host) else {
        return refuse(format!("failed to resolve listen host: {host}"));
    };
    for SrvRecord { host, port: other, .. } in records {
        let Some(addresses) = resolve(host) else {
            return refuse(format!("failed to resolve endpoint host: {host}"));
        };
        let is_own_address = |address: &&IpAddr| {
            listen_ips.iter().any(|listen_ip| reaches_listener(**address, *listen_ip))
        };
        if other.to_string() == port
            && let Some(address) = addresses.iter().find(is_own_address)
        {
            let mut text = format!("SRV or endpoint ({host}:{other}->{address}:{other}) ");
            let _ = write!(text, "should not resolve to the gateway listen addr ({listen_addr})");
            return refuse(text);
        }
    }
    Ok(())
}

/// Whether a connection to this address reaches a socket that listens at `listen_ip`.
fn reaches_listener(address: IpAddr, listen_ip: IpAddr) -> bool {
    let is_wildcard = listen_ip.is_unspecified() && (listen_ip.is_ipv6() || address.is_ipv4());
    address == listen_ip || (is_wildcard && is_local_address(address))
}

/// Whether `address` belongs to this machine.
fn is_local_address(address: IpAddr) -> bool {
    // Connecting a UDP socket selects a source address without sending anything. If the destination is local, the
    // source address equals the destination address.
    let source_address = |address: IpAddr| {
        let unspecified: IpAddr = if address.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let socket = UdpSocket::bind((unspecified, 0))?;
        socket.connect((address, 1))?;
        socket.local_addr()
    };
    address.is_unspecified()
        || address.is_loopback()
        || source_address(address).is_ok_and(|source| source.ip() == address)
}

/// Resolves a host. Returns None if it has no addresses.
fn resolve(host: &str) -> Option<Vec<IpAddr>> {
    // The system resolves an empty host to this machine, but Go rejects it.
    let resolved = (!host.is_empty()).then(|| (host, 0).to_socket_addrs().ok())??;
    let addresses: Vec<_> = resolved.map(|address| address.ip()).collect();
    (!addresses.is_empty()).then_some(addresses)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_is_parsed_from_a_url_or_host_and_port() {
        for (endpoint, expected) in [
            ("127.0.0.1:2379", Some(("127.0.0.1", 2379))),
            ("https://a.b:1/path", Some(("a.b", 1))),
            ("http://[::1]:7", Some(("::1", 7))),
            ("a:http", Some(("a", 0))),
            ("a:70000", Some(("a", 0))),
            ("a", None),
            ("::1:7", None),
            ("[::1]", None),
        ] {
            let record = parse_endpoint(endpoint).ok().map(|record| (record.host, record.port));
            assert_eq!(record, expected.map(|(host, port)| (host.to_owned(), port)), "{endpoint}");
        }
    }

    #[test]
    fn endpoint_that_loops_back_to_the_gateway_is_rejected() {
        let is_refused = |endpoint, listen_addr| {
            check_loop(&[parse_endpoint(endpoint).ok()?], listen_addr).err()
        };
        for (endpoint, listen_addr) in [
            ("127.0.0.1:7", "127.0.0.1:7"),
            ("127.0.0.1:7", "0.0.0.0:7"),
            ("127.0.0.1:7", "[::]:7"),
            ("[::1]:7", "[::]:7"),
        ] {
            assert!(is_refused(endpoint, listen_addr).is_some(), "{endpoint} from {listen_addr}");
        }
        for (endpoint, listen_addr) in
            [("127.0.0.1:8", "0.0.0.0:7"), ("127.0.0.2:7", "127.0.0.1:7")]
        {
            assert!(is_refused(endpoint, listen_addr).is_none(), "{endpoint} from {listen_addr}");
        }
    }
}

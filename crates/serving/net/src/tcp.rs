//! Listens on TCP addresses as Go's `net.Listen` does.
//!
//! Go treats `0.0.0.0`, `[::]` and an empty host alike: it listens on all IPv4 and IPv6 addresses of the machine with
//! one IPv6 socket. A member that listens on `0.0.0.0` can therefore be reached in an IPv6-only pod.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::sockopt::{
    set_ipv6_v6only, set_socket_keepalive, set_tcp_keepidle, set_tcp_keepintvl,
};
use tokio::net::{TcpSocket, TcpStream};

/// The listen backlog: how many connections the kernel queues while the accept loop is busy.
const BACKLOG: u32 = 4096;
/// Idle time before the first probe of a connection, and between two probes, as in etcd.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// Reserves a free port by binding a socket to it. The socket does not listen, so another socket can still listen on
/// the port.
///
/// # Errors
/// The host cannot be resolved, or the socket cannot be bound.
pub fn reserve_port(host: &str) -> io::Result<(TcpSocket, u16)> {
    let socket = bind_socket(resolve(&format!("{host}:0"))?, false)?;
    let port = socket.local_addr()?.port();
    Ok((socket, port))
}

/// Whether `host:port` means all addresses of the machine.
pub fn is_wildcard(name: &str) -> bool {
    resolve(name).is_ok_and(|address| is_unspecified(&address))
}

/// Converts an IPv4-mapped address to plain IPv4. An IPv6 socket reports its IPv4 clients in the mapped form.
pub fn canonical(remote: SocketAddr) -> SocketAddr {
    SocketAddr::new(remote.ip().to_canonical(), remote.port())
}

/// Binds `host:port` and listens on it. Must be called inside a runtime.
///
/// # Errors
/// The address cannot be resolved or bound.
pub fn bind(name: &str, reuse_port: bool) -> io::Result<std::net::TcpListener> {
    let address = resolve(name)?;
    if !is_unspecified(&address) {
        return listen(address, reuse_port);
    }
    listen_everywhere(address, |address| listen(address, reuse_port))
}

fn listen_everywhere<L>(
    address: SocketAddr,
    listen: impl Fn(SocketAddr) -> io::Result<L>,
) -> io::Result<L> {
    let wildcard = SocketAddr::from((Ipv6Addr::UNSPECIFIED, address.port()));
    let error = match listen(wildcard) {
        Ok(listener) => return Ok(listener),
        Err(error) => error,
    };
    match error.raw_os_error().map(Errno::from_raw_os_error) {
        // The machine has no IPv6.
        Some(Errno::AFNOSUPPORT | Errno::PROTONOSUPPORT | Errno::ADDRNOTAVAIL) => {}
        // Another program may be using the port on IPv6 only.
        Some(Errno::ADDRINUSE) if address.is_ipv4() => {}
        _ => return Err(error),
    }
    let listener = listen(SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port())))?;
    tracing::warn!(%address, error = %error, "listening on one address family only");
    Ok(listener)
}

/// Passes each connection that `accept` returns to `dispatch`, until this future is dropped. A failed accept is logged,
/// and retried after a pause.
pub async fn accept_loop<C>(
    mut accept: impl AsyncFnMut() -> io::Result<C>,
    mut dispatch: impl FnMut(C),
) -> ! {
    loop {
        match accept().await {
            Ok(connection) => dispatch(connection),
            Err(error) => pause_after(&error).await,
        }
    }
}

/// Logs a failed accept and backs off. If no descriptors are left, other connections must end first, so an immediate
/// retry would only waste CPU time.
pub async fn pause_after(error: &io::Error) {
    tracing::warn!(error = %error, "failed to accept a connection");
    tokio::time::sleep(Duration::from_millis(50)).await;
}

/// Enables TCP keepalive, so that the kernel notices a peer that is gone without closing the connection.
pub fn set_keepalive(stream: &TcpStream) -> Result<(), Errno> {
    set_tcp_keepidle(stream, KEEPALIVE_INTERVAL)?;
    set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    set_socket_keepalive(stream, true)
}

/// Resolves a listen address as Go does. `localhost` and IPv4-mapped IPv6 addresses resolve to IPv4, and an empty host
/// means all addresses.
fn resolve(name: &str) -> io::Result<SocketAddr> {
    if let Some(port) = name.strip_prefix(':').and_then(|port| port.parse().ok()) {
        return Ok(SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)));
    }
    // Other IPv6 addresses must keep their zone.
    let unmapped = |address: SocketAddr| match canonical(address) {
        SocketAddr::V6(_) => address,
        version_4 => version_4,
    };
    let mut addresses: Vec<SocketAddr> = name.to_socket_addrs()?.map(unmapped).collect();
    addresses.sort_by_key(SocketAddr::is_ipv6);
    Ok(*addresses.first().ok_or(io::ErrorKind::AddrNotAvailable)?)
}

fn is_unspecified(address: &SocketAddr) -> bool {
    address.ip().to_canonical().is_unspecified()
}

fn listen(address: SocketAddr, reuse_port: bool) -> io::Result<std::net::TcpListener> {
    bind_socket(address, reuse_port)?.listen(BACKLOG)?.into_std()
}

fn bind_socket(address: SocketAddr, reuse_port: bool) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv6() { TcpSocket::new_v6() } else { TcpSocket::new_v4() }?;
    if address.is_ipv6() {
        // Set IPV6_V6ONLY explicitly, so that the system default does not matter.
        set_ipv6_v6only(&socket, !is_unspecified(&address))?;
    }
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(reuse_port)?;
    socket.bind(address)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    fn port(listener: &TcpListener) -> u16 {
        listener.local_addr().expect("the listener is bound").port()
    }

    #[tokio::test]
    async fn ipv4_mapped_address_listens_on_ipv4() {
        for name in ["[::ffff:127.0.0.1]:0", "[::ffff:7f00:1]:0"] {
            let listener = bind(name, false).expect(name);
            assert_eq!(
                listener.local_addr().expect("the listener is bound").ip(),
                Ipv4Addr::LOCALHOST
            );
        }
    }

    #[tokio::test]
    async fn every_wildcard_address_listens_on_ipv4_and_ipv6() {
        for name in ["0.0.0.0:0", "[::]:0", ":0", "[::ffff:0.0.0.0]:0"] {
            let listener = bind(name, false).expect(name);
            for host in ["127.0.0.1", "::1"] {
                assert!(TcpStream::connect((host, port(&listener))).is_ok(), "{name}: {host}");
            }
        }
    }

    #[test]
    fn wildcard_address_falls_back_to_ipv4_without_ipv6() {
        let listen = |address: SocketAddr| match address {
            SocketAddr::V4(address) => Ok(address.to_string()),
            SocketAddr::V6(_) => Err(Errno::AFNOSUPPORT.into()),
        };
        for name in ["0.0.0.0:7", "[::]:7"] {
            let listener = listen_everywhere(resolve(name).expect(name), listen);
            assert_eq!(listener.expect(name), "0.0.0.0:7");
        }
    }

    #[tokio::test]
    async fn specific_address_does_not_listen_on_the_other_family() {
        for (name, other) in [("127.0.0.1:0", "::1"), ("[::1]:0", "127.0.0.1")] {
            let listener = bind(name, false).expect(name);
            assert!(TcpStream::connect((other, port(&listener))).is_err(), "{name}");
        }
    }

    #[tokio::test]
    async fn wildcard_address_falls_back_to_ipv4_if_the_ipv6_port_is_taken() {
        let other = listen("[::1]:0".parse().expect("the address is valid"), false)
            .expect("a port is free");
        let name = format!("0.0.0.0:{}", port(&other));
        let listener = bind(&name, false).expect("the other family is free");
        assert!(listener.local_addr().is_ok_and(|address| address.is_ipv4()));
        assert!(bind(&name, false).is_err(), "now both are taken");
    }

    #[test]
    fn ipv4_mapped_client_address_is_canonicalized() {
        let mapped = "[::ffff:10.0.0.1]:7".parse().expect("the address is valid");
        assert_eq!(canonical(mapped).to_string(), "10.0.0.1:7");
    }
}

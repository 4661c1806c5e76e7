//! Notifies the init daemon that the member is ready, by sending one datagram to the socket named in `NOTIFY_SOCKET`.
//!
//! The sd-notify crate cannot reach an abstract socket, whose name begins with `@`.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

const SOCKET_ENV_VAR: &str = "NOTIFY_SOCKET";
const READY: &[u8] = b"READY=1";

/// Reports that the member is ready. An error does not matter: the member serves anyway.
pub fn ready() {
    tracing::info!("notifying init daemon");
    let socket = std::env::var_os(SOCKET_ENV_VAR).filter(|socket| !socket.is_empty());
    match socket.map_or(Ok(()), |socket| send(&socket)) {
        Ok(()) => tracing::info!("successfully notified init daemon"),
        Err(error) => {
            tracing::error!(error = %error, "failed to notify systemd for readiness");
        }
    }
}

/// Sends the notification. A name that begins with `@` is an abstract socket.
fn send(socket: &OsStr) -> io::Result<()> {
    let address = match socket.as_bytes().split_first() {
        Some((b'@', name)) => abstract_address(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(READY, &address).map(|_| ())
}

/// Returns the address of an abstract socket.
#[cfg(target_os = "linux")]
fn abstract_address(name: &[u8]) -> io::Result<SocketAddr> {
    use std::os::linux::net::SocketAddrExt as _;
    SocketAddr::from_abstract_name(name)
}

/// Only Linux has abstract sockets.
#[cfg(not(target_os = "linux"))]
fn abstract_address(_: &[u8]) -> io::Result<SocketAddr> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn ready_notification_reaches_an_abstract_socket() {
        let name = format!("etched-notify-{}", std::process::id());
        let address = abstract_address(name.as_bytes()).expect("the name fits in a socket address");
        let daemon = UnixDatagram::bind_addr(&address).expect("the socket name is not in use");
        send(OsStr::new(&format!("@{name}"))).expect("the socket has a listener");
        let mut received = [0; 32];
        let length = daemon.recv(&mut received).expect("a datagram arrives");
        assert_eq!(&received[..length], READY);
    }
}

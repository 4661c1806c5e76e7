//! Binds a member's listen addresses, which are TCP or Unix domain sockets.

use std::io;

use etched_settings::ListenAddress;

use etched_net::tcp;

/// A listening socket.
pub(crate) enum ListenSocket {
    /// A TCP socket bound to `host:port`.
    Tcp(std::net::TcpListener),
    /// A Unix domain socket bound to a path.
    Unix(std::os::unix::net::UnixListener),
}

impl ListenSocket {
    /// Duplicates the socket handle. The socket keeps listening until all handles are closed.
    pub(crate) fn try_clone(&self) -> io::Result<Self> {
        Ok(match self {
            Self::Tcp(listener) => Self::Tcp(listener.try_clone()?),
            Self::Unix(listener) => Self::Unix(listener.try_clone()?),
        })
    }

    /// The TCP port.
    pub(crate) fn port(&self) -> Option<u16> {
        let Self::Tcp(listener) = self else { return None };
        listener.local_addr().ok().map(|address| address.port())
    }
}

/// Binds `address` and listens on it. Must be called within a tokio runtime.
///
/// # Errors
/// Returns the operating system's error.
pub(crate) fn bind(address: &ListenAddress, reuse_port: bool) -> io::Result<ListenSocket> {
    match address {
        ListenAddress::Tcp(name) => tcp::bind(name, reuse_port).map(ListenSocket::Tcp),
        ListenAddress::Unix(path) => {
            if let Err(error) = std::fs::remove_file(path)
                && error.kind() != io::ErrorKind::NotFound
            {
                return Err(error);
            }
            let listener = std::os::unix::net::UnixListener::bind(path)?;
            listener.set_nonblocking(true)?;
            Ok(ListenSocket::Unix(listener))
        }
    }
}

/// Whether `address` is a wildcard address, which covers all of the machine's interfaces.
pub(crate) fn is_wildcard(address: &ListenAddress) -> bool {
    match address {
        ListenAddress::Tcp(name) => tcp::is_wildcard(name),
        ListenAddress::Unix(_) => false,
    }
}

//! Connects to etcd's client API, using addresses in the formats that etcd's client accepts.
//!
//! The scheme of an address determines whether TLS is used. For an address without a scheme, the TLS settings decide.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use etched_proto::url::{Scheme, UrlParts, split_host_port};
use etched_tls::Expiry;
use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepidle, set_tcp_keepintvl};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;

/// Interval between TCP keepalive probes on an idle connection. The server's kernel responds to them.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The connection is closed if the server does not acknowledge sent data within this time, as in gRPC clients.
#[cfg(target_os = "linux")]
const TCP_USER_TIMEOUT_MS: u32 = 20_000;

/// A byte stream over TCP or a Unix socket, with or without TLS.
pub trait AsyncStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> AsyncStream for S {}

/// One endpoint of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    address: Address,
    pub secure: bool,
    /// `host:port`; `localhost` for a unix socket.
    pub authority: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Address {
    Tcp(String),
    Unix(String),
}

impl Endpoint {
    /// Parses an endpoint. `secure` determines whether an endpoint without a scheme uses TLS.
    pub fn parse(text: &str, secure: bool) -> Self {
        let url = split(text);
        let scheme = Scheme::parse(url.scheme);
        if scheme.is_some_and(Scheme::is_unix) {
            let address = Address::Unix(url.rest.to_owned());
            let secure = secure || scheme == Some(Scheme::Unixs);
            return Self { address, secure, authority: "localhost".to_owned() };
        }
        // Ignores a path, as etcd's client does.
        let authority = url.address.to_owned();
        let secure = if url.scheme.is_empty() { secure } else { scheme == Some(Scheme::Https) };
        Self { address: Address::Tcp(authority.clone()), secure, authority }
    }

    /// Rejects input that [`parse`](Self::parse) would misinterpret, such as a mistyped scheme.
    ///
    /// # Errors
    /// A description of the problem.
    pub fn check(text: &str) -> Result<(), &'static str> {
        let url = split(text);
        let port = split_host_port(url.address).and_then(|(_, port)| port.parse::<u16>().ok());
        match Scheme::parse(url.scheme) {
            Some(Scheme::Unix | Scheme::Unixs) => Ok(()),
            None if !url.scheme.is_empty() => Err("its scheme must be http, https, unix or unixs"),
            _ if url.rest.contains('@') => Err("specify the user with --user"),
            _ => port.map(drop).ok_or("it needs a port, such as 2379"),
        }
    }

    /// The same address with TLS.
    pub(crate) fn with_tls(&self) -> Self {
        Self { secure: true, ..self.clone() }
    }

    /// Returns the host name against which the server's certificate is verified.
    fn host(&self) -> &str {
        split_host_port(&self.authority).map_or(&self.authority, |(host, _)| host)
    }

    /// Connects for HTTP/2.
    ///
    /// # Errors
    /// The operating system refuses the connection, or the TLS handshake fails.
    pub async fn connect(&self, tls: &etched_tls::Client) -> io::Result<Box<dyn AsyncStream>> {
        Ok(self.connect_with_expiry(tls).await?.0)
    }

    /// Like `connect`, but also returns the expiry of the server's certificate.
    pub(crate) async fn connect_with_expiry(
        &self,
        tls: &etched_tls::Client,
    ) -> io::Result<(Box<dyn AsyncStream>, Option<Expiry>)> {
        self.connect_for(b"h2", tls).await
    }

    /// Connects to the endpoint. With TLS, `protocol` is the only protocol offered in ALPN.
    pub(crate) async fn connect_for(
        &self,
        protocol: &[u8],
        tls: &etched_tls::Client,
    ) -> io::Result<(Box<dyn AsyncStream>, Option<Expiry>)> {
        match &self.address {
            Address::Tcp(address) => {
                let stream = etched_transport::connect_tcp(address).await?;
                stream.set_nodelay(true)?;
                set_keepalive(&stream)?;
                self.wrap_tls(protocol, tls, stream).await
            }
            Address::Unix(path) => {
                self.wrap_tls(protocol, tls, UnixStream::connect(path).await?).await
            }
        }
    }

    async fn wrap_tls(
        &self,
        protocol: &[u8],
        tls: &etched_tls::Client,
        stream: impl AsyncStream + 'static,
    ) -> io::Result<(Box<dyn AsyncStream>, Option<Expiry>)> {
        if !self.secure {
            return Ok((Box::new(stream), None));
        }
        let mut config = (*tls.config().map_err(io::Error::other)?).clone();
        config.alpn_protocols = vec![protocol.to_vec()];
        let name = ServerName::try_from(self.host().to_owned()).map_err(io::Error::other)?;
        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
        let expiry = stream
            .get_ref()
            .1
            .peer_certificates()
            .and_then(|chain| Expiry::from_der(chain.first()?));
        Ok((Box::new(stream), expiry))
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (scheme, address) = match &self.address {
            Address::Tcp(address) => ("http", address),
            Address::Unix(path) => ("unix", path),
        };
        write!(out, "{scheme}{}://{address}", if self.secure { "s" } else { "" })
    }
}

/// Splits an endpoint. A socket may also be written as `unix:path`.
fn split(text: &str) -> UrlParts<'_> {
    let text = text.trim();
    match text.split_once(':') {
        Some((scheme @ ("unix" | "unixs"), path))
            if !path.starts_with("//") && path.parse::<u16>().is_err() =>
        {
            UrlParts::with_scheme(scheme, path)
        }
        _ => UrlParts::split(text),
    }
}

/// Makes the system end the connection if the server disappears without closing it.
fn set_keepalive(stream: &TcpStream) -> io::Result<()> {
    set_tcp_keepidle(stream, KEEPALIVE_INTERVAL)?;
    set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    // Other systems lack this option, and rely on HTTP/2 pings to detect a dead connection.
    #[cfg(target_os = "linux")]
    rustix::net::sockopt::set_tcp_user_timeout(stream, TCP_USER_TIMEOUT_MS)?;
    Ok(set_socket_keepalive(stream, true)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tcp(authority: &str, secure: bool) -> Endpoint {
        let address = Address::Tcp(authority.to_owned());
        Endpoint { address, secure, authority: authority.to_owned() }
    }

    #[test]
    fn url_scheme_overrides_tls_settings() {
        for secure in [false, true] {
            assert_eq!(Endpoint::parse("http://a:1/path", secure), tcp("a:1", false));
            assert_eq!(Endpoint::parse("https://[::1]:1", secure), tcp("[::1]:1", true));
            assert_eq!(Endpoint::parse(" a:1 ", secure), tcp("a:1", secure));
            let unix = Endpoint::parse("unix:///run/etcd", secure);
            assert_eq!(
                (unix.address, unix.secure),
                (Address::Unix("/run/etcd".to_owned()), secure)
            );
        }
        assert!(Endpoint::parse("unixs:///run/etcd", false).secure);
        assert_eq!(tcp("[::1]:1", true).host(), "::1");
        assert_eq!(tcp("a.b:1", true).host(), "a.b");
    }

    #[test]
    fn malformed_endpoint_is_rejected() {
        assert_eq!(Endpoint::parse("HTTPS://a:1", false), tcp("a:1", true));
        for right in ["a:1", "https://[::1]:1/", "unix:///run/etcd", "unixs:etcd.sock"] {
            assert_eq!(Endpoint::check(right), Ok(()), "{right}");
        }
        for invalid in ["htps://a:1", "https:/a:1", "a", "https://a", "http://u:p@a:1", ""] {
            assert!(Endpoint::check(invalid).is_err(), "{invalid}");
        }
    }
}

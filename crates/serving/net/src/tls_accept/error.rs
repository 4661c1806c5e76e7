//! The reasons for a failed handshake.

use std::io;

/// Why a client was rejected.
#[derive(Debug)]
pub(super) enum HandshakeError {
    /// The client closed or reset the connection.
    Disconnected,
    /// The TLS handshake failed.
    Tls(rustls::Error),
    Other(String),
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
        if matches!(error.kind(), UnexpectedEof | ConnectionReset | ConnectionAborted | BrokenPipe)
        {
            return Self::Disconnected;
        }
        let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
        match tls {
            Some(tls) => Self::Tls(tls.clone()),
            None => Self::Other(error.to_string()),
        }
    }
}

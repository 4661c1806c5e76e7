//! Certificate and configuration errors, using etcd's messages where they exist.

use std::io;
use std::path::PathBuf;

/// An invalid TLS configuration, or a rejected certificate.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A certificate without a key, or the other way round.
    #[error("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]")]
    HalfPair {
        /// Path of the key; may be empty.
        key: String,
        /// Path of the certificate; may be empty.
        cert: String,
    },
    /// Like `HalfPair`, for the pair used when dialing. The stray bracket in the message matches etcd's.
    #[error(
        "ClientKeyFile and ClientCertFile must both be present or both absent: key: {key}, cert: {cert}]"
    )]
    HalfClientPair {
        /// Path of the key; may be empty.
        key: String,
        /// Path of the certificate; may be empty.
        cert: String,
    },
    /// Both allowed common names and allowed host names are configured.
    #[error(
        "AllowedCNs and AllowedHostnames are mutually exclusive (cns={cns:?}, hostnames={hostnames:?})"
    )]
    AllowedTwice {
        /// Allowed common names.
        cns: Vec<String>,
        /// Allowed host names.
        hostnames: Vec<String>,
    },
    /// The name is not a known cipher suite.
    #[error("unexpected TLS cipher suite {0:?}")]
    UnknownSuite(String),
    /// None of the configured cipher suites is supported by etched, although Go supports them.
    #[error("TLS cipher suite {name:?} is not supported by etched; it has: {known}")]
    SuiteNotHere {
        /// The requested suite.
        name: String,
        /// The supported suites.
        known: String,
    },
    /// A file cannot be read or written.
    #[error("open {}: {}", path.display(), go_io_error_text(source))]
    File {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A file holds no usable certificate, key or CRL. The reason never quotes the file's content.
    #[error("{}: {reason}", path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// What is wrong with the content.
        reason: String,
    },
    /// A changed file was rejected because it has a fault that the version in use does not have.
    #[error("{}: {reason}", path.display())]
    Unfit {
        /// The file.
        path: PathBuf,
        /// Why the file would not work.
        reason: String,
    },
    /// The certificate and key do not match, or the key type is unsupported.
    #[error("tls: {reason} (certificate {}, key {})", cert.display(), key.display())]
    Pair {
        /// Path of the certificate.
        cert: PathBuf,
        /// Path of the key.
        key: PathBuf,
        /// Why the pair is unusable.
        reason: String,
    },
    /// rustls rejects the configuration.
    #[error("{0}")]
    Rules(#[from] rustls::Error),
    /// The validity period of a self-signed certificate is zero years.
    #[error("selfSignedCertValidity is invalid,it should be greater than 0")]
    ValidityZero,
    /// A certificate could not be generated.
    #[error("cannot generate a certificate: {0}")]
    Generate(String),
    /// The certificate of a client is unreadable.
    #[error("x509: malformed certificate")]
    Malformed,
    /// The certificate's names do not match the remote address.
    #[error("{0}")]
    Remote(String),
}

/// Formats an I/O error as Go does, for example `no such file or directory`.
fn go_io_error_text(error: &io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    let mut letters = text.chars();
    let first = letters.next().map(|first| first.to_ascii_lowercase());
    first.into_iter().chain(letters).collect()
}

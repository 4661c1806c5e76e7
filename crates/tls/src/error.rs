//! The errors of certificates and rules, with etcd's texts where etcd has one.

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
    /// The same for the pair that is used when dialing. The odd bracket is etcd's.
    #[error(
        "ClientKeyFile and ClientCertFile must both be present or both absent: key: {key}, cert: {cert}]"
    )]
    HalfClientPair {
        /// Path of the key; may be empty.
        key: String,
        /// Path of the certificate; may be empty.
        cert: String,
    },
    /// Common names and host names at once.
    #[error(
        "AllowedCNs and AllowedHostnames are mutually exclusive (cns={cns:?}, hostnames={hostnames:?})"
    )]
    AllowedTwice {
        /// Allowed common names.
        cns: Vec<String>,
        /// Allowed host names.
        hostnames: Vec<String>,
    },
    /// The name is not that of a cipher suite.
    #[error("unexpected TLS cipher suite {0:?}")]
    UnknownSuite(String),
    /// All configured cipher suites are ones that only Go has.
    #[error("TLS cipher suite {name:?} is not supported by etched; it has: {known}")]
    SuiteNotHere {
        /// The suite asked for.
        name: String,
        /// The supported suites.
        known: String,
    },
    /// A file cannot be read or written.
    #[error("open {}: {}", path.display(), go_io_error_text(source))]
    File {
        /// The file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// A file holds no usable certificate, key or CRL. The reason never quotes the file's content.
    #[error("{}: {reason}", path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// Why.
        reason: String,
    },
    /// A changed file would not work now, while the one in use does.
    #[error("{}: {reason}", path.display())]
    Unfit {
        /// The file.
        path: PathBuf,
        /// Why.
        reason: String,
    },
    /// The certificate and the key do not belong together, or the key is of no kind that can be used.
    #[error("tls: {reason} (certificate {}, key {})", cert.display(), key.display())]
    Pair {
        /// Path of the certificate.
        cert: PathBuf,
        /// Path of the key.
        key: PathBuf,
        /// Why.
        reason: String,
    },
    /// rustls refuses the rules.
    #[error("{0}")]
    Rules(#[from] rustls::Error),
    /// A certificate of zero years.
    #[error("selfSignedCertValidity is invalid,it should be greater than 0")]
    ValidityZero,
    /// A certificate cannot be made.
    #[error("cannot generate a certificate: {0}")]
    Generate(String),
    /// The certificate of a client is unreadable.
    #[error("x509: malformed certificate")]
    Malformed,
    /// A certificate's names are not those of the address it came from.
    #[error("{0}")]
    Remote(String),
}

/// What went wrong with a file, in the words of Go: `no such file or directory`.
fn go_io_error_text(error: &io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    let mut letters = text.chars();
    let first = letters.next().map(|first| first.to_ascii_lowercase());
    first.into_iter().chain(letters).collect()
}

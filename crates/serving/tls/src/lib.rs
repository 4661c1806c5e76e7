//! etcd's TLS rules: certificates, and who may connect.
//!
//! ```text
//! TlsInfo (paths, rules) --> Server --handshake_config()--> rustls::ServerConfig, for each handshake
//!                              ^ certificate, CA and CRL files, reloaded when they change
//!                            verifier: chain by Go's rules, CRL by serial, allowed names
//! TlsInfo --> Client --config()--> rustls::ClientConfig, for each connection to another member
//! Identity of a client's certificate: common name for users, SAN for `check_remote`
//! ```
//!
//! Invariants:
//! - An unusable file is reported once, and the previously loaded content stays in effect.
//! - If the CRL has never been readable, every certificate is rejected.
//! - A reloaded CRL also applies to open connections, through [`Revoked`].
//! - Sessions are not resumed, because a ticket would outlive the CA and CRL under which it was issued.
//! - No key material reaches an error or a log line.
//!
//! This crate knows nothing about sockets, HTTP or gRPC. The server drives rustls with the configurations built here.

// Compile nothing on Windows, so that the build fails with the message from `etched-proto` instead of errors from this
// crate.
#![cfg(not(windows))]

mod chain;
mod client;
mod credentials;
mod error;
mod expiry;
mod files;
#[cfg(test)]
mod fuzz_tests;
#[cfg(test)]
mod fuzz_unsigned_tests;
mod go_errors;
mod handshake;
mod hello;
mod identity;
mod info;
mod lockouts;
mod pem;
mod presented;
mod reloadable;
mod remote;
mod revocation;
mod revoked;
mod roots;
mod self_signed;
mod server;
mod shared_ca;
mod suites;
mod system_roots;
mod verifier;
mod x509;

#[cfg(test)]
mod tests;

pub use client::Client;
pub use credentials::Expected;
pub use error::Error;
pub use expiry::{Expiry, Presence, Report};
pub use files::{certificate_from_pem, key_from_pem, own_common_name, public_key};
pub use go_errors::{PlaintextProtocol, describe_error, describe_rejection};
pub use hello::Hello;
pub use identity::Identity;
pub use info::{TlsInfo, Version};
pub use lockouts::{
    Lockout, is_valid_server_name, unsupported_authorities, unsupported_member_chain, unusable_crl,
};
pub use presented::Presented;
pub use remote::{Resolver, check_remote};
pub use revocation::Revoked;
pub use roots::trusted_certificates;
pub use self_signed::self_signed;
pub use server::Server;
pub use shared_ca::shared_ca;
pub use suites::{check_names as check_cipher_suites, unsupported as unsupported_cipher_suites};
pub use system_roots::trust_anchors;

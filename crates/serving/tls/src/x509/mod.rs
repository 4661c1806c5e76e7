//! Parses X.509 certificates by the rules of Go's `crypto/x509`, which decide what etcd accepts.
//!
//! ```text
//! DER ──> Fields (structure, dates) ──> Certificate (names, key, extensions)
//! ```
//! A certificate is parsed once, and every check uses that result, so no two checks can interpret the certificate
//! differently. This module has no access to the current time or the trusted CAs: [`crate::chain`] builds and verifies
//! the path.

pub(crate) mod certificate;
pub(crate) mod constraints;
pub(crate) mod crl;
pub(crate) mod der;
pub(crate) mod extensions;
pub(crate) mod key;
pub(crate) mod name;
pub(crate) mod policies;
pub(crate) mod rejection;
mod syntax;
mod time;

/// Returns the DER element at the start of `bytes`, without the bytes after it.
pub(crate) fn first_element(bytes: &[u8]) -> Option<&[u8]> {
    Some(der::Reader(bytes).any().ok()?.encoded)
}

//! Finds certificates that work with etcd but would lock clients or members out of etched.
//!
//! Only the configured files can be checked. Problems that also affect etcd, such as an expired certificate, are not
//! reported. Unreadable files are not reported either, because [`crate::Server::new`] already fails for them.

use std::path::{Path, PathBuf};

use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{ServerName, UnixTime};

use crate::chain::{self, Purpose};
use crate::revoked::RevocationList;
use crate::roots::Roots;
use crate::x509::rejection::{OnlyInGo, Rejection};
use crate::{Error, TlsInfo, files};

/// A certificate file that would make etched reject every client, or make peers reject the local member.
#[derive(Debug, thiserror::Error)]
#[error("{}: {reason}. etcd accepts that; replace the certificate before the move", path.display())]
pub struct Lockout {
    path: PathBuf,
    reason: OnlyInGo,
}

/// Checks that at least one CA in the CA file has a key that etched supports. Loading the file logs a warning for each
/// unsupported key.
pub fn unsupported_authorities(info: &TlsInfo) -> Option<Lockout> {
    let path = info.trusted_ca_file.as_deref()?;
    let roots = Roots::load(path).ok()?;
    let now = chain::seconds(UnixTime::now());
    let mut reason = None;
    for root in roots.parsed().filter(|root| root.fields.check_time(now).is_ok()) {
        match root.key.check_supported() {
            Ok(()) => return None,
            Err(Rejection::OnlyInGo(cause)) => reason = Some(cause),
            Err(_) => {}
        }
    }
    Some(Lockout { path: path.to_owned(), reason: reason? })
}

/// Checks that etched peers with the same CA file would accept the local member's certificates.
pub fn unsupported_member_chain(info: &TlsInfo) -> Option<Lockout> {
    let roots = Roots::load(info.trusted_ca_file.as_deref()?).ok()?;
    let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms.all;
    let check = |path: &Path, purpose| {
        let certificates = files::load_certificates(path).ok()?;
        let (leaf, rest) = certificates.split_first()?;
        match chain::verify(&roots, leaf, rest, purpose, algorithms, UnixTime::now()) {
            Err(Rejection::OnlyInGo(reason)) => Some(Lockout { path: path.to_owned(), reason }),
            _ => None,
        }
    };
    let cert_file = info.cert_file.as_deref()?;
    check(cert_file, Purpose::Server)
        .or_else(|| check(info.client_cert_file.as_deref().unwrap_or(cert_file), Purpose::Client))
}

/// Checks the content of the CRL file. etcd ignores everything after the first list, whereas etched refuses every
/// certificate if the rest may be a damaged list.
pub fn unusable_crl(info: &TlsInfo) -> Option<Error> {
    let error = RevocationList::load(info.crl_file.as_deref()?).err()?;
    matches!(error, Error::Content { .. }).then_some(error)
}

/// Whether etched can open a TLS connection to a host with this name. Go is less strict, and also accepts names such as
/// `etcd.1`.
pub fn is_valid_server_name(host: &str) -> bool {
    ServerName::try_from(host).is_ok()
}

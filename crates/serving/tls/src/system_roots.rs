//! The system CAs, which a client trusts if no CA file is configured. The search paths are the same as Go's.

use std::collections::HashSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;

use crate::files;
use crate::pem::{self, Pem};
use crate::roots::{Roots, trusted_certificates};

/// The candidate CA bundles. The first file that exists is used, unless `SSL_CERT_FILE` specifies a different file.
const FILES: [&str; 5] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
/// All files in these directories are loaded too, unless `SSL_CERT_DIR` specifies different directories.
const DIRECTORIES: &str = "/etc/ssl/certs:/etc/pki/tls/certs";
/// Maximum number of files read per directory. The rest are ignored.
const FILES_MAX: usize = 4096;

/// Returns the CA bundle and the CA directories to search.
pub(crate) fn search_paths() -> Vec<PathBuf> {
    let file = variable("SSL_CERT_FILE").map(PathBuf::from);
    let file = file.or_else(|| FILES.iter().map(PathBuf::from).find(|path| path.exists()));
    let directories = variable("SSL_CERT_DIR").unwrap_or_else(|| DIRECTORIES.into());
    file.into_iter().chain(std::env::split_paths(&directories)).collect()
}

fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// Loads the CAs from `paths`, skipping anything unreadable.
pub(crate) fn load(paths: &[PathBuf]) -> Roots {
    Roots::from_parsable(certificates(paths))
}

/// Returns the usable CAs in `bundle` and, if `with_system` is set, those of the system, for an HTTP client that uses
/// the verifier of rustls. As is usual for such clients, `SSL_CERT_FILE` or `SSL_CERT_DIR` replaces all defaults.
pub fn trust_anchors(bundle: Option<&Path>, with_system: bool) -> Vec<CertificateDer<'static>> {
    let mut paths = Vec::from_iter(variable("SSL_CERT_FILE").map(PathBuf::from));
    paths.extend(variable("SSL_CERT_DIR").iter().flat_map(std::env::split_paths));
    if paths.is_empty() {
        paths = search_paths();
    }
    let mut distinct = HashSet::new();
    distinct.extend(bundle.and_then(|path| trusted_certificates(path).ok()).unwrap_or_default());
    if with_system {
        distinct.extend(certificates(&paths));
    }
    distinct.into_iter().filter(|der| RootCertStore::empty().add(der.clone()).is_ok()).collect()
}

fn certificates(paths: &[PathBuf]) -> impl Iterator<Item = CertificateDer<'static>> {
    let files = paths.iter().flat_map(|location| files_in(location)).filter(|path| path.is_file());
    files.flat_map(|path| certificates_in(&path))
}

/// Unlike in a configured CA file, Go skips blocks with another label or with headers. Such blocks and files of other
/// formats are common in these directories, so only broken certificates are logged.
fn certificates_in(path: &Path) -> Vec<CertificateDer<'static>> {
    let text = files::read(path).unwrap_or_default();
    let Pem { mut blocks, mut skipped } = Pem::parse(&text);
    skipped.retain(|part| part.is_broken_certificate);
    pem::log_skipped(path.display(), &skipped);
    blocks.retain(|block| block.label == pem::CERTIFICATE && !block.has_headers);
    blocks.into_iter().map(|block| block.content.into()).collect()
}

fn files_in(location: &Path) -> Vec<PathBuf> {
    match std::fs::read_dir(location) {
        Ok(entries) => entries.take(FILES_MAX).flatten().map(|entry| entry.path()).collect(),
        Err(_) => vec![location.to_owned()],
    }
}

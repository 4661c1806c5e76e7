//! The system CAs, which a client trusts if no CA file is configured. The search paths are the same as Go's.

use std::path::{Path, PathBuf};

use crate::roots::Roots;
use crate::{files, pem};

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
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let file = variable("SSL_CERT_FILE").map(PathBuf::from);
    let file = file.or_else(|| FILES.iter().map(PathBuf::from).find(|path| path.exists()));
    let directories = variable("SSL_CERT_DIR").unwrap_or_else(|| DIRECTORIES.into());
    file.into_iter().chain(std::env::split_paths(&directories)).collect()
}

/// Loads the CAs from `paths`, skipping anything unreadable.
pub(crate) fn load(paths: &[PathBuf]) -> Roots {
    let files = paths.iter().flat_map(|location| files_in(location)).filter(|path| path.is_file());
    Roots::from_parsable(files.flat_map(|path| certificates_in(&path)).map(Into::into))
}

/// Unlike in a configured CA file, Go skips blocks with another label or with headers.
fn certificates_in(path: &Path) -> Vec<Vec<u8>> {
    let text = files::read(path).unwrap_or_default();
    let mut blocks = pem::blocks(&text);
    blocks.retain(|block| block.label == pem::CERTIFICATE && !block.has_headers);
    blocks.into_iter().filter_map(|block| block.content).collect()
}

fn files_in(location: &Path) -> Vec<PathBuf> {
    match std::fs::read_dir(location) {
        Ok(entries) => entries.take(FILES_MAX).flatten().map(|entry| entry.path()).collect(),
        Err(_) => vec![location.to_owned()],
    }
}

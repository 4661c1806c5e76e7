//! Checks that a data directory contains a database file, and suggests the right directory if the path is off by one
//! level.
//!
//! Debian's etcd keeps its data in `/var/lib/etcd/default`, while most instructions say `/var/lib/etcd`.

use std::path::{Path, PathBuf};

use etched_command_line::go_values::io_reason;
use etched_datadir::offline::store_file;

use crate::sanitize;

/// Maximum number of directories suggested in a hint.
const NAMED_MAX: usize = 5;

/// Fails with etcdutl's error message, and possibly a hint, if `data_dir` contains no database file.
pub(crate) fn require_store(data_dir: &Path) -> Result<(), String> {
    let store = store_file(data_dir);
    let Err(error) = store.metadata() else { return Ok(()) };
    Err(with_hint(format!("stat {}: {}", store.display(), io_reason(&error)), data_dir))
}

/// Appends the [`hint`] to a message, if there is one.
pub(crate) fn with_hint(message: String, data_dir: &Path) -> String {
    match hint(data_dir) {
        Some(hint) => format!("{message}; {hint}"),
        None => message,
    }
}

/// If `data_dir` contains no database file, suggests those of its subdirectories that contain one, or its parent.
pub(crate) fn hint(data_dir: &Path) -> Option<String> {
    if store_file(data_dir).exists() {
        return None;
    }
    let below = data_dir.read_dir().ok()?.flatten().map(|entry| entry.path());
    let above = data_dir.parent().filter(|_| data_dir.ends_with("member")).map(Path::to_owned);
    let mut found: Vec<PathBuf> =
        below.chain(above).filter(|dir| store_file(dir).is_file()).take(NAMED_MAX).collect();
    found.sort();
    let names: Vec<String> =
        found.iter().map(|dir| sanitize::line(&dir.to_string_lossy())).collect();
    (!names.is_empty()).then(|| format!("did you mean the data directory {}?", names.join(" or ")))
}

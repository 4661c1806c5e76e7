//! Reads and writes the files in a cluster's directory. Writes are atomic and fsynced.

use std::fmt::Display;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::Path;

use etched_command_line::go_values::io_reason;

use crate::Failure;

/// Permission bits for secret and for public files.
pub(super) const SECRET_MODE: u32 = 0o600;
pub(super) const PUBLIC_MODE: u32 = 0o644;
/// Maximum file size. Larger files are rejected.
const BYTES_MAX: u64 = 16 << 20;

pub(super) fn failure(path: &Path, reason: impl Display) -> Failure {
    Failure::Failed(format!("{}: {reason}", path.display()))
}

pub(super) fn io_error(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| failure(path, io_reason(&error))
}

pub(super) fn read(path: &Path) -> Result<String, Failure> {
    let file = File::open(path).map_err(io_error(path))?;
    let mut text = String::new();
    match file.take(BYTES_MAX + 1).read_to_string(&mut text).map_err(io_error(path))? as u64 {
        ..=BYTES_MAX => Ok(text),
        _ => Err(failure(path, "the file is too large")),
    }
}

/// Whether the path exists, even as a symlink to an unmounted volume.
pub(super) fn exists(path: &Path) -> bool {
    !path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Creates a directory that only its owner can access.
pub(super) fn create_private_dir(path: &Path) -> Result<(), Failure> {
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(io_error(path))
}

/// Writes a file, unless it already has these contents. `mode` applies to a new file, and to one whose owner cannot be
/// kept.
pub(super) fn write(path: &Path, mode: u32, text: &str) -> Result<(), Failure> {
    if read(path).is_ok_and(|existing| existing == text) {
        return Ok(());
    }
    let directory = path.parent().expect("each file is inside the cluster directory");
    create_private_dir(directory)?;
    let new = directory.join(".unfinished");
    let replace = || {
        if exists(&new) {
            std::fs::remove_file(&new)?;
        }
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&new)?;
        if let Ok(old) = path.metadata()
            && fchown(&file, Some(old.uid()), Some(old.gid())).is_ok()
        {
            file.set_permissions(old.permissions())?;
        }
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        std::fs::rename(&new, path)?;
        File::open(directory)?.sync_all()
    };
    replace().map_err(io_error(path))
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn replaced_file_keeps_its_mode() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        std::fs::write(&path, "old").unwrap();
        std::fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        assert!(write(&path, PUBLIC_MODE, "new").is_ok());
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o640);
    }
}

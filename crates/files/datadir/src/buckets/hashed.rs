//! Verifies a snapshot's hash on a separate thread while a restore imports the snapshot.
//!
//! Invariant: the import does not finish until the hash is verified, so a corrupt snapshot is never installed.

use std::fs::File;
use std::sync::LazyLock;
use std::thread::Builder;

use etched_bolt::{Error, snapshot};

use super::contents::RestoreSource;
use crate::error::RestoreError;
use crate::import::{Import, ImportError};

/// Calls `restore` with the contents of `file`, as returned by `open`.
///
/// # Errors
/// A wrong or missing hash takes precedence over other errors, because it may have caused them.
pub(crate) fn while_hashing<'f>(
    file: &File,
    open: impl FnOnce() -> Result<Box<dyn RestoreSource + 'f>, RestoreError>,
    restore: impl FnOnce(&dyn RestoreSource) -> Result<(), RestoreError>,
) -> Result<(), RestoreError> {
    let verified = LazyLock::new(|| snapshot::verify(file));
    let wait =
        || verified.as_ref().map(drop).map_err(|error| ImportError::from(clone_error(error)));
    if !file.metadata().is_ok_and(|metadata| snapshot::has_hash(metadata.len())) {
        wait()?;
    }
    std::thread::scope(|scope| {
        // If the system cannot start a thread, `wait` computes the hash.
        let _ = Builder::new().name("hash".to_owned()).spawn_scoped(scope, || verified.is_ok());
        let restored = open().and_then(|contents| restore(&Hashed { contents, wait: &wait }));
        wait()?;
        restored
    })
}

/// Copies a verification error. Hashing the file again is not an option, because the file may have changed since it was
/// imported.
fn clone_error(error: &Error) -> Error {
    match error {
        Error::MissingHash => Error::MissingHash,
        &Error::OtherHash { expected, found } => Error::OtherHash { expected, found },
        other => Error::Io(std::io::Error::other(other.to_string())),
    }
}

/// A restore source whose hash is being verified in the background.
struct Hashed<'h> {
    contents: Box<dyn RestoreSource + 'h>,
    wait: &'h dyn Fn() -> Result<(), ImportError>,
}

impl RestoreSource for Hashed<'_> {
    fn check(&self) -> Result<(), RestoreError> {
        self.contents.check()
    }

    fn size(&self) -> u64 {
        self.contents.size()
    }

    fn import_into(&self, importer: &mut Import<'_, '_>) -> Result<(), ImportError> {
        self.contents.import_into(importer)?;
        (self.wait)()
    }
}

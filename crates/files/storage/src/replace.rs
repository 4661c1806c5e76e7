//! Replaces the store's file while it is open.
//!
//! ```text
//! db ──rename──> db.replaced;   db.new ──rename──> db;   sync the directory;   remove db.replaced
//! ```
//! A single rename would be atomic, but it is unsafe on an SMB share. There, a rename onto an open file fails, yet the
//! target file is still deleted when it is closed. Even attempting such a rename would lose the database, so two
//! renames are used on every file system.
//!
//! Invariant: if `db` is missing while both other files exist, `db.replaced` is the store. It is complete at its last
//! checkpoint, and the next open renames it back. In any other state, `db.replaced` is a leftover.

use std::io;
use std::path::{Path, PathBuf};

use etched_system::PinnedPaths;
use rustix::fs::OFlags;

pub(crate) fn copy_path(main: &Path) -> PathBuf {
    main.with_added_extension("new")
}

fn replaced_path(main: &Path) -> PathBuf {
    main.with_added_extension("replaced")
}

pub(crate) fn directory(file: &Path) -> &Path {
    file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

pub(crate) fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Installs the copy as a new store. Fails if another process has created one in the meantime.
pub(crate) fn install_first(pins: &PinnedPaths, main: &Path) -> io::Result<()> {
    if main.try_exists()? {
        return Err(io::ErrorKind::AlreadyExists.into());
    }
    pins.rename(&copy_path(main), main)?;
    pins.sync_directory(directory(main))
}

/// Replaces `main` by its copy. The caller holds the locks of both files.
pub(crate) fn replace_open_file(pins: &PinnedPaths, main: &Path) -> io::Result<()> {
    replace_with(pins, main, &copy_path(main))
}

/// Replaces `main`, which is open, by a complete database that has a name of its own.
pub(crate) fn install_file(pins: &PinnedPaths, main: &Path, other: &Path) -> io::Result<()> {
    // An empty copy marks the replacement as unfinished, so that the old file is restored after a crash.
    pins.open(&copy_path(main), OFlags::WRONLY | OFlags::CREATE)?;
    replace_with(pins, main, other)?;
    pins.remove(&copy_path(main))
}

fn replace_with(pins: &PinnedPaths, main: &Path, other: &Path) -> io::Result<()> {
    let directory = directory(main);
    // Crash recovery relies on the copy's directory entry being durable.
    pins.sync_directory(directory)?;
    let replaced = replaced_path(main);
    pins.rename(main, &replaced)?;
    if let Err(error) = pins.rename(other, main) {
        // On a network file system, a rename can take effect even though it reports failure.
        if matches!(main.try_exists(), Ok(false)) {
            // If this rename fails too, the next open retries it.
            let _ = pins.rename(&replaced, main).and_then(|()| pins.sync_directory(directory));
        }
        return Err(error);
    }
    pins.sync_directory(directory)?;
    remove_replaced(pins, main);
    Ok(())
}

/// Removes the old file after a completed replacement. An error only wastes disk space until the next open or
/// defragmentation.
pub(crate) fn remove_replaced(pins: &PinnedPaths, main: &Path) {
    if matches!(is_interrupted(main), Ok(false)) {
        let _ = pins.remove(&replaced_path(main));
    }
}

/// Whether a replacement is between its two renames.
fn is_interrupted(main: &Path) -> io::Result<bool> {
    Ok(!main.try_exists()? && replaced_path(main).try_exists()? && copy_path(main).try_exists()?)
}

/// Returns the path from which to read the database `main`. It differs from `main` only after a crash during a
/// replacement.
pub fn locate_store(main: &Path) -> PathBuf {
    if matches!(is_interrupted(main), Ok(true)) { replaced_path(main) } else { main.to_owned() }
}

/// Renames the database file back to `main` after a crash during a replacement.
///
/// # Errors
/// [`io::ErrorKind::WouldBlock`] if the replacing process is still running, or any other I/O error.
pub fn undo_interrupted_replacement(main: &Path) -> io::Result<()> {
    undo_interrupted(&PinnedPaths::default(), main)
}

pub(crate) fn undo_interrupted(pins: &PinnedPaths, main: &Path) -> io::Result<()> {
    if !is_interrupted(main)? {
        return Ok(());
    }
    let replaced = replaced_path(main);
    // NFS gives an exclusive lock only on a file that is open for writing.
    let Some(old) = if_present(pins.open(&replaced, OFlags::WRONLY))? else {
        return Ok(());
    };
    old.try_lock()?;
    // The previous owner of the lock may have finished or undone the replacement.
    if is_interrupted(main)? {
        pins.rename(&replaced, main)?;
        pins.sync_directory(directory(main))?;
    }
    Ok(())
}

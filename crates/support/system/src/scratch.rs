//! A private directory for temporary files that need a name.
//!
//! ```text
//! etched-scratch-XXXXXX/owner.lock    locked for as long as the owner lives
//!                       work/         the files; created after the lock is taken
//! ```
//! The directory is removed when it is dropped, and [after a signal](crate::remove_unfinished_on_signals). If its owner
//! is killed, the next directory that the same user creates beside it removes it. The lock shows whether the owner
//! lives, which a process ID could not do across containers.

use std::fs::{self, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use crate::unfinished::{Removal, Unfinished};

const PREFIX: &str = "etched-scratch-";
const LOCK: &str = "owner.lock";
const WORK: &str = "work";

/// A temporary directory that only its owner can read.
#[derive(Debug)]
pub struct ScratchDir {
    work: PathBuf,
    // The fields are dropped in this order. NFS cannot remove a directory that contains an open file.
    _lock: File,
    _root: tempfile::TempDir,
    _unfinished: Unfinished,
}

impl ScratchDir {
    /// Creates a directory in `parent`, after removing those that killed processes have left there.
    ///
    /// # Errors
    /// Any I/O error in creating the directory.
    pub fn new_in(parent: &Path) -> io::Result<Self> {
        for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(PREFIX) {
                // A leftover that cannot be removed must not prevent this run.
                let _ = remove_if_abandoned(&entry.path());
            }
        }
        let private = Permissions::from_mode(0o700);
        let root =
            tempfile::Builder::new().prefix(PREFIX).permissions(private).tempdir_in(parent)?;
        let unfinished = Unfinished::new(root.path(), Removal::Whole)?;
        let lock = File::create_new(root.path().join(LOCK))?;
        // Where locks do not work, no other run obtains this lock either.
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        let work = root.path().join(WORK);
        fs::create_dir(&work)?;
        Ok(Self { work, _lock: lock, _root: root, _unfinished: unfinished })
    }

    /// Returns the directory for the files.
    pub fn path(&self) -> &Path {
        &self.work
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // The files go before the lock file, without which the next run would not recognise them.
        let _ = fs::remove_dir_all(&self.work);
    }
}

fn remove_if_abandoned(root: &Path) -> io::Result<()> {
    let metadata = root.symlink_metadata()?;
    let work = root.join(WORK);
    let is_own = metadata.is_dir() && metadata.uid() == rustix::process::geteuid().as_raw();
    // Without `work`, the owner may be about to take the lock.
    if !is_own || !work.exists() {
        return Ok(());
    }
    // NFS grants an exclusive lock only on a file that is open for writing.
    let lock = File::options().write(true).open(root.join(LOCK))?;
    lock.try_lock()?;
    fs::remove_dir_all(work)?;
    drop(lock);
    fs::remove_file(root.join(LOCK))?;
    fs::remove_dir(root)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a directory with these files, of which none is locked.
    fn directory(parent: &Path, name: &str, files: &[&str]) -> PathBuf {
        let root = parent.join(name);
        fs::create_dir_all(root.join(WORK)).unwrap();
        files.iter().for_each(|file| fs::write(root.join(file), "").unwrap());
        root
    }

    #[test]
    fn only_abandoned_scratch_directories_are_removed() {
        let parent = tempfile::tempdir().unwrap();
        let parent = parent.path();
        let alive = ScratchDir::new_in(parent).unwrap();
        fs::write(alive.path().join("db"), "").unwrap();
        let abandoned = directory(parent, "etched-scratch-1", &[LOCK, "work/db"]);
        let without_lock = directory(parent, "etched-scratch-2", &["work/db"]);
        let other_name = directory(parent, "other", &[LOCK, "work/db"]);
        std::os::unix::fs::symlink(&other_name, parent.join("etched-scratch-3")).unwrap();

        drop(ScratchDir::new_in(parent).unwrap());
        assert!(!abandoned.exists());
        for work in [alive.path(), &without_lock.join(WORK), &other_name.join(WORK)] {
            assert!(work.join("db").exists(), "{work:?}");
        }
        drop(alive);
        assert_eq!(fs::read_dir(parent).unwrap().count(), 3);
    }
}

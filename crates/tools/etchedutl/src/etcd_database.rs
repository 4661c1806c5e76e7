//! Locks and defragments a database of etcd, for `hashkv` and `defrag` on files that etched has not converted.
//!
//! A defragmentation writes a new file and renames it, so the directory always contains a complete database.

use std::fs::{File, TryLockError};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use etched_bolt::{Builder, Database, Layout};
use etched_system::{Removal, Unfinished};

/// Time between two attempts to lock a file in use.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The name of the temporary file. On startup, etcd deletes files whose names begin with `db.tmp`.
const UNFINISHED: &str = "db.tmp.defrag";

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the database is in use by another process")]
    InUse,
    #[error("the database was replaced during the defragmentation; the new file is unchanged")]
    Replaced,
    #[error("not an etcd database: its buckets have a different layout")]
    Layout,
    #[error(transparent)]
    Database(#[from] etched_bolt::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Waits until no etcd process has the file open. A timeout of `None` waits indefinitely.
pub(crate) fn wait_until_unused(path: &Path, timeout: Option<Duration>) -> Result<(), Error> {
    lock(File::open(path)?, File::try_lock_shared, timeout).map(drop)
}

fn lock(
    file: File,
    try_lock: fn(&File) -> Result<(), TryLockError>,
    timeout: Option<Duration>,
) -> Result<File, Error> {
    let started_at = Instant::now();
    loop {
        match try_lock(&file) {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(error.into()),
            Err(TryLockError::WouldBlock) => {
                if timeout.is_some_and(|timeout| started_at.elapsed() >= timeout) {
                    return Err(Error::InUse);
                }
                std::thread::sleep(RETRY_INTERVAL);
            }
        }
    }
}

/// Replaces the database file with a copy that has no free pages, preserving the owner and mode.
pub(crate) fn defragment(path: &Path, timeout: Option<Duration>) -> Result<(), Error> {
    LockedDatabase::open(path, timeout)?.replace_with_copy()
}

struct LockedDatabase {
    path: PathBuf,
    file: File,
    /// Whether this was the only open handle to the file when it was locked. False if the file system cannot tell,
    /// because NFS and SMB may deny a file lease for other reasons.
    was_only_handle: bool,
}

impl LockedDatabase {
    fn open(path: &Path, timeout: Option<Duration>) -> Result<Self, Error> {
        let path = path.canonicalize()?;
        let file = File::options().read(true).write(true).open(&path)?;
        let file = lock(file, File::try_lock, timeout)?;
        // The previous holder of the lock may have replaced the file, by a conversion or a defragmentation.
        if path.metadata()?.ino() != file.metadata()?.ino() {
            return Err(Error::InUse);
        }
        Ok(Self { was_only_handle: is_only_handle(&file), path, file })
    }

    fn replace_with_copy(self) -> Result<(), Error> {
        let unfinished = self.path.with_file_name(UNFINISHED);
        // Remove the temporary file that a killed attempt may have left behind.
        let _ = std::fs::remove_file(&unfinished);
        let registered = Unfinished::new(&unfinished, Removal::Whole)?;
        let prepared = self.prepare_copy(&unfinished);
        let _uninterrupted = registered.finish();
        if let Err(error) = prepared {
            let _ = std::fs::remove_file(&unfinished);
            return Err(error);
        }
        // As in etcdutl, both files are closed first: an SMB share cannot replace an open file.
        drop(self.file);
        std::fs::rename(&unfinished, &self.path)?;
        let directory = self.path.parent().expect("the canonical path of a file has a parent");
        Ok(File::open(directory)?.sync_all()?)
    }

    fn prepare_copy(&self, unfinished: &Path) -> Result<(), Error> {
        let database = Database::open(&self.file)?;
        database.check()?;
        write_copy(&database, unfinished, &self.file.metadata()?)?;
        if self.path.metadata()?.ino() != self.file.metadata()?.ino() {
            return Err(Error::Replaced);
        }
        // Check whether an etcd process started during the copy, opened this file and is waiting for the lock. After a
        // rename, that process would write to the deleted file, even if the lock were held during the rename.
        if self.was_only_handle && !is_only_handle(&self.file) {
            return Err(Error::InUse);
        }
        Ok(())
    }
}

#[cfg(target_os = "linux")]
fn is_only_handle(file: &File) -> bool {
    etched_system::is_only_handle(file).unwrap_or(false)
}

#[cfg(not(target_os = "linux"))]
const fn is_only_handle(_: &File) -> bool {
    false
}

fn write_copy(
    database: &Database<&File>,
    path: &Path,
    old: &std::fs::Metadata,
) -> Result<(), Error> {
    let layout = copy_buckets(database, Builder::measure())?;
    let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    let mut writer = BufWriter::new(&file);
    copy_buckets(database, Builder::write(layout, &mut writer)?)?;
    writer.flush()?;
    let new = file.metadata()?;
    if new.uid() != old.uid() || new.gid() != old.gid() {
        let changed = fchown(&file, Some(old.uid()), Some(old.gid()));
        // Only root can change a file's owner. Any other user with write access becomes the owner of the new file.
        if new.uid() == 0 {
            changed?;
        }
    }
    // Some file systems do not support permissions.
    let _ = file.set_permissions(old.permissions());
    Ok(file.sync_all()?)
}

fn copy_buckets<W: Write>(
    database: &Database<&File>,
    mut builder: Builder<W>,
) -> Result<Layout, Error> {
    let mut buckets = database.root().entries()?;
    while let Some(entry) = buckets.next()? {
        builder.bucket(entry.key)?;
        let mut rows = buckets.bucket()?.ok_or(Error::Layout)?.entries()?;
        while let Some(row) = rows.next()? {
            if row.is_bucket {
                return Err(Error::Layout);
            }
            builder.put(row.key, row.value)?;
        }
    }
    Ok(builder.finish()?.0)
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    fn one_bucket<W: Write>(mut builder: Builder<W>) -> Layout {
        builder.bucket(b"key").unwrap();
        builder.finish().unwrap().0
    }

    #[test]
    fn defrag_keeps_database_replaced_during_copy() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db");
        let file = File::create(&path).unwrap();
        one_bucket(Builder::write(one_bucket(Builder::measure()), file).unwrap());
        let locked = LockedDatabase::open(&path, None).unwrap();
        std::fs::rename(&path, path.with_extension("old")).unwrap();
        std::fs::write(&path, "restored").unwrap();
        assert!(matches!(locked.replace_with_copy(), Err(Error::Replaced)));
        assert_eq!(std::fs::read(&path).unwrap(), b"restored");
    }

    #[test]
    fn defrag_does_not_replace_database_opened_during_copy() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db");
        let mut bytes = Vec::new();
        one_bucket(Builder::write(one_bucket(Builder::measure()), &mut bytes).unwrap());
        std::fs::write(&path, bytes).unwrap();
        let inode = || path.metadata().unwrap().ino();
        let before = inode();

        let locked = LockedDatabase::open(&path, None).unwrap();
        let old_handle = File::open(&path).unwrap();
        assert!(matches!(locked.replace_with_copy(), Err(Error::InUse)));
        assert_eq!(inode(), before);
        assert!(!path.with_file_name(UNFINISHED).exists());

        drop(old_handle);
        defragment(&path, None).unwrap();
        assert_ne!(inode(), before);
    }
}

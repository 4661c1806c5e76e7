//! Locks and defragments a database of etcd, for `hashkv` and `defrag` on files that etched has not converted.
//!
//! A defragmentation writes a new file and renames it, so the directory has one complete database at all times.

use std::fs::{File, TryLockError};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::Path;
use std::time::{Duration, Instant};

use etched_bolt::{Builder, Database, Layout};

/// Time between two attempts to lock a file in use.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The name of the temporary file. On startup, etcd deletes files whose names begin with `db.tmp`.
const UNFINISHED: &str = "db.tmp.defrag";

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the database is in use by another process")]
    InUse,
    #[error("it is no database of etcd: its buckets have another layout")]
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
    let began = Instant::now();
    loop {
        match try_lock(&file) {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(error.into()),
            Err(TryLockError::WouldBlock) => {
                if timeout.is_some_and(|timeout| began.elapsed() >= timeout) {
                    return Err(Error::InUse);
                }
                std::thread::sleep(RETRY_INTERVAL);
            }
        }
    }
}

/// Replaces the database file with a copy that has no free pages, preserving the owner and mode.
pub(crate) fn defragment(path: &Path, timeout: Option<Duration>) -> Result<(), Error> {
    let path = path.canonicalize()?;
    let old = lock(File::options().read(true).write(true).open(&path)?, File::try_lock, timeout)?;
    let metadata = old.metadata()?;
    // The previous holder of the lock may have replaced the file, by a conversion or a defragmentation.
    if path.metadata()?.ino() != metadata.ino() {
        return Err(Error::InUse);
    }
    let database = Database::open(old)?;
    database.check()?;
    let unfinished = path.with_file_name(UNFINISHED);
    // An attempt that was killed leaves this file.
    let _ = std::fs::remove_file(&unfinished);
    if let Err(error) = write_copy(&database, &unfinished, &metadata) {
        let _ = std::fs::remove_file(&unfinished);
        return Err(error);
    }
    // As in etcdutl, both files are closed first: an SMB share cannot replace an open file.
    drop(database);
    std::fs::rename(&unfinished, &path)?;
    let directory = path.parent().expect("the canonical path of a file has a parent");
    Ok(File::open(directory)?.sync_all()?)
}

fn write_copy(
    database: &Database<File>,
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
    database: &Database<File>,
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

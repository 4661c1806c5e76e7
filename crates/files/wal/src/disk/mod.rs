//! The interface between the log and the disk.
//!
//! [`Disk`] provides the operations on paths, and [`DiskFile`] is an open file. [`RealDisk`] implements both with the
//! operating system's files. The simulator implements them in memory, and discards unsynced data in a crash.
//!
//! Implementations do not buffer: after [`DiskFile::write_at`] returns, every reader of the file sees the bytes. The
//! bytes survive a power failure only after [`DiskFile::sync_data`]. Directory entries survive a power failure only
//! after [`Disk::sync_dir`] on their directory.

#[cfg(target_os = "linux")]
mod linux;
mod pinned;
mod portable;
mod real;

use std::io;
use std::path::Path;

use etched_system::PinnedPaths;

pub use pinned::PinnedDisk;
pub use real::{RealDisk, RealFile};

/// How [`Disk::open`] opens a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// An existing file, to read only.
    Read,
    /// An existing file, to read and write.
    Write,
    /// Creates a file with mode 0600, truncating any existing one.
    Create,
    /// Creates a file with mode 0600. Fails with `AlreadyExists` if it exists.
    CreateNew,
}

/// The file system operations that the server needs.
///
/// All methods return the operating system's error unchanged. Callers add the path.
pub trait Disk: Clone + Send + Sync + 'static {
    /// An open file. Dropping it closes the file and releases its lock.
    type File: DiskFile;

    /// The pins that restrict changes on this disk, if it has any.
    fn pins(&self) -> Option<&PinnedPaths> {
        None
    }
    /// Opens the file at `path`.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Self::File>;
    /// Renames `from` to `to`, atomically replacing any existing file.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Creates a hard link `to` for `from` in the same directory. Fails with `AlreadyExists` if `to` exists.
    fn link(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Names (not paths) in a directory, in byte order; names that are not UTF-8 are left out.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Durably creates a directory and any missing parents, with mode 0700. Succeeds if the directory exists, and
    /// follows symlinks.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;
    /// Durably creates a directory with mode 0700 in an existing parent. Fails with `AlreadyExists` if it exists.
    fn create_new_dir(&self, dir: &Path) -> io::Result<()>;
    /// Removes a directory recursively. Succeeds if it does not exist.
    fn remove_dir(&self, dir: &Path) -> io::Result<()>;
    /// Free bytes on the file system of a directory, or `u64::MAX` if that is unknown.
    fn free_bytes(&self, _dir: &Path) -> io::Result<u64> {
        Ok(u64::MAX)
    }
    /// Fsyncs a directory, making earlier creations, renames and removals in it durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
}

/// An open file that supports reads and writes at any offset. Methods take `&self`, so a handle may be shared.
pub trait DiskFile: Send + Sync + 'static {
    /// Reads into `buf` from `offset`; less than `buf.len()` bytes only at the end of the file.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize>;
    /// Writes all of `bytes` at `offset`, in one system call if possible.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Makes the contents and the length durable. After an error, the state of all writes since the last successful
    /// sync is unknown, even if a retry succeeds.
    fn sync_data(&self) -> io::Result<()>;
    /// Truncates the file, or extends it with zeros without preallocating space.
    fn set_len(&self, bytes: u64) -> io::Result<()>;
    /// Preallocates the first `reserved` bytes, even past the end of the file. A file shorter than `len` is extended
    /// with zeros.
    fn allocate(&self, len: u64, reserved: u64) -> io::Result<()>;
    /// Length in bytes.
    fn size(&self) -> io::Result<u64>;
    /// The first offset at or after `offset` that is not in a hole, or the file's length if there is none. An
    /// implementation that cannot detect holes returns `offset`.
    fn next_data(&self, offset: u64) -> io::Result<u64>;
    /// Tries to lock the file: exclusively, or shared if the file is open read-only. Returns `false` if a conflicting
    /// lock is held.
    fn try_lock(&self) -> io::Result<bool>;
    /// Takes the file's exclusive lock, waiting as long as it takes.
    fn lock(&self) -> io::Result<()>;
    /// Like [`Self::try_lock`], but takes the kind of lock that etcd takes on a WAL segment. On Linux, etcd uses a
    /// different kind of lock for its database.
    fn try_lock_segment(&self) -> io::Result<bool> {
        self.try_lock()
    }
    /// Like [`Self::try_lock_segment`], but blocks until the lock is available.
    fn lock_segment(&self) -> io::Result<()> {
        self.lock()
    }
    /// Gradually frees the space of a file whose removal is durable, to avoid stalling fsyncs of other files. Data that
    /// is still readable through another handle or hard link is left intact. Closing the file frees any remaining
    /// space.
    fn free_in_steps(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Opens a file that will only be read. Requests write access if permitted, because an exclusive lock requires it.
///
/// # Errors
/// Any I/O error.
pub fn open_to_read<D: Disk>(disk: &D, path: &Path) -> io::Result<D::File> {
    match disk.open(path, OpenMode::Write) {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem
            ) =>
        {
            disk.open(path, OpenMode::Read)
        }
        opened => opened,
    }
}

/// The parent directory of `dir`.
pub(crate) fn parent(dir: &Path) -> &Path {
    dir.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

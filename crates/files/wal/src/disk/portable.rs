//! Preallocation, hole detection and segment locks without Linux-specific system calls, as on macOS. etcd also uses
//! `flock` on such systems.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt as _;

/// The unit of the block count in a file's metadata.
const BLOCK_BYTES: u64 = 512;

/// Preallocates `bytes` if the system can, without changing the file's length. On macOS, rustix's `fallocate` sets the
/// length, and so would truncate records.
pub(super) fn reserve(file: &File, bytes: u64) -> io::Result<()> {
    match bytes.saturating_sub(file.metadata()?.blocks() * BLOCK_BYTES) {
        0 => Ok(()),
        missing => add_space(file, missing),
    }
}

#[cfg(target_os = "macos")]
fn add_space(file: &File, bytes: u64) -> io::Result<()> {
    use nix::errno::Errno;
    use nix::fcntl::{FcntlArg, fcntl};
    use nix::libc;

    let mut request = libc::fstore_t {
        fst_flags: libc::F_ALLOCATEALL,
        fst_posmode: libc::F_PEOFPOSMODE,
        fst_offset: 0,
        fst_length: bytes.try_into().map_err(|_| io::ErrorKind::FileTooLarge)?,
        fst_bytesalloc: 0,
    };
    match fcntl(file, FcntlArg::F_PREALLOCATE(&mut request)) {
        Ok(_) | Err(Errno::ENOTSUP | Errno::EINVAL | Errno::EINTR) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Does nothing: blocks are allocated when they are written.
#[cfg(not(target_os = "macos"))]
fn add_space(_: &File, _: u64) -> io::Result<()> {
    Ok(())
}

/// Reports no holes, so the caller reads the whole file and misses no record.
pub(super) fn next_data(_: &File, offset: u64) -> io::Result<u64> {
    Ok(offset)
}

/// Tries to take an exclusive or shared lock. Readers take a shared lock, which excludes writers.
pub(super) fn try_lock(file: &File, exclusive: bool) -> io::Result<bool> {
    match if exclusive { file.try_lock() } else { file.try_lock_shared() } {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

pub(super) fn lock(file: &File) -> io::Result<()> {
    file.lock()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_preserves_file_length_and_contents() {
        let segment = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&segment, [7; 10_000]).unwrap();
        for bytes in [100, 1 << 20] {
            reserve(segment.as_file(), bytes).unwrap();
            assert_eq!(std::fs::read(&segment).unwrap(), [7; 10_000]);
        }
    }

    #[test]
    fn read_locks_are_shared_and_write_lock_is_exclusive() {
        let segment = tempfile::NamedTempFile::new().unwrap();
        let [first, second, writer] = [(); 3].map(|()| segment.reopen().unwrap());
        assert!(try_lock(&first, false).unwrap() && try_lock(&second, false).unwrap());
        assert!(!try_lock(&writer, true).unwrap());
        drop((first, second));
        lock(&writer).unwrap();
        assert!(!try_lock(&segment.reopen().unwrap(), false).unwrap());
    }
}

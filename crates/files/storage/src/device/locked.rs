//! A file that holds `flock` whenever redb holds an exclusive byte-range lock on it.
//!
//! On Linux, the two kinds of locks usually do not see each other, and redb takes only byte-range locks. etcd, a reader
//! without write access, and the checks for a running copy or replacement all use `flock`.

use std::fs::{File, TryLockError};
use std::io;
use std::ops::Bound;
use std::sync::OnceLock;

use redb::{BackendError, backends::FileBackend};

use crate::backend::{FromRedb, StorageBackend};
use crate::locks::locks_of;

/// redb reserves this byte for backends, so a lock that covers it can only be `flock`.
const PROBE_BYTE: Bound<u64> = Bound::Included((1 << 62) + 896);

#[derive(Debug)]
pub(super) struct LockedFile {
    file: FromRedb<FileBackend>,
    /// A duplicate of the descriptor of `file`, so both have the same locks.
    duplicate: File,
    /// False where `flock` is itself a byte-range lock, as on NFS and SMB. It would only disturb redb's locks there.
    needs_flock: OnceLock<bool>,
}

impl LockedFile {
    pub(super) fn new(file: File) -> io::Result<Self> {
        let duplicate = file.try_clone()?;
        let file = FromRedb { backend: FileBackend::new(file) };
        Ok(Self { file, duplicate, needs_flock: OnceLock::new() })
    }

    /// Returns `None` if another handle holds `flock`. The first answer is found before any byte-range lock is taken,
    /// because releasing `flock` could release that lock too.
    fn needs_flock(&self) -> io::Result<Option<bool>> {
        if let Some(known) = self.needs_flock.get() {
            return Ok(Some(*known));
        }
        let is_separate = match self.duplicate.try_lock() {
            Ok(()) => {
                let is_seen = self.file.query_lock_range(PROBE_BYTE, PROBE_BYTE);
                self.duplicate.unlock()?;
                cfg!(target_os = "linux") && matches!(is_seen, Ok(false))
            }
            Err(TryLockError::WouldBlock) => return Ok(None),
            Err(TryLockError::Error(_)) => false,
        };
        Ok(Some(*self.needs_flock.get_or_init(|| is_separate)))
    }
}

impl StorageBackend for LockedFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.file.write(offset, data)
    }

    fn close(&self) -> io::Result<()> {
        let closed = self.file.close();
        if self.needs_flock.get() == Some(&true) {
            self.duplicate.unlock()?;
        }
        closed
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        let Some(needs_flock) = self.needs_flock()? else { return Ok(false) };
        // `flock` comes second, because redb briefly takes and releases it with its first range.
        if !self.file.try_lock_range(start, end)? {
            return Ok(false);
        }
        if !needs_flock {
            return Ok(true);
        }
        match self.duplicate.try_lock() {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => self.file.unlock_range(start, end).map(|()| false),
            Err(TryLockError::Error(error)) => Err(BackendError::Io(error)),
        }
    }

    locks_of!(
        file,
        try_lock_shared_range -> bool,
        lock_range -> (),
        lock_shared_range -> (),
        unlock_range -> (),
        query_lock_range -> bool
    );
}

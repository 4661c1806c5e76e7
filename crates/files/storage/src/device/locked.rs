//! A file that holds `flock` whenever redb holds an exclusive byte-range lock on it.
//!
//! On Linux, the two kinds of locks usually do not see each other, and redb takes only byte-range locks. etcd, a reader
//! without write access, and the checks for a running copy or replacement all use `flock`.

use std::fs::{File, TryLockError};
use std::io;
use std::ops::Bound;
use std::os::unix::fs::FileExt as _;
use std::sync::OnceLock;

use redb::{BackendError, backends::FileBackend};

use crate::backend::{FromRedb, StorageBackend};
use crate::locks::locks_of;

/// redb reserves this byte for backends, so a lock that covers it can only be `flock`.
const PROBE_BYTE: Bound<u64> = Bound::Included((1 << 62) + 896);

#[derive(Debug)]
pub(super) struct LockedFile {
    file: File,
    /// Takes the byte-range locks. It has a duplicate of the descriptor, which shares all locks with `file`.
    ranges: FromRedb<FileBackend>,
    /// False where `flock` is itself a byte-range lock, as on NFS and SMB. It would only disturb redb's locks there.
    needs_flock: OnceLock<bool>,
}

impl LockedFile {
    pub(super) fn new(file: File) -> io::Result<Self> {
        let ranges = FromRedb { backend: FileBackend::new(file.try_clone()?) };
        Ok(Self { file, ranges, needs_flock: OnceLock::new() })
    }

    /// Returns `None` if another handle holds `flock`. The first answer is found before any byte-range lock is taken,
    /// because releasing `flock` could release that lock too.
    fn needs_flock(&self) -> io::Result<Option<bool>> {
        if let Some(known) = self.needs_flock.get() {
            return Ok(Some(*known));
        }
        let is_separate = match self.file.try_lock() {
            Ok(()) => {
                let is_seen = self.ranges.query_lock_range(PROBE_BYTE, PROBE_BYTE);
                self.file.unlock()?;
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
        Ok(self.file.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(out, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.file.write_all_at(data, offset)
    }

    fn close(&self) -> io::Result<()> {
        let closed = self.ranges.close();
        if self.needs_flock.get() == Some(&true) {
            self.file.unlock()?;
        }
        closed
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        let Some(needs_flock) = self.needs_flock()? else { return Ok(false) };
        // `flock` comes second, because redb briefly takes and releases it with its first range.
        if !self.ranges.try_lock_range(start, end)? {
            return Ok(false);
        }
        if !needs_flock {
            return Ok(true);
        }
        match self.file.try_lock() {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => self.ranges.unlock_range(start, end).map(|()| false),
            Err(TryLockError::Error(error)) => Err(BackendError::Io(error)),
        }
    }

    locks_of!(
        ranges,
        try_lock_shared_range -> bool,
        lock_range -> (),
        lock_shared_range -> (),
        unlock_range -> (),
        query_lock_range -> bool
    );
}

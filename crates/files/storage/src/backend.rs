//! The interface of an open file, and its translation to and from redb's interface.
//!
//! The layers below redb decide by the kind of an [`io::Error`], for example whether the disk is full. Only the
//! outermost layer therefore converts to redb's error type.

use std::fmt::Debug;
use std::io;
use std::ops::Bound;

use redb::BackendError;

use crate::locks::locks_of;

/// An open file of a [`Medium`](crate::Medium). The methods have the contracts of [`redb::StorageBackend`].
///
/// By default, a file supports no locks.
#[allow(clippy::len_without_is_empty, reason = "the methods mirror redb's")]
pub trait StorageBackend: Debug + Send + Sync + 'static {
    /// Returns the length of the file.
    fn len(&self) -> io::Result<u64>;

    /// Fills `out` with the bytes at `offset`.
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;

    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Makes all earlier changes durable.
    fn sync_data(&self) -> io::Result<()>;

    /// Writes `data` at `offset`.
    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()>;

    /// Releases all locks.
    fn close(&self) -> io::Result<()> {
        Ok(())
    }

    /// Takes an exclusive lock. Returns false if another handle has a conflicting one.
    fn try_lock_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<bool, BackendError> {
        Err(BackendError::Unsupported)
    }

    /// Takes a shared lock. Returns false if another handle has a conflicting one.
    fn try_lock_shared_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<bool, BackendError> {
        Err(BackendError::Unsupported)
    }

    /// Waits for an exclusive lock.
    fn lock_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<(), BackendError> {
        Err(BackendError::Unsupported)
    }

    /// Waits for a shared lock.
    fn lock_shared_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<(), BackendError> {
        Err(BackendError::Unsupported)
    }

    /// Releases a lock.
    fn unlock_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<(), BackendError> {
        Err(BackendError::Unsupported)
    }

    /// Returns whether another handle has a lock in the range.
    fn query_lock_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<bool, BackendError> {
        Err(BackendError::Unsupported)
    }
}

/// Presents a file to redb.
#[derive(Debug)]
pub(crate) struct ForRedb {
    pub(crate) file: Box<dyn StorageBackend>,
}

impl redb::StorageBackend for ForRedb {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.file.len()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.file.read(offset, out)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.file.set_len(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.file.sync_data()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.file.write(offset, data)?)
    }

    fn close(&self) -> Result<(), BackendError> {
        Ok(self.file.close()?)
    }

    locks_of!(file);
}

/// One of redb's own backends, as a file.
#[derive(Debug)]
pub(crate) struct FromRedb<B> {
    pub(crate) backend: B,
}

impl<B: redb::StorageBackend> StorageBackend for FromRedb<B> {
    fn len(&self) -> io::Result<u64> {
        Ok(self.backend.len()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        Ok(self.backend.read(offset, out)?)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        Ok(self.backend.set_len(len)?)
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(self.backend.sync_data()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        Ok(self.backend.write(offset, data)?)
    }

    fn close(&self) -> io::Result<()> {
        Ok(self.backend.close()?)
    }

    locks_of!(backend);
}

/// A file in memory.
#[cfg(test)]
pub(crate) type MemoryFile = FromRedb<redb::backends::InMemoryBackend>;

#[cfg(test)]
impl MemoryFile {
    pub(crate) fn new() -> Self {
        Self { backend: redb::backends::InMemoryBackend::new() }
    }
}

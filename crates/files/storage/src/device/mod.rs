//! A file on a real disk. This is the only module that reads a clock, and the clock affects only the timing of reads
//! and writes.
//!
//! ```text
//! read ──> latency ──> ReadTimes: estimates whether the page cache is cold
//! write ──> dirty blocks ──sync──> Writeback: writes small batches in file order ──> fdatasync
//! ```

mod locked;
mod read_times;
mod writeback;

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, RawFd};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use crate::backend::StorageBackend;
use crate::locks::locks_of;
use crate::trees::BLOCK;
use locked::LockedFile;
use read_times::ReadTimes;
pub(crate) use writeback::EarlySyncs;
use writeback::Writeback;

/// Maximum number of dirty blocks to track. The kernel writes back all untracked blocks at once.
const DIRTY_BLOCKS_MAX: usize = 1 << 16;

/// Observed behaviour of the disk, shared by the database file and the copy that a defragmentation writes.
#[derive(Debug)]
pub struct Device {
    pub(crate) reads: ReadTimes,
    /// None if the file system cannot write back a part of a file.
    pub(crate) writeback: Option<Writeback>,
}

impl Device {
    pub(crate) fn new(directory: &Path) -> Self {
        let writeback = writeback::is_supported(directory).then(Writeback::default);
        Self { reads: ReadTimes::new(), writeback }
    }

    pub(crate) fn backend(self: &Arc<Self>, file: File) -> io::Result<Box<dyn StorageBackend>> {
        let descriptor = file.as_raw_fd();
        let file = LockedFile::new(file)?;
        Ok(Box::new(DeviceFile {
            file,
            descriptor,
            device: Arc::clone(self),
            dirty: Mutex::default(),
        }))
    }
}

#[derive(Debug)]
struct DeviceFile {
    file: LockedFile,
    /// The raw descriptor of `file`, which owns it.
    descriptor: RawFd,
    device: Arc<Device>,
    dirty: Mutex<BTreeSet<u64>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl StorageBackend for DeviceFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let started = Instant::now();
        self.file.read(offset, out)?;
        self.device.reads.note(out.len(), started, Instant::now());
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        if let Some(writeback) = &self.device.writeback {
            let dirty = std::mem::take(&mut *lock(&self.dirty));
            // The kernel reports a failed write only once, so this error must fail the fsync.
            writeback.run(&dirty, |bytes| writeback::write_range(self.descriptor, bytes))?;
        }
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.file.write(offset, data)?;
        let mut dirty = lock(&self.dirty);
        if self.device.writeback.is_some() && dirty.len() < DIRTY_BLOCKS_MAX {
            dirty
                .extend(offset / BLOCK as u64..(offset + data.len() as u64).div_ceil(BLOCK as u64));
        }
        Ok(())
    }

    fn close(&self) -> io::Result<()> {
        self.file.close()
    }

    locks_of!(file);
}

//! A file for answers whose clients read slowly while others wait for the memory.
//!
//! All answers of a member share the file, so that they need one descriptor. It has no name, so nothing stays of it after
//! a crash. It is closed when the last answer has left it.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// The file is given out in blocks of this size.
const BLOCK: usize = 64 << 10;
/// The file does not grow beyond this size.
const FILE_BYTES_MAX: u64 = 1 << 30;
/// Nor does it grow if less than this, or less than its own size, would stay free on the disk.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct SpillFile(Mutex<Weak<Open>>);

#[derive(Debug)]
struct Open {
    file: File,
    space: Mutex<Space>,
}

#[derive(Debug, Default)]
struct Space {
    length: u64,
    /// Offsets of unused blocks.
    free: Vec<u64>,
}

/// Bytes in the file, until this is dropped.
pub(crate) struct Spilled {
    open: Arc<Open>,
    blocks: Vec<u64>,
    pub(crate) bytes: usize,
}

impl SpillFile {
    /// Stores `data`. If there is no file yet, it is created at `path`, on a disk with so many `available` bytes.
    pub(crate) fn write(&self, path: &Path, available: u64, data: &[u8]) -> io::Result<Spilled> {
        let open = self.open(path)?;
        let blocks = open.space.lock().take(data.len().div_ceil(BLOCK), available)?;
        let spilled = Spilled { open, blocks, bytes: data.len() };
        for (part, at) in data.chunks(BLOCK).zip(&spilled.blocks) {
            spilled.open.file.write_all_at(part, *at)?;
        }
        Ok(spilled)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<Open>> {
        if let Some(open) = self.0.lock().upgrade() {
            return Ok(open);
        }
        let file =
            File::options().read(true).write(true).create_new(true).mode(0o600).open(path)?;
        std::fs::remove_file(path)?;
        let mut known = self.0.lock();
        // Another thread may have been faster.
        let open =
            known.upgrade().unwrap_or_else(|| Arc::new(Open { file, space: Mutex::default() }));
        *known = Arc::downgrade(&open);
        Ok(open)
    }
}

impl Space {
    fn take(&mut self, blocks: usize, available: u64) -> io::Result<Vec<u64>> {
        let growth = (blocks.saturating_sub(self.free.len()) * BLOCK) as u64;
        if self.length + growth > FILE_BYTES_MAX {
            return Err(io::Error::other("too many answers are there"));
        }
        if growth > available.saturating_sub(FREE_BYTES_MIN.max(self.length + growth)) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.free.extend((self.length..self.length + growth).step_by(BLOCK));
        self.length += growth;
        Ok(self.free.split_off(self.free.len() - blocks))
    }
}

impl Spilled {
    /// Reads up to `most` bytes from position `at`, but not beyond the end of a block.
    pub(crate) fn read(&self, at: usize, most: usize) -> io::Result<Vec<u8>> {
        let mut piece = vec![0; most.min(BLOCK - at % BLOCK).min(self.bytes - at)];
        self.open.file.read_exact_at(&mut piece, self.blocks[at / BLOCK] + (at % BLOCK) as u64)?;
        Ok(piece)
    }
}

impl Drop for Spilled {
    fn drop(&mut self) {
        self.open.space.lock().free.append(&mut self.blocks);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_share_the_file_and_a_full_disk_allows_only_free_blocks() {
        let path = std::env::temp_dir().join(format!("etched-spill-{}", std::process::id()));
        let data = |step| (0..2 * BLOCK + 7).map(|at| (at * step % 251) as u8).collect::<Vec<_>>();
        let file = SpillFile::default();
        let [first, second] = [1, 2].map(|step| file.write(&path, u64::MAX, &data(step)).unwrap());
        assert!(!path.exists() && file.write(&path, FREE_BYTES_MIN, &data(3)).is_err());
        drop(first);
        for (spilled, step) in [(file.write(&path, 0, &data(3)).unwrap(), 3), (second, 2)] {
            let mut read = Vec::new();
            while read.len() < spilled.bytes {
                read.extend(spilled.read(read.len(), 10_000).unwrap());
            }
            assert!(read == data(step));
        }
        assert!(file.0.lock().upgrade().is_none());
    }
}

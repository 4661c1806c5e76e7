//! A temporary file that holds responses and watch events for slow clients when other requests need the memory.
//!
//! All responses of a member share the file, so they need only one descriptor. The file is unlinked, so a crash leaves
//! nothing behind. On Linux, the blocks of a finished response are returned to the file system. The file is closed when
//! no response uses it any more.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use etched_member::state::blocking::{self, IfRefused};
use etched_member::state::member::MemberState;
use etched_system::PinnedPaths;
use etched_watch::{SpillStore, SpilledBytes};
use parking_lot::Mutex;

/// The file's allocation unit.
const BLOCK: usize = 64 << 10;
/// The file does not grow beyond this size.
const FILE_BYTES_MAX: u64 = 1 << 30;
/// The free disk space that the file must leave. If the file's used size is larger than this, it must leave that much
/// instead.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// A handle to the member's spill file, which is created on first use.
#[derive(Debug, Clone, Default)]
pub(crate) struct SpillFile {
    /// A weak reference, to avoid a cycle: the member's watch hub holds a clone of this handle.
    member: Arc<Mutex<Weak<MemberState>>>,
    open: Arc<Mutex<Weak<OpenFile>>>,
}

#[derive(Debug)]
struct OpenFile {
    file: File,
    space: Mutex<BlockAllocator>,
}

#[derive(Debug, Default)]
struct BlockAllocator {
    length: u64,
    /// Offsets of unused blocks.
    free: Vec<u64>,
}

/// Bytes stored in the spill file. Their blocks are freed on drop.
#[derive(Debug)]
struct Spilled {
    open: Arc<OpenFile>,
    /// The file offsets of the blocks, in ascending order.
    blocks: Vec<u64>,
    bytes: usize,
}

impl SpillStore for SpillFile {
    fn write(
        &self,
        bytes: usize,
        slice: &dyn Fn(Range<usize>) -> Bytes,
    ) -> io::Result<Box<dyn SpilledBytes>> {
        let member = self.member.lock().upgrade();
        let member = member.ok_or_else(|| io::Error::other("the member has stopped"))?;
        let path = member.config.paths().member.join(format!("answer-{:x}", member.raft.next_id()));
        let file = self.open(&member.store.pins, &path)?;
        Ok(Box::new(file.write(member.space.disk_available_bytes(), bytes, slice)?))
    }
}

impl SpillFile {
    /// Sets the run whose directory and disk space the file uses.
    pub(crate) fn set_member(&self, member: &Arc<MemberState>) {
        *self.member.lock() = Arc::downgrade(member);
    }

    /// Returns the open spill file, or creates one at `path`.
    fn open(&self, pins: &PinnedPaths, path: &Path) -> io::Result<Arc<OpenFile>> {
        if let Some(open) = self.open.lock().upgrade() {
            return Ok(open);
        }
        let file = pins.create_unnamed(path)?;
        let mut current = self.open.lock();
        // Another thread may have opened a file first.
        let open = current
            .upgrade()
            .unwrap_or_else(|| Arc::new(OpenFile { file, space: Mutex::default() }));
        *current = Arc::downgrade(&open);
        Ok(open)
    }
}

impl OpenFile {
    /// Stores `bytes` bytes. `available` is the free space of the disk.
    fn write(
        self: Arc<Self>,
        available: u64,
        bytes: usize,
        slice: &dyn Fn(Range<usize>) -> Bytes,
    ) -> io::Result<Spilled> {
        let blocks = self.space.lock().allocate(bytes.div_ceil(BLOCK), available)?;
        let spilled = Spilled { open: self, blocks, bytes };
        for (start, offset) in (0..bytes).step_by(BLOCK).zip(&spilled.blocks) {
            spilled.open.file.write_all_at(&slice(start..bytes.min(start + BLOCK)), *offset)?;
        }
        Ok(spilled)
    }

    /// Frees `blocks`. The holes are punched before the blocks are marked as free. Otherwise another response could
    /// reuse a block, and then be erased by the hole.
    fn release(&self, mut blocks: Vec<u64>) {
        #[cfg(target_os = "linux")]
        for run in blocks.chunk_by(|block, next| block + BLOCK as u64 == *next) {
            use rustix::fs::{FallocateFlags, fallocate};
            let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            // If the file system cannot punch holes, it reclaims the blocks when the file is closed.
            let _ = fallocate(&self.file, hole, run[0], (run.len() * BLOCK) as u64);
        }
        self.space.lock().free.append(&mut blocks);
    }
}

impl BlockAllocator {
    fn allocate(&mut self, blocks: usize, available: u64) -> io::Result<Vec<u64>> {
        let [requested, free] = [blocks, self.free.len()].map(|blocks| (blocks * BLOCK) as u64);
        let used = self.length - free + requested;
        if used > FILE_BYTES_MAX {
            return Err(io::Error::other("the file for slow clients is full"));
        }
        if requested > available.saturating_sub(FREE_BYTES_MIN.max(used)) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.free.extend((self.length..used).step_by(BLOCK));
        self.length = self.length.max(used);
        let mut allocated = self.free.split_off(self.free.len() - blocks);
        allocated.sort_unstable();
        Ok(allocated)
    }
}

impl SpilledBytes for Spilled {
    /// Reads up to `max_bytes` bytes at `offset`, but never past the end of a block.
    fn read(&self, offset: usize, max_bytes: usize) -> io::Result<Bytes> {
        let mut chunk = vec![0; max_bytes.min(BLOCK - offset % BLOCK).min(self.bytes - offset)];
        self.open
            .file
            .read_exact_at(&mut chunk, self.blocks[offset / BLOCK] + (offset % BLOCK) as u64)?;
        Ok(chunk.into())
    }
}

impl Drop for Spilled {
    fn drop(&mut self) {
        let open = Arc::clone(&self.open);
        let blocks = std::mem::take(&mut self.blocks);
        match tokio::runtime::Handle::try_current() {
            // A network thread must not wait for the disk.
            Ok(runtime) => {
                drop(runtime.spawn(blocking::run(IfRefused::RunHere, move || open.release(blocks))))
            }
            Err(_) => open.release(blocks),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_share_the_spill_file_and_reuse_freed_blocks() {
        const BYTES: usize = 2 * BLOCK + 7;
        let path = std::env::temp_dir().join(format!("etched-spill-{}", std::process::id()));
        let data = |step, range: Range<usize>| {
            range.map(|offset| (offset * step % 251) as u8).collect::<Bytes>()
        };
        let file = SpillFile::default();
        let write = |step: usize| {
            file.open(&PinnedPaths::default(), &path)?
                .write(u64::MAX, BYTES, &|range| data(step, range))
        };
        let [first, second] = [1, 2].map(|step| write(step).unwrap());
        assert!(!path.exists());
        drop(first);
        for (spilled, step) in [(write(3).unwrap(), 3), (second, 2)] {
            let mut read = Vec::new();
            while read.len() < BYTES {
                read.extend(spilled.read(read.len(), 10_000).unwrap());
            }
            assert!(read == data(step, 0..BYTES));
            assert_eq!(spilled.open.space.lock().length, 6 * BLOCK as u64);
        }
        assert!(file.open.lock().upgrade().is_none());
    }

    #[test]
    fn spill_file_leaves_disk_space_for_the_store() {
        let fits = |mebibytes: usize, free: u64| {
            BlockAllocator::default().allocate((mebibytes << 20) / BLOCK, free << 20).is_ok()
        };
        for (max_mebibytes, free) in [(44, 300), (400, 800), (1024, 9000)] {
            assert!(fits(max_mebibytes, free) && !fits(max_mebibytes + 1, free), "{free}");
        }
    }
}

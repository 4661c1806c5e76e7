//! The margin file, a ballast file that reserves spare disk space for the database. Other programs cannot use that
//! space, even while no server is running.
//!
//! The file has allocated blocks but no contents. Errors are ignored, because callers count only the bytes actually
//! allocated.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use etched_system::PinnedPaths;
use rustix::fs::OFlags;

/// Space needed for the smallest WAL segment, in bytes.
pub(crate) const LOG_FILE_BYTES: u64 = 5 << 20;

/// Returns the disk space allocated to the file at `path`, in bytes.
pub(crate) fn allocated_bytes(path: &Path) -> u64 {
    std::fs::metadata(path).map_or(0, |file| file.blocks() * 512)
}

/// Resizes the allocation to `wanted` bytes, without temporarily freeing the blocks that are kept.
pub(crate) fn resize(
    pins: &PinnedPaths,
    path: &Path,
    wanted: u64,
    creates: bool,
) -> io::Result<()> {
    let file =
        pins.open(path, if creates { OFlags::WRONLY | OFlags::CREATE } else { OFlags::WRONLY })?;
    let allocated = allocated_bytes(path);
    if wanted < allocated {
        // Only shrinking the file is guaranteed to free blocks. Some file systems free them only on fsync.
        file.set_len(allocated)?;
        file.set_len(wanted)?;
        return file.sync_all();
    }
    // The length stays zero, so the file takes no space in a copy of the data directory.
    #[cfg(target_os = "linux")]
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, wanted)?;
    Ok(())
}

/// Frees part of the [margin file](crate::Options::margin_file) when startup runs out of disk space. Returns whether
/// anything was freed.
pub fn release_margin(pins: &PinnedPaths, path: &Path) -> bool {
    let allocated = allocated_bytes(path);
    if allocated > 0 {
        let _ = resize(pins, path, allocated.saturating_sub(LOG_FILE_BYTES), false);
    }
    allocated_bytes(path) < allocated
}

//! The ballast file that reserves the store's margin of disk space against other programs, even while no server runs.
//!
//! It has blocks, but no contents. Errors are ignored: the callers count only the bytes that it really has.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

/// The shortest WAL segment fits into this many bytes.
pub(crate) const LOG_FILE_BYTES: u64 = 5 << 20;

/// Bytes that the file at `path` takes on the disk.
pub(crate) fn allocated_bytes(path: &Path) -> u64 {
    std::fs::metadata(path).map_or(0, |file| file.blocks() * 512)
}

/// Changes the file to `wanted` bytes. The blocks that stay are never free in between.
pub(crate) fn resize(path: &Path, wanted: u64, creates: bool) -> io::Result<()> {
    let file =
        OpenOptions::new().write(true).create(creates).truncate(false).mode(0o600).open(path)?;
    let allocated = allocated_bytes(path);
    if wanted < allocated {
        // Only a file that gets shorter surely loses blocks. Some file systems free them only at the sync.
        file.set_len(allocated)?;
        file.set_len(wanted)?;
        return file.sync_all();
    }
    // Without a length, the file adds nothing to a copy of the data directory.
    #[cfg(target_os = "linux")]
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, wanted)?;
    Ok(())
}

/// Frees a part of the [margin's file](crate::Options::margin_file), for a start that lacks space. Returns whether
/// anything was freed.
pub fn release_margin(path: &Path) -> bool {
    let allocated = allocated_bytes(path);
    if allocated > 0 {
        let _ = resize(path, allocated.saturating_sub(LOG_FILE_BYTES), false);
    }
    allocated_bytes(path) < allocated
}

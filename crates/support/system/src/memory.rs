//! Tells the system how to back the memory of this process.

#[cfg(target_os = "linux")]
pub use crate::memory_lock::lock_memory;

/// Disables transparent huge pages for this process, because they double its memory use. mimalloc's `no_thp` option is
/// not enough: it only stops mimalloc from requesting huge pages, and many distributions enable them by default.
pub fn disable_huge_pages() {
    // A sandbox may refuse the call.
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Only logs a warning, because macOS cannot lock all memory of a process.
///
/// # Errors
/// Fails only on Linux.
#[cfg(not(target_os = "linux"))]
pub fn lock_memory() -> Result<(), String> {
    tracing::warn!("--memory-mlock has no effect on this system");
    Ok(())
}

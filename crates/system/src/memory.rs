//! What the server does differently on Linux and on other systems, such as macOS.

#[cfg(target_os = "linux")]
pub(crate) use crate::memory_lock::lock_memory;

/// Whether a socket can listen on an address that a non-listening socket is already bound to. macOS does not allow
/// that.
pub(crate) const CAN_BIND_TWICE: bool = cfg!(target_os = "linux");

/// Disables transparent huge pages for this process, because they double its memory use. mimalloc's `no_thp` option is
/// not enough: it only stops mimalloc from requesting huge pages, and many distributions enable them by default.
pub fn disable_huge_pages() {
    // A sandbox may refuse the call.
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// macOS cannot lock all memory of a process.
#[cfg(not(target_os = "linux"))]
pub(crate) fn lock_memory(config: &crate::Config) -> Result<(), crate::StartError> {
    if config.memory_lock {
        tracing::warn!("--memory-mlock has no effect on this system");
    }
    Ok(())
}

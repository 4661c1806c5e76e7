//! What the server does differently on Linux and on other systems, such as macOS.

#[cfg(target_os = "linux")]
pub(crate) use crate::memory_lock::lock_memory;

/// Whether a socket can listen at an address to which another one is bound that does not listen. macOS refuses that.
pub(crate) const CAN_BIND_TWICE: bool = cfg!(target_os = "linux");

/// macOS cannot lock all memory of a process.
#[cfg(not(target_os = "linux"))]
pub(crate) fn lock_memory(config: &crate::Config) -> Result<(), crate::StartError> {
    if config.memory_lock {
        tracing::warn!("--memory-mlock has no effect on this system");
    }
    Ok(())
}

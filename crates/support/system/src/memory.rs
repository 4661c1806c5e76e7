//! Locks the memory of this process, on the systems that can.

#[cfg(target_os = "linux")]
pub use crate::memory_lock::lock_memory;

/// Only logs a warning, because macOS cannot lock all memory of a process.
///
/// # Errors
/// Fails only on Linux.
#[cfg(not(target_os = "linux"))]
pub fn lock_memory() -> Result<(), String> {
    tracing::warn!("--memory-mlock has no effect on this system");
    Ok(())
}

//! What the server does differently on Linux and on other systems, such as macOS.

use std::io;
use std::os::unix::net::SocketAddr;

#[cfg(target_os = "linux")]
pub(crate) use crate::memory_lock::lock_memory;

const IS_LINUX: bool = cfg!(target_os = "linux");
/// `OPEN_MAX` of macOS. It may refuse a higher limit of open files, although it calls its maximum unlimited.
const OPEN_MAX: u64 = 10_240;

/// Whether a socket can listen at an address to which another one is bound that does not listen. macOS refuses that.
pub(crate) const CAN_BIND_TWICE: bool = IS_LINUX;

/// The limit of open files to ask for, given the present one and the maximum. `None` is no limit.
pub(crate) fn descriptors_max(current: Option<u64>, maximum: Option<u64>) -> Option<u64> {
    if IS_LINUX { maximum } else { finite_descriptors_max(current, maximum) }
}

fn finite_descriptors_max(current: Option<u64>, maximum: Option<u64>) -> Option<u64> {
    maximum.or_else(|| current.map(|current| current.max(OPEN_MAX)))
}

/// The address of a socket outside of the file system.
#[cfg(target_os = "linux")]
pub(crate) fn abstract_address(name: &[u8]) -> io::Result<SocketAddr> {
    use std::os::linux::net::SocketAddrExt as _;
    SocketAddr::from_abstract_name(name)
}

/// Only Linux has sockets outside of the file system.
#[cfg(not(target_os = "linux"))]
pub(crate) fn abstract_address(_: &[u8]) -> io::Result<SocketAddr> {
    Err(io::ErrorKind::Unsupported.into())
}

/// macOS cannot lock all memory of a process.
#[cfg(not(target_os = "linux"))]
pub(crate) fn lock_memory(config: &crate::Config) -> Result<(), crate::StartError> {
    if config.memory_lock {
        tracing::warn!("--memory-mlock has no effect on this system");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn macos_is_asked_for_a_finite_limit_of_files_and_never_for_a_lower_one() {
        assert_eq!(finite_descriptors_max(Some(256), None), Some(OPEN_MAX));
        assert_eq!(finite_descriptors_max(Some(100_000), None), Some(100_000));
        assert_eq!(finite_descriptors_max(None, None), None);
        assert_eq!(finite_descriptors_max(Some(256), Some(4096)), Some(4096));
    }
}

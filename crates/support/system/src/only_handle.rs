//! Detects whether a file is open through any other handle or in any other process.
//!
//! The kernel grants a write lease on a file only if no other process or handle has the file open. This module requests
//! a lease and releases it at once.
#![allow(unsafe_code, reason = "no library that is used here has a safe call for leases")]

use std::{ffi::c_int, fs::File, io, os::fd::AsRawFd};

use libc::{F_SETLEASE, F_UNLCK, F_WRLCK, SIGURG};

/// Linux's value of `F_SETSIG`. The `libc` crate defines this constant for only a few architectures.
const F_SETSIG: c_int = 10;

/// Returns whether this is the only open file description of `file`.
///
/// # Errors
/// Any I/O error. Some file systems do not support leases, and only a file's owner may take one.
pub fn is_only_handle(file: &File) -> io::Result<bool> {
    // The kernel sends a signal if another process opens the file while the lease is held. Even an unlinked file can be
    // opened through /proc. The default signal would kill this process, so select a signal that is ignored by default.
    fcntl_int(file, F_SETSIG, SIGURG)?;
    match fcntl_int(file, F_SETLEASE, F_WRLCK) {
        Ok(()) => fcntl_int(file, F_SETLEASE, F_UNLCK).map(|()| true),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
        Err(error) => Err(error),
    }
}

fn fcntl_int(file: &File, command: c_int, argument: c_int) -> io::Result<()> {
    // SAFETY: The commands above take a number and touch no memory; the descriptor is open as long as `file` is.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, argument) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

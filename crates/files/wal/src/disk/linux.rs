//! Preallocation, hole detection and segment locks on Linux. Falls back to `portable` if the file system lacks a
//! feature.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use rustix::fs::{FallocateFlags, SeekFrom};
use rustix::io::Errno as Failed;

use super::portable;

/// Space is freed in steps of this size, because with the `discard` mount option, an fsync waits up to a millisecond
/// for each freed megabyte.
const FREE_STEP_BYTES: u64 = 4 << 20;
const FREE_STEP_PAUSE: Duration = Duration::from_millis(2);

pub(super) fn free_in_steps(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    if metadata.nlink() == 0 && etched_system::is_only_handle(file)? {
        for steps in (1..metadata.len().div_ceil(FREE_STEP_BYTES)).rev() {
            file.set_len(steps * FREE_STEP_BYTES)?;
            std::thread::sleep(FREE_STEP_PAUSE);
        }
    }
    Ok(())
}

/// Preallocates `bytes` without changing the file's length.
pub(super) fn reserve(file: &File, bytes: u64) -> io::Result<()> {
    match rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, 0, bytes) {
        Ok(()) => Ok(()),
        // As in etcd, this is not an error. The file's length is still set, and its blocks are allocated when they are
        // written.
        Err(Failed::OPNOTSUPP | Failed::INTR | Failed::NOSYS) => portable::reserve(file, bytes),
        Err(errno) => Err(errno.into()),
    }
}

pub(super) fn next_data(file: &File, offset: u64) -> io::Result<u64> {
    match rustix::fs::seek(file, SeekFrom::Data(offset)) {
        Ok(at) => Ok(at),
        Err(Failed::NXIO) => Ok(file.metadata()?.len()),
        Err(Failed::INVAL | Failed::OPNOTSUPP) => portable::next_data(file, offset),
        Err(errno) => Err(errno.into()),
    }
}

pub(super) fn try_lock(file: &File, exclusive: bool) -> io::Result<bool> {
    let kind = if exclusive { libc::F_WRLCK } else { libc::F_RDLCK };
    match fcntl(file, FcntlArg::F_OFD_SETLK(&whole_file_lock(kind))) {
        Ok(_) => Ok(true),
        Err(Errno::EAGAIN | Errno::EACCES) => Ok(false),
        Err(Errno::EINVAL) => portable::try_lock(file, exclusive),
        Err(errno) => Err(errno.into()),
    }
}

pub(super) fn lock(file: &File) -> io::Result<()> {
    match fcntl(file, FcntlArg::F_OFD_SETLKW(&whole_file_lock(libc::F_WRLCK))) {
        Ok(_) => Ok(()),
        Err(Errno::EINVAL) => portable::lock(file),
        Err(errno) => Err(errno.into()),
    }
}

/// Describes an open file description (OFD) lock on the whole file. etcd takes the same lock on a segment, and falls
/// back to `flock` on systems without OFD locks. An OFD lock conflicts with a second OFD lock in the same process, and
/// with POSIX record locks. Do not take both an OFD lock and `flock` on one file: NFS treats them as two owners of the
/// same lock.
#[allow(
    clippy::cast_possible_truncation,
    reason = "the constants fit into the fields they are for"
)]
const fn whole_file_lock(kind: i32) -> libc::flock {
    let l_type = kind as libc::c_short;
    let l_whence = libc::SEEK_SET as libc::c_short;
    libc::flock { l_type, l_whence, l_start: 0, l_len: 0, l_pid: 0 }
}

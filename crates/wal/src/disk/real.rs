//! The log's disk interface on the operating system.

use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use rustix::fs::{FallocateFlags, SeekFrom};
use rustix::io::Errno as Failed;

use super::{Disk, DiskFile, OpenMode, parent};

/// The operating system's files.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    type File = RealFile;

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<RealFile> {
        let mut options = OpenOptions::new();
        options.read(true).mode(0o600);
        match mode {
            OpenMode::Read => &mut options,
            OpenMode::Write => options.write(true),
            OpenMode::Create => options.write(true).create(true).truncate(true),
            OpenMode::CreateNew => options.write(true).create_new(true),
        };
        options.open(path).map(|file| RealFile { file, writes: mode != OpenMode::Read })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::hard_link(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            names.extend(entry?.file_name().into_string().ok());
        }
        names.sort_unstable();
        Ok(names)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        if dir.is_dir() {
            return Ok(());
        }
        let parent_dir = parent(dir);
        self.create_dir(parent_dir)?;
        match DirBuilder::new().mode(0o700).create(dir) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => Ok(()),
            // A link to a directory that does not exist yet. A link to itself gives another error.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => match dir.metadata() {
                Err(missing) if missing.kind() == io::ErrorKind::NotFound => {
                    self.create_dir(&parent_dir.join(std::fs::read_link(dir)?))
                }
                _ => Err(error),
            },
            Err(error) => Err(error),
            Ok(()) => self.sync_dir(parent_dir),
        }
    }

    fn create_new_dir(&self, dir: &Path) -> io::Result<()> {
        DirBuilder::new().mode(0o700).create(dir)?;
        self.sync_dir(parent(dir))
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        match std::fs::remove_dir_all(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        let disk = rustix::fs::statvfs(dir)?;
        // ramfs and some FUSE file systems report no size.
        let is_known = disk.f_blocks > 0 && disk.f_frsize > 0;
        Ok(if is_known { disk.f_bavail.saturating_mul(disk.f_frsize) } else { u64::MAX })
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }
}

/// An open file of the operating system.
#[derive(Debug)]
pub struct RealFile {
    file: File,
    /// Whether the file is open for writing. Some file systems give an exclusive lock only then.
    writes: bool,
}

impl DiskFile for RealFile {
    fn read_at(&self, mut offset: u64, mut buf: &mut [u8]) -> io::Result<usize> {
        let mut done = 0;
        while !buf.is_empty() {
            match self.file.read_at(buf, offset) {
                Ok(0) => break,
                Ok(read) => {
                    done += read;
                    offset += read as u64;
                    buf = &mut buf[read..];
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)
    }

    fn allocate(&self, len: u64, reserved: u64) -> io::Result<()> {
        match rustix::fs::fallocate(&self.file, FallocateFlags::KEEP_SIZE, 0, reserved.max(len)) {
            // As etcd does: a file system that cannot reserve, or one that is interrupted every
            // time, gives a file of the right length and its space later.
            Ok(()) | Err(Failed::OPNOTSUPP | Failed::INTR | Failed::NOSYS) => {}
            Err(errno) => return Err(errno.into()),
        }
        if self.size()? < len { self.file.set_len(len) } else { Ok(()) }
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn next_data(&self, offset: u64) -> io::Result<u64> {
        match rustix::fs::seek(&self.file, SeekFrom::Data(offset)) {
            Ok(at) => Ok(at),
            Err(Failed::NXIO) => self.size(),
            Err(Failed::INVAL | Failed::OPNOTSUPP) => Ok(offset),
            Err(errno) => Err(errno.into()),
        }
    }

    fn try_lock(&self) -> io::Result<bool> {
        // A reader takes a shared lock, which keeps writers out.
        let locked = if self.writes { self.file.try_lock() } else { self.file.try_lock_shared() };
        match locked {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn lock(&self) -> io::Result<()> {
        self.file.lock()
    }

    fn try_lock_segment(&self) -> io::Result<bool> {
        let kind = if self.writes { libc::F_WRLCK } else { libc::F_RDLCK };
        match fcntl(&self.file, FcntlArg::F_OFD_SETLK(&whole_file(kind))) {
            Ok(_) => Ok(true),
            Err(Errno::EAGAIN | Errno::EACCES) => Ok(false),
            Err(Errno::EINVAL) => self.try_lock(),
            Err(errno) => Err(errno.into()),
        }
    }

    fn lock_segment(&self) -> io::Result<()> {
        match fcntl(&self.file, FcntlArg::F_OFD_SETLKW(&whole_file(libc::F_WRLCK))) {
            Ok(_) => Ok(()),
            Err(Errno::EINVAL) => self.lock(),
            Err(errno) => Err(errno.into()),
        }
    }
}

/// An open file description lock on the whole file. etcd takes the same lock on a segment, and uses `flock` if the
/// system has no such locks. It conflicts with a second lock in this process and with record locks. Do not take both
/// kinds on one file: NFS treats them as two owners of one lock.
#[allow(
    clippy::cast_possible_truncation,
    reason = "the constants fit into the fields they are for"
)]
const fn whole_file(kind: i32) -> libc::flock {
    let (l_type, l_whence) = (kind as libc::c_short, libc::SEEK_SET as libc::c_short);
    libc::flock { l_type, l_whence, l_start: 0, l_len: 0, l_pid: 0 }
}

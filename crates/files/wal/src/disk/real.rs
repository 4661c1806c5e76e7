//! Implements the WAL's disk interface on the real file system.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::Path;

#[cfg(target_os = "linux")]
use super::linux as system;
#[cfg(not(target_os = "linux"))]
use super::portable as system;
use super::{Disk, DiskFile, OpenMode, parent, portable};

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
        options.open(path).map(|file| RealFile { file, is_writable: mode != OpenMode::Read })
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
            // `dir` may be a dangling symlink, in which case its target is created. A symlink loop fails with a
            // different error.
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
        let disk = match rustix::fs::statvfs(dir) {
            // Some file systems and security policies do not allow querying the size.
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::Unsupported | io::ErrorKind::PermissionDenied
                ) =>
            {
                return Ok(u64::MAX);
            }
            other => other?,
        };
        // ramfs and some FUSE file systems report no size.
        let is_known = disk.f_blocks > 0 && disk.f_frsize > 0;
        let blocks = etched_system::Blocks {
            total: disk.f_blocks,
            free: disk.f_bfree,
            available: disk.f_bavail,
        };
        Ok(if is_known { blocks.usable_in(dir).saturating_mul(disk.f_frsize) } else { u64::MAX })
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }
}

/// An open file of the operating system.
#[derive(Debug)]
pub struct RealFile {
    pub(super) file: File,
    /// Whether the file is open for writing. Some file systems grant an exclusive lock only on a writable file.
    pub(super) is_writable: bool,
}

impl DiskFile for RealFile {
    fn read_at(&self, mut offset: u64, mut buf: &mut [u8]) -> io::Result<usize> {
        let mut bytes_read = 0;
        while !buf.is_empty() {
            match self.file.read_at(buf, offset) {
                Ok(0) => break,
                Ok(read) => {
                    bytes_read += read;
                    offset += read as u64;
                    buf = &mut buf[read..];
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(bytes_read)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        // On macOS, the standard library syncs files and directories with `F_FULLFSYNC`, which also flushes the disk's
        // cache.
        self.file.sync_data()
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)
    }

    fn allocate(&self, len: u64, reserved: u64) -> io::Result<()> {
        system::reserve(&self.file, reserved.max(len))?;
        if self.size()? < len { self.file.set_len(len) } else { Ok(()) }
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn next_data(&self, offset: u64) -> io::Result<u64> {
        system::next_data(&self.file, offset)
    }

    fn try_lock(&self) -> io::Result<bool> {
        portable::try_lock(&self.file, self.is_writable)
    }

    fn lock(&self) -> io::Result<()> {
        portable::lock(&self.file)
    }

    fn try_lock_segment(&self) -> io::Result<bool> {
        system::try_lock(&self.file, self.is_writable)
    }

    fn lock_segment(&self) -> io::Result<()> {
        system::lock(&self.file)
    }

    #[cfg(target_os = "linux")]
    fn free_in_steps(&self) -> io::Result<()> {
        system::free_in_steps(&self.file)
    }
}

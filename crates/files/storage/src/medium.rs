//! The interface between this crate and the place that stores the database file: a disk, or memory in tests.
//!
//! ```text
//! create_copy -> fill -> sync -> install_copy        (at the first startup and for a defragmentation)
//!                                     |
//!                                  open_main: always a complete file
//! ```

use std::{
    fmt::Debug,
    fs::{File, Metadata, TryLockError},
    io,
    ops::Range,
    os::unix::fs::{MetadataExt, fchown},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
};

use etched_system::{Displaced, PinnedPaths};
use rustix::fs::OFlags;

use crate::{
    backend::StorageBackend,
    device::Device,
    margin,
    replace::{self, directory, if_present},
};

/// The space of a medium, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    /// Space available for new data, or `u64::MAX` if unknown.
    pub available: u64,
    /// Used by the main file.
    pub used: u64,
    /// Size of the whole medium.
    pub total: u64,
}

/// A main file after its replacement. It stays open while its space is released in steps; see
/// [`Medium::keep_main_open`].
pub trait ReplacedFile: Debug + Send {
    /// Whether this is the only open handle to the file in any process.
    ///
    /// # Errors
    /// Returns the operating system's error if this cannot be determined. Only Linux supports the check.
    fn is_only_handle(&self) -> io::Result<bool> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Whether the file still has a name, such as a hard link that serves as a backup.
    ///
    /// # Errors
    /// Any I/O error.
    fn is_linked(&self) -> io::Result<bool>;

    /// Returns the file's length in bytes.
    ///
    /// # Errors
    /// Any I/O error.
    fn length(&self) -> io::Result<u64>;

    /// Truncates the file to this length.
    ///
    /// # Errors
    /// Any I/O error.
    fn truncate(&self, length: u64) -> io::Result<()>;
}

impl ReplacedFile for File {
    #[cfg(target_os = "linux")]
    fn is_only_handle(&self) -> io::Result<bool> {
        etched_system::is_only_handle(self)
    }

    fn is_linked(&self) -> io::Result<bool> {
        Ok(self.metadata()?.nlink() > 0)
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.set_len(length)
    }
}

/// Where the database file is stored: on disk, or in memory for tests.
pub trait Medium: Debug + Send + Sync + 'static {
    /// The path of the main file for messages.
    fn name(&self) -> String;

    /// Opens the main file, or returns `None` if there is none. The file's directory entry is durable when this
    /// returns. The process that installed the file may have been killed before it synced the directory, and a power
    /// failure must not bring back the previous file.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if another process is replacing the file, or any other I/O error.
    fn open_main(&self) -> io::Result<Option<Box<dyn StorageBackend>>>;

    /// Returns whether the file that [`open_main`](Self::open_main) opened last is still the main file. Call this after
    /// acquiring the file lock, because the previous lock holder may have installed another file.
    ///
    /// # Errors
    /// Any I/O error.
    fn is_main(&self) -> io::Result<bool> {
        Ok(true)
    }

    /// The real disk behind this medium, if it has one.
    fn device(&self) -> Option<&Arc<Device>> {
        None
    }

    /// Whether writes never reach the main file.
    fn is_read_only(&self) -> bool {
        false
    }

    /// Creates the empty temporary file (the copy) that will become the main file. First removes any copy that a crash
    /// left behind.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if another process is writing a copy, or any other I/O error.
    fn create_copy(&self) -> io::Result<Box<dyn StorageBackend>>;

    /// Opens the copy that an earlier process has left, or returns `None` if there is none. The caller holds the lock of
    /// the main file.
    ///
    /// # Errors
    /// Any I/O error.
    fn open_copy(&self) -> io::Result<Option<Box<dyn StorageBackend>>> {
        Ok(None)
    }

    /// Removes what an unfinished replacement has left behind.
    ///
    /// # Errors
    /// Any I/O error.
    fn discard_copy(&self) -> io::Result<()>;

    /// Opens the main file for writing, so that its space stays allocated until the handle is dropped, even after an
    /// unlink. Returns `None` if freeing space is cheap on this medium.
    ///
    /// # Errors
    /// Any I/O error.
    fn keep_main_open(&self) -> io::Result<Option<Box<dyn ReplacedFile>>> {
        Ok(None)
    }

    /// Replaces the main file with the synced copy. After a crash, [`open_main`](Self::open_main) finds either the old
    /// file or the new one.
    ///
    /// # Errors
    /// Any I/O error.
    fn install_copy(&self) -> io::Result<()>;

    /// Replaces the main file with the complete and synced database at `other`. After a crash,
    /// [`open_main`](Self::open_main) finds either the new file, or the old one with `other` still in its place.
    ///
    /// # Errors
    /// Any I/O error.
    fn install_file(&self, _other: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns whether the main path is known to still refer to the old file after [`install_copy`](Self::install_copy)
    /// failed.
    fn is_old_file_in_place(&self) -> bool {
        false
    }

    /// Turns these ranges of the main file into holes.
    ///
    /// # Errors
    /// Any I/O error. Not every file system supports holes.
    fn punch_holes(&self, _ranges: &[Range<u64>]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Reserves `bytes` of disk space so that other programs cannot use it, if the medium supports that. Pass 0 to
    /// release the reservation.
    fn reserve(&self, _bytes: u64) {}

    /// Returns the number of bytes currently reserved.
    fn reserved(&self) -> u64 {
        0
    }

    /// The free and the used space. Reserved bytes count as free.
    ///
    /// # Errors
    /// Any I/O error.
    fn space(&self) -> io::Result<DiskSpace>;
}

/// A file in the real file system. The copy is next to it, as `<name>.new`.
#[derive(Debug)]
pub(crate) struct FileMedium {
    main: PathBuf,
    copy: PathBuf,
    device: Arc<Device>,
    /// Device and inode number of the most recently opened file.
    opened: Mutex<Option<(u64, u64)>>,
    /// Device and inode number of the file that was most recently opened or installed.
    current: Mutex<Option<(u64, u64)>>,
    pub(crate) pins: PinnedPaths,
    /// Whether the process that uses the file is the server. It can open its own copy, whoever owned the original.
    pub(crate) is_server: bool,
    pub(crate) margin: Option<PathBuf>,
    /// Set once the margin file has been allocated. It is never recreated afterwards, as that could make `rm -r` of the
    /// directory fail.
    had_margin: OnceLock<()>,
}

impl FileMedium {
    pub(crate) fn new(main: &Path) -> Self {
        let (opened, current, margin, had_margin) = Default::default();
        let device = Arc::new(Device::new(directory(main)));
        Self {
            main: main.to_owned(),
            copy: replace::copy_path(main),
            device,
            opened,
            current,
            pins: PinnedPaths::default(),
            is_server: false,
            margin,
            had_margin,
        }
    }

    fn directory(&self) -> &Path {
        directory(&self.main)
    }

    /// Returns the metadata of the main file, if this medium has one. Fails if another file has taken its place.
    fn own_main(&self) -> io::Result<Option<Metadata>> {
        let Some(current) = *lock(&self.current) else { return Ok(None) };
        match if_present(std::fs::metadata(&self.main))? {
            Some(main) if file_id(&main) != current => {
                Err(Displaced::Replaced(self.main.clone()).into())
            }
            main => Ok(main),
        }
    }

    /// Gives `copy` the owner, group and mode of the file that it will replace.
    fn keep_ownership(&self, copy: &File, old: &Metadata) -> io::Result<()> {
        let new = copy.metadata()?;
        // A user can choose only among their own groups, and some file systems support neither groups nor modes.
        let _ = fchown(copy, None, Some(old.gid()));
        let _ = copy.set_permissions(old.permissions());
        // Only root can give a file away.
        if new.uid() != 0 || old.uid() == 0 {
            return Ok(());
        }
        let changed = fchown(copy, Some(old.uid()), None);
        if self.is_server { Ok(()) } else { changed }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn file_id(file: &Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}

impl Medium for FileMedium {
    fn name(&self) -> String {
        self.main.display().to_string()
    }

    fn open_main(&self) -> io::Result<Option<Box<dyn StorageBackend>>> {
        self.pins.pin(self.directory());
        let open = || if_present(self.pins.open(&self.main, OFlags::RDWR));
        let file = match open()? {
            Some(file) => Some(file),
            None => replace::undo_interrupted(&self.pins, &self.main).and_then(|()| open())?,
        };
        let Some(file) = file else { return Ok(None) };
        self.pins.sync_directory(self.directory())?;
        let opened = Some(file_id(&file.metadata()?));
        *lock(&self.opened) = opened;
        *lock(&self.current) = opened;
        self.device.backend(file).map(Some)
    }

    fn device(&self) -> Option<&Arc<Device>> {
        Some(&self.device)
    }

    fn is_main(&self) -> io::Result<bool> {
        let opened = *lock(&self.opened);
        let main = if_present(std::fs::metadata(&self.main))?;
        Ok(main.map(|main| file_id(&main)) == opened)
    }

    fn create_copy(&self) -> io::Result<Box<dyn StorageBackend>> {
        let old = self.own_main()?;
        // Remove a copy left by a process that has exited, but not a copy that another process is still writing. NFS
        // grants an exclusive lock only on a file that is open for writing.
        if let Some(stale) = if_present(self.pins.open(&self.copy, OFlags::WRONLY))? {
            match stale.try_lock() {
                Ok(()) => if_present(self.pins.remove(&self.copy))?,
                Err(TryLockError::WouldBlock) => return Err(io::ErrorKind::WouldBlock.into()),
                Err(TryLockError::Error(error)) => return Err(error),
            };
        }
        replace::remove_replaced(&self.pins, &self.main);
        let copy = self.pins.open(&self.copy, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL)?;
        if let Some(old) = old {
            self.keep_ownership(&copy, &old)?;
        }
        self.device.backend(copy)
    }

    fn open_copy(&self) -> io::Result<Option<Box<dyn StorageBackend>>> {
        let copy = if_present(self.pins.open(&self.copy, OFlags::RDWR))?;
        copy.map(|copy| self.device.backend(copy)).transpose()
    }

    fn discard_copy(&self) -> io::Result<()> {
        replace::remove_replaced(&self.pins, &self.main);
        if_present(self.pins.remove(&self.copy)).map(|_| ())
    }

    fn keep_main_open(&self) -> io::Result<Option<Box<dyn ReplacedFile>>> {
        let opened = if_present(self.pins.open(&self.main, OFlags::WRONLY))?;
        Ok(opened.map(|file| Box::new(file) as _))
    }

    fn install_copy(&self) -> io::Result<()> {
        let copy = std::fs::metadata(&self.copy)?;
        let is_first = lock(&self.current).is_none();
        if is_first {
            replace::install_first(&self.pins, &self.main)?;
        } else {
            self.own_main()?;
            replace::replace_open_file(&self.pins, &self.main)?;
        }
        // A rename changes the inode number on some file systems, such as mergerfs.
        let installed = std::fs::metadata(&self.main).unwrap_or(copy);
        *lock(&self.current) = Some(file_id(&installed));
        Ok(())
    }

    fn install_file(&self, other: &Path) -> io::Result<()> {
        self.own_main()?;
        replace::install_file(&self.pins, &self.main, other)
    }

    fn is_old_file_in_place(&self) -> bool {
        std::fs::metadata(&self.main).is_ok_and(|main| Some(file_id(&main)) == *lock(&self.current))
    }

    #[cfg(target_os = "linux")]
    fn punch_holes(&self, ranges: &[Range<u64>]) -> io::Result<()> {
        use rustix::fs::{FallocateFlags, fallocate};
        let file = self.pins.open(&self.main, OFlags::WRONLY)?;
        if Some(file_id(&file.metadata()?)) != *lock(&self.current) {
            return Err(io::Error::other("its path refers to another file"));
        }
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        Ok(ranges
            .iter()
            .try_for_each(|range| fallocate(&file, hole, range.start, range.end - range.start))?)
    }

    fn reserve(&self, bytes: u64) {
        if let Some(path) = &self.margin {
            // An error is ignored, because the caller checks how much is reserved.
            let _ = margin::resize(&self.pins, path, bytes, self.had_margin.get().is_none());
        }
    }

    fn reserved(&self) -> u64 {
        let bytes = self.margin.as_deref().map_or(0, margin::allocated_bytes);
        if bytes > 0 {
            self.had_margin.get_or_init(|| ());
        }
        bytes
    }

    fn space(&self) -> io::Result<DiskSpace> {
        let used = if_present(std::fs::metadata(&self.main))?.map_or(0, |file| file.blocks() * 512);
        let unknown = DiskSpace { available: u64::MAX, used, total: u64::MAX };
        let disk = match rustix::fs::statvfs(self.directory()) {
            // Some file systems and security policies do not allow querying the size.
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::Unsupported | io::ErrorKind::PermissionDenied
                ) =>
            {
                return Ok(unknown);
            }
            other => other?,
        };
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        let reserved = self.reserved();
        Ok(match bytes(disk.f_blocks) {
            // ramfs and some FUSE file systems report no size.
            0 => unknown,
            total => {
                let blocks = etched_system::Blocks {
                    total: disk.f_blocks,
                    free: disk.f_bfree,
                    available: disk.f_bavail,
                };
                let available = bytes(blocks.usable_in(self.directory())).saturating_add(reserved);
                DiskSpace { available, used, total }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_main_is_false_after_open_file_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let medium = FileMedium::new(&directory.path().join("db"));
        drop(medium.create_copy().unwrap());
        medium.install_copy().unwrap();
        let opened = medium.open_main().unwrap().unwrap();
        assert!(medium.is_main().unwrap());
        drop(medium.create_copy().unwrap());
        medium.install_copy().unwrap();
        assert!(!medium.is_main().unwrap());
        drop(opened);
    }

    #[test]
    fn deleted_reserve_file_is_recreated_only_after_reopen() {
        let directory = tempfile::tempdir().unwrap();
        let margin = directory.path().join("margin");
        let open = || FileMedium {
            margin: Some(margin.clone()),
            ..FileMedium::new(&directory.path().join("db"))
        };
        std::fs::write(&margin, [1; 8192]).unwrap();
        let medium = open();
        assert!(medium.reserved() > 0);
        std::fs::remove_file(&margin).unwrap();
        medium.reserve(8192);
        assert!(!margin.exists());
        open().reserve(8192);
        assert!(margin.exists());
    }
}

//! Stores the database file on a simulated disk.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use etched_storage::{
    DiskSpace, FillLimits, Medium, OpenedState, Options, ReplacedFile, Result, Storage,
    StorageBackend,
};
use etched_wal::disk::{Disk as _, DiskFile as _, OpenMode};

use crate::disk::StoreVolume;
use crate::{SimDisk, SimFile};

/// The path of a member's database file.
const STORE_PATH: &str = "/data/member/snap/db";

/// A database file on the simulated disk.
#[derive(Debug)]
pub struct SimMedium {
    disk: SimDisk,
    main: PathBuf,
    copy: PathBuf,
}

#[derive(Debug)]
struct SimBackend(SimFile);

impl SimDisk {
    /// Opens or creates the database file at `path`. A new file is filled in small steps.
    ///
    /// # Errors
    /// As [`Storage::open`].
    pub fn open_store(&self, path: &Path, mut options: Options) -> Result<(Storage, OpenedState)> {
        if options.unsynced_bytes == options.fill.sync_bytes {
            options.unsynced_bytes = FillLimits::SMALL.sync_bytes;
        }
        options.fill = FillLimits::SMALL;
        Storage::open_on(Arc::new(SimMedium::at(self, path)), options)
    }
}

impl SimMedium {
    /// Creates the medium for a member whose data directory is `/data`.
    pub fn new(disk: &SimDisk) -> Self {
        Self::at(disk, Path::new(STORE_PATH))
    }

    /// Creates the medium for the database file at `main`.
    pub fn at(disk: &SimDisk, main: &Path) -> Self {
        let copy = main.with_added_extension("new");
        Self { disk: disk.clone(), main: main.to_owned(), copy }
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn StorageBackend>> {
        Ok(Box::new(SimBackend(self.disk.open(path, mode)?.into_store_file())))
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.disk.sync_dir(self.main.parent().expect("the store path has a parent directory"))
    }
}

impl Medium for SimMedium {
    fn name(&self) -> String {
        self.main.display().to_string()
    }

    fn open_main(&self) -> io::Result<Option<Box<dyn StorageBackend>>> {
        match self.open(&self.main, OpenMode::Write) {
            Ok(file) => {
                self.sync_directory()?;
                Ok(Some(file))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn create_copy(&self) -> io::Result<Box<dyn StorageBackend>> {
        self.discard_copy()?;
        self.open(&self.copy, OpenMode::CreateNew)
    }

    fn open_copy(&self) -> io::Result<Option<Box<dyn StorageBackend>>> {
        match self.open(&self.copy, OpenMode::Write) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some),
        }
    }

    fn discard_copy(&self) -> io::Result<()> {
        match self.disk.remove(&self.copy) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    fn keep_main_open(&self) -> io::Result<Option<Box<dyn ReplacedFile>>> {
        Ok(Some(Box::new(SimBackend(self.disk.open(&self.main, OpenMode::Write)?))))
    }

    fn install_copy(&self) -> io::Result<()> {
        self.disk.rename(&self.copy, &self.main)?;
        self.sync_directory()
    }

    fn install_file(&self, other: &Path) -> io::Result<()> {
        self.disk.rename(other, &self.main)?;
        self.sync_directory()
    }

    fn punch_holes(&self, ranges: &[std::ops::Range<u64>]) -> io::Result<()> {
        match self.disk.store_volume() {
            StoreVolume::Size(_) => self.disk.open(&self.main, OpenMode::Write)?.punch(ranges),
            _ => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    fn space(&self) -> io::Result<DiskSpace> {
        let file = || self.disk.open(&self.main, OpenMode::Write);
        let (available, used, total) = match self.disk.store_volume() {
            StoreVolume::Unlimited => (1 << 40, 1 << 30, 1 << 40),
            StoreVolume::FixedFree(left) => (left, file()?.size()?, 1 << 40),
            StoreVolume::Size(size) => {
                let used = file()?.allocated_bytes()?;
                (size.saturating_sub(used), used, size)
            }
        };
        Ok(DiskSpace { available, used, total })
    }
}

impl ReplacedFile for SimBackend {
    fn is_only_handle(&self) -> io::Result<bool> {
        self.0.try_lock()
    }

    fn is_linked(&self) -> io::Result<bool> {
        self.0.has_a_name()
    }

    fn length(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.0.set_len(length)
    }
}

impl StorageBackend for SimBackend {
    fn len(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if self.0.counted().read_at(offset, out)? < out.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.counted().sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.counted().write_at(offset, data)
    }
}

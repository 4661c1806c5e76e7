//! An in-memory medium with controllable contents, errors and free space, plus helpers that build records.

use std::collections::BTreeSet;
use std::io;
use std::ops::{ControlFlow, Range};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};

use etched_fuzz::Rng;
use etched_mvcc::{Record, Revision};

use crate::backend::StorageBackend;
use crate::trees::{BLOCK, commit_slot};
use crate::{Commit, DiskSpace, Durability, Medium, Options, Result, Storage, View};

pub(super) const PAGE: u64 = BLOCK as u64;
pub(super) const MIB: u64 = 1 << 20;

#[derive(Debug, Clone, Default)]
pub(super) struct File(Arc<Mutex<Contents>>);

#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) bytes: Vec<u8>,
    /// One letter per operation: `w` for write, `l` for set length, `s` for sync and `c` for close.
    pub(super) steps: String,
    /// The allocated blocks.
    allocated: BTreeSet<u64>,
    pub(super) reads: usize,
    /// How often the header has switched to the other commit slot.
    pub(super) checkpoints: usize,
    /// The operations that fail, as letters like those in `steps`, and the error that they return.
    pub(super) fails: Option<(&'static str, io::ErrorKind)>,
    /// Remaining bytes that writes may allocate. Space released from the margin is added to this.
    pub(super) writable: Option<u64>,
}

impl File {
    pub(super) fn from_bytes(bytes: Vec<u8>) -> Self {
        Self(Arc::new(Mutex::new(Contents { bytes, ..Contents::default() })))
    }

    pub(super) fn get(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().unwrap()
    }

    pub(super) fn take_steps(&self) -> String {
        std::mem::take(&mut self.get().steps)
    }

    /// Corrupts a page by flipping a bit in its row count. A second call undoes that.
    pub(super) fn flip(&self, block: u64) {
        self.get().bytes[block as usize * BLOCK + 2] ^= 1;
    }

    fn step(&self, step: char) -> io::Result<MutexGuard<'_, Contents>> {
        let mut contents = self.get();
        if let Some((_, kind)) = contents.fails.filter(|(steps, _)| steps.contains(step)) {
            return Err(kind.into());
        }
        contents.steps.push(step);
        Ok(contents)
    }
}

impl StorageBackend for File {
    fn len(&self) -> io::Result<u64> {
        Ok(self.get().bytes.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let mut contents = self.get();
        let offset = offset as usize;
        contents.reads += 1;
        out.copy_from_slice(
            contents.bytes.get(offset..offset + out.len()).ok_or(io::ErrorKind::UnexpectedEof)?,
        );
        Ok(())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.get().allocated.retain(|block| block * PAGE < length);
        // `resize` is slow without optimisation.
        let bytes = &mut self.step('l')?.bytes;
        let mut new = vec![0; length as usize];
        bytes.truncate(new.len());
        new[..bytes.len()].copy_from_slice(bytes);
        *bytes = new;
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.step('s').map(drop)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        if let Some(left) = &mut self.get().writable {
            *left = left.checked_sub(data.len() as u64).ok_or(io::ErrorKind::StorageFull)?;
        }
        if offset == 0 && commit_slot(data) != commit_slot(&self.get().bytes) {
            self.get().checkpoints += 1;
        }
        self.step('w')?.bytes[offset as usize..][..data.len()].copy_from_slice(data);
        self.get().allocated.extend(offset / PAGE..(offset + data.len() as u64).div_ceil(PAGE));
        Ok(())
    }

    fn close(&self) -> io::Result<()> {
        self.step('c').map(drop)
    }
}

/// A volume of 64 MiB.
#[derive(Debug, Clone, Default)]
pub(super) struct Disk(Arc<Mutex<Directory>>);

#[derive(Debug, Default)]
pub(super) struct Directory {
    main: Option<File>,
    pub(super) copy: Option<File>,
    /// The reported free space, which writes do not change. `None` means the whole volume.
    pub(super) available: Option<u64>,
    /// Whether the volume supports holes. With `None`, the file is reported as using no disk space.
    pub(super) holes: Option<bool>,
    pub(super) reserved: u64,
    /// Every size requested for the margin file.
    pub(super) margin_requests: Vec<u64>,
    pub(super) reserves_nothing: bool,
    /// Overrides the size of the volume.
    pub(super) total: Option<u64>,
    pub(super) new_files_are_full: bool,
    /// The sync after a rename fails.
    pub(super) install_fails: bool,
}

impl Disk {
    pub(super) fn get(&self) -> MutexGuard<'_, Directory> {
        self.0.lock().unwrap()
    }

    pub(super) fn file(&self) -> File {
        self.get().main.clone().unwrap()
    }

    /// Returns the disk as a killed process would leave it.
    pub(super) fn killed(&self) -> Self {
        let disk = Self::default();
        disk.get().main = Some(File::from_bytes(self.file().get().bytes.clone()));
        disk
    }

    pub(super) fn open_with(&self, options: Options) -> Result<Storage> {
        Storage::open_on(Arc::new(self.clone()), options).map(|(storage, _)| storage)
    }

    /// Opens the store without a cache, so that every read reaches the file.
    pub(super) fn open(&self) -> Result<Storage> {
        self.open_with(Options { cache_bytes: 0, ..Options::default() })
    }
}

impl Medium for Disk {
    fn name(&self) -> String {
        "db".to_owned()
    }

    fn open_main(&self) -> io::Result<Option<Box<dyn StorageBackend>>> {
        Ok(self.get().main.clone().map(|file| Box::new(file) as _))
    }

    fn create_copy(&self) -> io::Result<Box<dyn StorageBackend>> {
        let file = File::default();
        let mut directory = self.get();
        file.get().fails =
            directory.new_files_are_full.then_some(("w", io::ErrorKind::StorageFull));
        directory.copy = Some(file.clone());
        Ok(Box::new(file))
    }

    fn discard_copy(&self) -> io::Result<()> {
        self.get().copy = None;
        Ok(())
    }

    fn install_copy(&self) -> io::Result<()> {
        let mut directory = self.get();
        directory.main = directory.copy.take();
        if directory.install_fails { Err(io::Error::other("a bad disk")) } else { Ok(()) }
    }

    fn punch_holes(&self, ranges: &[Range<u64>]) -> io::Result<()> {
        if self.get().holes != Some(true) || ranges.iter().any(Range::is_empty) {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let file = self.file();
        for block in ranges.iter().flat_map(|range| range.start / PAGE..range.end / PAGE) {
            if file.get().allocated.remove(&block) {
                file.get().bytes[block as usize * BLOCK..][..BLOCK].copy_from_slice(&[0; BLOCK]);
            }
        }
        Ok(())
    }

    fn reserve(&self, bytes: u64) {
        let file = self.file();
        let mut directory = self.get();
        if let Some(left) = &mut file.get().writable {
            *left += directory.reserved.saturating_sub(bytes);
        }
        directory.margin_requests.push(bytes);
        directory.reserved = if directory.reserves_nothing { 0 } else { bytes };
    }

    fn reserved(&self) -> u64 {
        self.get().reserved
    }

    fn space(&self) -> io::Result<DiskSpace> {
        let blocks = self.file().get().allocated.len() as u64;
        let used = self.get().holes.map_or(0, |_| blocks * PAGE);
        let total = self.get().total.unwrap_or(64 * MIB);
        Ok(DiskSpace { available: self.get().available.unwrap_or(total), used, total })
    }
}

pub(super) fn at(main: i64) -> Revision {
    Revision::start_of(main)
}

/// A record that cannot be compressed.
pub(super) fn record(length: usize) -> Record {
    static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let mut rng = Rng::new(1);
        (0..3000).map(|_| rng.next_u64().to_le_bytes()).collect::<Vec<_>>().into_flattened()
    });
    Record { tombstone: false, bytes: NOISE[..length].into() }
}

pub(super) fn adding(mains: Range<i64>, length: usize) -> Commit {
    Commit { records: mains.map(|main| (at(main), record(length))).collect(), ..Commit::default() }
}

pub(super) fn removing(mains: impl IntoIterator<Item = i64>) -> Commit {
    Commit { removed: mains.into_iter().map(at).collect(), ..Commit::default() }
}

pub(super) fn checkpoint(storage: &Storage, commit: Commit) {
    storage.commit(&commit, Durability::Checkpoint).unwrap();
}

/// Returns a store with `count` records of `length` bytes each, starting at revision 0.
pub(super) fn filled(count: i64, length: usize) -> (Disk, Storage) {
    let disk = Disk::default();
    let storage = disk.open().unwrap();
    checkpoint(&storage, adding(0..count, length));
    (disk, storage)
}

/// The main revisions of all records.
pub(super) fn mains(view: &View) -> Result<Vec<i64>> {
    let mut found = Vec::new();
    view.scan(at(0), at(i64::MAX), &mut |revision, _| {
        found.push(revision.main);
        ControlFlow::Continue(())
    })?;
    Ok(found)
}

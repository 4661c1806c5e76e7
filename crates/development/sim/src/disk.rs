//! The simulated disk, with its faults, locks and file handles.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use etched_wal::disk::{Disk, DiskFile, OpenMode};

use crate::file::{BLOCK_BYTES, Contents, SECTOR_BYTES, blocks_of};
use crate::tree::{Id, Tree};
use etched_fuzz::Rng;

// Linux's error numbers, so that messages are the same as with a real disk.
const EIO: i32 = 5;
const ENOSPC: i32 = 28;
const EROFS: i32 = 30;

/// What is lost in a [`SimDisk::restart`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// Only the process was killed. Nothing is lost, but unsynced data stay unsynced.
    Process,
    /// The power failed before any unsynced data had reached the disk.
    Unsynced,
    /// The power failed. The seed decides which unsynced sectors and directory entries had reached the disk.
    Torn(u64),
}

/// An in-memory disk. Clones share the same disk. [`Self::restart`] invalidates all open file handles.
#[derive(Debug, Clone, Default)]
pub struct SimDisk(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    unlocked: Condvar,
}

/// Determines the free space that is reported for the database file's volume.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) enum StoreVolume {
    /// The free space is unlimited.
    #[default]
    Unlimited,
    /// This many bytes are free, regardless of what is written to the database file.
    FixedFree(u64),
    /// The volume has this size, and holds only the database file.
    Size(u64),
}

#[derive(Debug, Default)]
struct State {
    tree: Tree,
    /// Handles that hold a lock, by file.
    locks: BTreeMap<Id, u64>,
    handles: u64,
    /// The number of restarts so far. Handles opened before the latest restart are invalid.
    boot: u64,
    operations: u64,
    crash_at: Option<u64>,
    crashed: bool,
    capacity: Option<u64>,
    /// Like `capacity`, but excludes the database file, as if that were on another disk.
    log_capacity: Option<u64>,
    store_volume: StoreVolume,
    /// See [`SimDisk::set_hidden_usage`].
    hidden_usage: u64,
    lacks_holes: bool,
    /// The number of reads, writes and syncs of the database file.
    store_operations: u64,
    read_only: bool,
    /// If a sync failure is scheduled, the number of syncs that succeed before it.
    syncs_until_failure: Option<u64>,
}

impl SimDisk {
    /// An empty disk without faults.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the number of mutating operations so far: writes, syncs and directory changes.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.state().operations
    }

    /// Schedules a crash. After `operations` more mutating operations, the next one is interrupted. Every operation
    /// then fails until [`Self::restart`].
    pub fn crash_after(&self, operations: u64) {
        let mut state = self.state();
        state.crash_at = Some(state.operations + operations);
    }

    /// Returns whether the scheduled crash has happened.
    #[must_use]
    pub fn has_crashed(&self) -> bool {
        self.state().crashed
    }

    /// Simulates a restart that loses the data described by `loss`. Cancels any scheduled crash, releases all locks,
    /// and invalidates all open handles.
    pub fn restart(&self, loss: Loss) {
        let mut state = self.state();
        state.boot += 1;
        state.crashed = false;
        state.crash_at = None;
        state.locks.clear();
        match loss {
            Loss::Process => {}
            Loss::Unsynced => state.tree.power_cut(None),
            Loss::Torn(seed) => state.tree.power_cut(Some(Rng::new(seed))),
        }
        drop(state);
        self.0.unlocked.notify_all();
    }

    /// Limits the total size of all files. Writes beyond the limit fail with `StorageFull`.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state().capacity = bytes;
    }

    /// Sets the free space that is reported for the database file's volume. `None` means unlimited.
    pub fn set_store_free_bytes(&self, bytes: Option<u64>) {
        self.state().store_volume = bytes.map_or(StoreVolume::Unlimited, StoreVolume::FixedFree);
    }

    /// Puts the database file alone on a volume of this size. The volume supports holes, and rejects writes when it is
    /// full.
    pub fn set_store_volume(&self, bytes: u64) {
        self.state().store_volume = StoreVolume::Size(bytes);
    }

    /// Simulates another program that uses this many bytes of the volume. These bytes are unavailable for writes, but
    /// are still reported as free.
    pub fn set_hidden_usage(&self, bytes: u64) {
        self.state().hidden_usage = bytes;
    }

    /// Disables hole punching on the database volume, as with NFS 3.
    pub fn disable_hole_punching(&self) {
        self.state().lacks_holes = true;
    }

    pub(crate) fn store_volume(&self) -> StoreVolume {
        self.state().store_volume
    }

    /// Like [`Self::set_capacity`], but does not limit writes to the database file.
    pub fn set_log_capacity(&self, bytes: Option<u64>) {
        self.state().log_capacity = bytes;
    }

    /// Returns the number of reads, writes and syncs of the database file so far.
    #[must_use]
    pub fn store_operations(&self) -> u64 {
        self.state().store_operations
    }

    /// Returns the space that all files currently occupy.
    #[must_use]
    pub fn reserved_bytes(&self) -> u64 {
        self.state().tree.reserved_bytes()
    }

    /// Sets whether all mutating operations are rejected.
    pub fn set_read_only(&self, read_only: bool) {
        self.state().read_only = read_only;
    }

    /// Lets `syncs` more file syncs succeed, and fails the next one with EIO. The data that the failed sync should have
    /// persisted are lost at the next power cut, even if a later sync succeeds.
    pub fn fail_sync_after(&self, syncs: u64) {
        self.state().syncs_until_failure = Some(syncs);
    }

    /// Returns whether a scheduled sync failure is still pending.
    #[must_use]
    pub fn will_fail_sync(&self) -> bool {
        self.state().syncs_until_failure.is_some()
    }

    /// The contents of a file.
    ///
    /// # Errors
    /// The file does not exist.
    pub fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let mut state = self.state();
        let id = state.tree.find_file(path)?;
        Ok(state.tree.file(id).bytes.clone())
    }

    /// Whether a file has been synced since its last write.
    ///
    /// # Errors
    /// The file does not exist.
    pub fn is_synced(&self, path: &Path) -> io::Result<bool> {
        let mut state = self.state();
        let id = state.tree.find_file(path)?;
        Ok(state.tree.file(id).is_synced())
    }

    /// Creates or overwrites a file durably, regardless of locks and open handles.
    ///
    /// # Errors
    /// The parent directory does not exist.
    pub fn put(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.state();
        let id = match state.tree.find_file(path) {
            Ok(id) => id,
            Err(_) => state.tree.create_file(path)?,
        };
        let file = state.tree.file(id);
        file.set_len(0);
        file.write(0, bytes);
        file.sync();
        path.parent().map_or(Ok(()), |dir| state.tree.sync_dir(dir))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Ignoring poisoning is safe: no operation panics halfway, so the state stays consistent.
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `step` as a mutating operation, unless an injected fault prevents it.
    fn change<T>(&self, step: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.state();
        state.check_alive(state.boot)?;
        state.begin()?;
        let result = step(&mut state)?;
        state.end()?;
        Ok(result)
    }
}

impl State {
    fn check_alive(&self, boot: u64) -> io::Result<()> {
        let alive = !self.crashed && boot == self.boot;
        if alive { Ok(()) } else { Err(io::Error::other("the simulated machine crashed")) }
    }

    fn begin(&mut self) -> io::Result<()> {
        if self.read_only {
            return Err(io::Error::from_raw_os_error(EROFS));
        }
        self.operations += 1;
        Ok(())
    }

    /// Finishes an operation. If the scheduled crash interrupts this operation, the caller receives an error even if
    /// the operation took effect.
    fn end(&mut self) -> io::Result<()> {
        self.crashed = self.is_crash_due();
        self.check_alive(self.boot)
    }

    fn is_crash_due(&self) -> bool {
        self.crash_at.is_some_and(|at| self.operations > at)
    }

    /// Fails with `ENOSPC` unless file `id` can grow to `end` bytes.
    fn check_space(&mut self, id: Id, end: u64, is_store: bool) -> io::Result<()> {
        let grown = end.saturating_sub(self.tree.file(id).reserved);
        let capacity = self.capacity.or(self.log_capacity.filter(|_| !is_store));
        let full = capacity
            .is_some_and(|capacity| grown > 0 && self.tree.reserved_bytes() + grown > capacity);
        if full { Err(io::Error::from_raw_os_error(ENOSPC)) } else { Ok(()) }
    }
}

impl Disk for SimDisk {
    type File = SimFile;

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<SimFile> {
        let existing = self.state().tree.find_file(path);
        let id = match (mode, existing) {
            (OpenMode::CreateNew, Ok(_)) => return Err(io::ErrorKind::AlreadyExists.into()),
            (OpenMode::Create | OpenMode::CreateNew, Err(error))
                if error.kind() == io::ErrorKind::NotFound =>
            {
                self.change(|state| state.tree.create_file(path))?
            }
            (OpenMode::Create, Ok(id)) => self.change(|state| {
                state.tree.file(id).set_len(0);
                Ok(id)
            })?,
            (_, existing) => existing?,
        };
        let mut state = self.state();
        state.check_alive(state.boot)?;
        state.handles += 1;
        let handle = state.handles;
        let boot = state.boot;
        Ok(SimFile { disk: self.clone(), id, handle, boot, is_store: false })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.change(|state| state.tree.rename(from, to))
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.state().tree.find_file(from)?;
        self.change(|state| state.tree.link(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.state().tree.find_file(path)?;
        self.change(|state| state.tree.remove(path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.state();
        state.check_alive(state.boot)?;
        state.tree.list(dir)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.change(|state| state.tree.create_dir(dir))
    }

    fn create_new_dir(&self, dir: &Path) -> io::Result<()> {
        self.change(|state| match state.tree.list(dir) {
            Ok(_) => Err(io::ErrorKind::AlreadyExists.into()),
            Err(_) => state.tree.create_dir(dir),
        })
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        match self.change(|state| state.tree.remove(dir)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }

    fn free_bytes(&self, _: &Path) -> io::Result<u64> {
        let state = self.state();
        state.check_alive(state.boot)?;
        let free = |capacity: u64| capacity.saturating_sub(state.tree.reserved_bytes());
        Ok(state.capacity.or(state.log_capacity).map_or(u64::MAX, free))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.change(|state| {
            // A sync interrupted by the crash guarantees nothing.
            if state.is_crash_due() { Ok(()) } else { state.tree.sync_dir(dir) }
        })
    }
}

/// An open file of a [`SimDisk`].
#[derive(Debug)]
pub struct SimFile {
    disk: SimDisk,
    id: Id,
    handle: u64,
    boot: u64,
    is_store: bool,
}

impl SimFile {
    /// Marks this handle as belonging to the database file.
    pub(crate) fn into_store_file(mut self) -> Self {
        self.is_store = true;
        self
    }

    /// Returns the disk space allocated to the file, in bytes.
    pub(crate) fn allocated_bytes(&self) -> io::Result<u64> {
        self.with(|file| file.blocks.len() as u64 * BLOCK_BYTES)
    }

    /// Turns these ranges into holes.
    pub(crate) fn punch(&self, ranges: &[std::ops::Range<u64>]) -> io::Result<()> {
        self.change(|state| {
            if state.lacks_holes {
                return Err(io::ErrorKind::Unsupported.into());
            }
            ranges.iter().for_each(|range| state.tree.file(self.id).punch(range));
            Ok(())
        })
    }

    /// Counts one operation on the database file.
    pub(crate) fn counted(&self) -> &Self {
        self.disk.state().store_operations += 1;
        self
    }

    fn with<T>(&self, read: impl FnOnce(&Contents) -> T) -> io::Result<T> {
        let mut state = self.disk.state();
        state.check_alive(self.boot)?;
        Ok(read(state.tree.file(self.id)))
    }

    fn change(&self, step: impl FnOnce(&mut State) -> io::Result<()>) -> io::Result<()> {
        // An operation on a handle from before the restart fails, and is not counted.
        self.disk.state().check_alive(self.boot)?;
        self.disk.change(|state| {
            state.check_alive(self.boot)?;
            step(state)
        })
    }

    /// Returns whether the file is still linked in a directory.
    ///
    /// # Errors
    /// Fails if the disk has crashed.
    pub fn has_a_name(&self) -> io::Result<bool> {
        let state = self.disk.state();
        state.check_alive(self.boot)?;
        Ok(state.tree.is_linked(self.id))
    }
}

impl DiskFile for SimFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.with(|file| {
            let start = (offset as usize).min(file.bytes.len());
            let len = buf.len().min(file.bytes.len() - start);
            buf[..len].copy_from_slice(&file.bytes[start..start + len]);
            len
        })
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.change(|state| {
            state.check_space(self.id, offset + bytes.len() as u64, self.is_store)?;
            let file = state.tree.file(self.id);
            if let (StoreVolume::Size(size), true) = (state.store_volume, self.is_store) {
                let new = blocks_of(offset, bytes.len())
                    .filter(|block| !file.blocks.contains(block))
                    .count();
                let used_bytes = (file.blocks.len() + new) as u64 * BLOCK_BYTES;
                if new > 0 && used_bytes + state.hidden_usage > size {
                    return Err(io::Error::from_raw_os_error(ENOSPC));
                }
            }
            file.write(offset, bytes);
            Ok(())
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.change(|state| {
            let fails = state.syncs_until_failure == Some(0);
            state.syncs_until_failure =
                state.syncs_until_failure.and_then(|left| left.checked_sub(1));
            let crash = state.is_crash_due();
            let file = state.tree.file(self.id);
            if fails {
                file.fail_sync();
                return Err(io::Error::from_raw_os_error(EIO));
            }
            if !crash {
                file.sync();
            }
            Ok(())
        })
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.change(|state| {
            state.tree.file(self.id).set_len(bytes);
            Ok(())
        })
    }

    fn allocate(&self, len: u64, reserved: u64) -> io::Result<()> {
        self.change(|state| {
            state.check_space(self.id, reserved.max(len), self.is_store)?;
            state.tree.file(self.id).allocate(len, reserved);
            Ok(())
        })
    }

    fn size(&self) -> io::Result<u64> {
        self.with(|file| file.bytes.len() as u64)
    }

    fn next_data(&self, offset: u64) -> io::Result<u64> {
        self.with(|file| {
            // Find holes at sector granularity, like a real disk.
            let first = offset / SECTOR_BYTES;
            let empty = [0; SECTOR_BYTES as usize];
            let sectors = file.bytes.chunks(empty.len()).skip(first as usize);
            let holes = sectors.take_while(|sector| **sector == empty[..sector.len()]).count();
            let found = (first + holes as u64) * SECTOR_BYTES;
            offset.max(found.min(file.bytes.len() as u64))
        })
    }

    fn try_lock(&self) -> io::Result<bool> {
        let mut state = self.disk.state();
        state.check_alive(self.boot)?;
        Ok(*state.locks.entry(self.id).or_insert(self.handle) == self.handle)
    }

    fn lock(&self) -> io::Result<()> {
        let mut state = self.disk.state();
        loop {
            state.check_alive(self.boot)?;
            if *state.locks.entry(self.id).or_insert(self.handle) == self.handle {
                return Ok(());
            }
            let waited = self.disk.0.unlocked.wait(state);
            state = waited.unwrap_or_else(PoisonError::into_inner);
        }
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        let mut state = self.disk.state();
        if state.boot == self.boot && state.locks.get(&self.id) == Some(&self.handle) {
            state.locks.remove(&self.id);
            drop(state);
            self.disk.0.unlocked.notify_all();
        }
    }
}

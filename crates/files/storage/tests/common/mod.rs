//! An in-memory medium that records every operation so that tests can crash it at any point, and a workload with a
//! model of its expected states.
#![allow(dead_code, unreachable_pub, reason = "each test file uses its part")]

pub mod old_format;

use std::{
    collections::BTreeMap,
    io,
    ops::ControlFlow,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use etched_fuzz::Rng;
use etched_mvcc::{RawRecord, Record, Revision, VisitPart};
use etched_proto::raftpb::ConfState;
use etched_storage::{
    Applied, Commit, DiskSpace, Durability, Margin, Medium, OpenedState, Options, ReplacedFile,
    Result, Storage, StorageBackend, Table, View,
};
use redb::{ReadableDatabase, ReadableTableMetadata};

/// One operation performed on the medium.
#[derive(Debug, Clone)]
pub enum Step {
    Write(usize, u64, Vec<u8>),
    SetLen(usize, u64),
    Sync(usize),
    CreateCopy(usize),
    Install,
    SyncDirectory,
    Discard,
}

#[derive(Debug, Default)]
pub struct Disk {
    pub files: Vec<Vec<u8>>,
    pub main: Option<usize>,
    pub copy: Option<usize>,
    pub steps: Vec<Step>,
    /// Remaining capacity in bytes. `None` is unlimited.
    pub available: Option<u64>,
    /// The size of the volume, if it is above 1 MiB.
    pub total: u64,
    /// Simulates another program taking the free space right after it was queried.
    pub overreports_space: bool,
    /// Bytes that were read.
    pub read: usize,
    /// After this many bytes have been read, every read fails with a bad-sector error.
    pub readable: Option<usize>,
    locked: Vec<bool>,
}

/// An in-memory disk. Clones share the same contents.
#[derive(Debug, Clone, Default)]
pub struct MemMedium(Arc<Mutex<Disk>>);

#[derive(Debug)]
struct MemFile {
    disk: MemMedium,
    id: usize,
}

impl MemMedium {
    pub fn with_main(bytes: Vec<u8>) -> Self {
        let medium = Self::default();
        let mut disk = medium.disk();
        disk.files.push(bytes);
        disk.locked.push(false);
        disk.main = Some(0);
        drop(disk);
        medium
    }

    /// Adds the copy that a killed process has left.
    pub fn with_copy(self, bytes: Vec<u8>) -> Self {
        let mut disk = self.disk();
        disk.copy = Some(disk.files.len());
        disk.files.push(bytes);
        disk.locked.push(false);
        drop(disk);
        self
    }

    pub fn disk(&self) -> MutexGuard<'_, Disk> {
        self.0.lock().expect("the disk's lock is not poisoned")
    }

    pub fn main_bytes(&self) -> Vec<u8> {
        let disk = self.disk();
        disk.files[disk.main.expect("the main file exists")].clone()
    }

    pub fn steps(&self) -> usize {
        self.disk().steps.len()
    }

    pub fn open(&self) -> Result<(Storage, OpenedState)> {
        self.open_with(Options { cache_bytes: 256 << 10, ..Options::default() })
    }

    pub fn open_with(&self, options: Options) -> Result<(Storage, OpenedState)> {
        Storage::open_on(Arc::new(self.clone()), options)
    }

    fn file(&self, id: usize) -> Box<dyn StorageBackend> {
        Box::new(MemFile { disk: self.clone(), id })
    }
}

impl Medium for MemMedium {
    fn name(&self) -> String {
        "memory/db".to_owned()
    }

    fn open_main(&self) -> io::Result<Option<Box<dyn StorageBackend>>> {
        let main = self.disk().main;
        Ok(main.map(|id| self.file(id)))
    }

    fn create_copy(&self) -> io::Result<Box<dyn StorageBackend>> {
        let mut disk = self.disk();
        let id = disk.files.len();
        disk.files.push(Vec::new());
        disk.locked.push(false);
        disk.copy = Some(id);
        disk.steps.push(Step::CreateCopy(id));
        drop(disk);
        Ok(self.file(id))
    }

    fn open_copy(&self) -> io::Result<Option<Box<dyn StorageBackend>>> {
        let copy = self.disk().copy;
        Ok(copy.map(|id| self.file(id)))
    }

    fn discard_copy(&self) -> io::Result<()> {
        let mut disk = self.disk();
        if disk.copy.take().is_some() {
            disk.steps.push(Step::Discard);
        }
        Ok(())
    }

    fn keep_main_open(&self) -> io::Result<Option<Box<dyn ReplacedFile>>> {
        let main = self.disk().main;
        Ok(main.map(|id| Box::new(MemFile { disk: self.clone(), id }) as _))
    }

    fn install_copy(&self) -> io::Result<()> {
        let mut disk = self.disk();
        disk.main = Some(disk.copy.take().expect("a copy exists"));
        disk.steps.extend([Step::Install, Step::SyncDirectory]);
        Ok(())
    }

    fn space(&self) -> io::Result<DiskSpace> {
        let disk = self.disk();
        let used = disk.main.map_or(0, |id| disk.files[id].len() as u64);
        let available = disk.available.filter(|_| !disk.overreports_space).unwrap_or(1 << 40);
        Ok(DiskSpace { available, used, total: disk.total.max(1 << 20) })
    }
}

impl ReplacedFile for MemFile {
    fn is_only_handle(&self) -> io::Result<bool> {
        Ok(!self.disk.disk().locked[self.id])
    }

    fn is_linked(&self) -> io::Result<bool> {
        let disk = self.disk.disk();
        Ok([disk.main, disk.copy].contains(&Some(self.id)))
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.disk.disk().files[self.id].len() as u64)
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        StorageBackend::set_len(self, length)
    }
}

impl StorageBackend for MemFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.disk().files[self.id].len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let mut disk = self.disk.disk();
        disk.read += out.len();
        if disk.readable.is_some_and(|readable| disk.read > readable) {
            return Err(rustix::io::Errno::IO.into());
        }
        let range = usize::try_from(offset).ok().and_then(|from| {
            let until = from.checked_add(out.len())?;
            disk.files[self.id].get(from..until)
        });
        out.copy_from_slice(range.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut disk = self.disk.disk();
        disk.files[self.id].resize(len as usize, 0);
        disk.steps.push(Step::SetLen(self.id, len));
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk.disk().steps.push(Step::Sync(self.id));
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut disk = self.disk.disk();
        if disk.available.is_some_and(|available| available < data.len() as u64) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        write_at(&mut disk.files[self.id], offset, data);
        disk.steps.push(Step::Write(self.id, offset, data.to_vec()));
        Ok(())
    }

    fn close(&self) -> io::Result<()> {
        self.disk.disk().locked[self.id] = false;
        Ok(())
    }

    fn try_lock_range(
        &self,
        _: std::ops::Bound<u64>,
        end: std::ops::Bound<u64>,
    ) -> std::result::Result<bool, redb::BackendError> {
        // Support only locks on the whole file, which the trait permits.
        if end != std::ops::Bound::Unbounded {
            return Err(redb::BackendError::Unsupported);
        }
        let mut disk = self.disk.disk();
        Ok(!std::mem::replace(&mut disk.locked[self.id], true))
    }

    fn unlock_range(
        &self,
        _: std::ops::Bound<u64>,
        _: std::ops::Bound<u64>,
    ) -> std::result::Result<(), redb::BackendError> {
        self.disk.disk().locked[self.id] = false;
        Ok(())
    }
}

pub fn write_at(file: &mut Vec<u8>, offset: u64, data: &[u8]) {
    let from = offset as usize;
    let until = offset as usize + data.len();
    if file.len() < until {
        file.resize(until, 0);
    }
    file[from..until].copy_from_slice(data);
}

/// Returns the size of the pages of all tables at the last checkpoint.
pub fn page_bytes(medium: &MemMedium) -> u64 {
    let path = tempfile::NamedTempFile::new().expect("the temporary directory is writable");
    std::fs::write(&path, medium.main_bytes()).expect("the disk has space");
    let measure = || -> std::result::Result<u64, redb::Error> {
        let db = redb::Database::open(&path)?;
        let read_txn = db.begin_read()?;
        let mut bytes = 0;
        for table in read_txn.list_tables()? {
            let stats = read_txn.open_untyped_table(table)?.stats()?;
            bytes += stats.stored_bytes() + stats.metadata_bytes() + stats.fragmented_bytes();
        }
        Ok(bytes)
    };
    measure().expect("the file is intact")
}

/// Returns all records, grouped by the scan thread that read them.
pub fn scanned<const THREADS: usize>(view: &View) -> Result<[Vec<(Revision, Record)>; THREADS]> {
    let mut parts = [const { Vec::new() }; THREADS];
    let mut visits = parts.each_mut().map(|part| {
        move |revision: Revision, raw: RawRecord<'_>| {
            let bytes = Bytes::copy_from_slice(raw.bytes);
            part.push((revision, Record { tombstone: raw.tombstone, bytes }));
            ControlFlow::Continue(())
        }
    });
    view.scan_all(&mut visits.each_mut().map(|visit| visit as &mut VisitPart<'_>))?;
    Ok(parts)
}

/// The expected contents of a file.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Model {
    pub applied: Applied,
    pub conf_state: Option<ConfState>,
    pub records: BTreeMap<Revision, Record>,
    pub rows: BTreeMap<Table, BTreeMap<Bytes, Bytes>>,
}

impl Model {
    pub fn apply(&mut self, commit: &Commit) {
        self.applied = commit.applied;
        if commit.conf_state.is_some() {
            self.conf_state.clone_from(&commit.conf_state);
        }
        self.records.extend(commit.records.iter().cloned());
        self.records.retain(|revision, _| !commit.removed.contains(revision));
        for (table, key, value) in &commit.rows {
            let rows = self.rows.entry(*table).or_default();
            match value {
                Some(value) => rows.insert(key.clone(), value.clone()),
                None => rows.remove(key),
            };
        }
    }

    /// Reads the whole file through every read path.
    pub fn read(storage: &Storage) -> Result<Self> {
        let view = storage.view();
        let mut model = Self {
            applied: view.applied(),
            conf_state: view.conf_state().cloned(),
            ..Self::default()
        };
        for part in scanned::<2>(&view)? {
            model.records.extend(part);
        }
        for table in Table::ALL {
            let rows = view.rows(table)?;
            if !rows.is_empty() {
                model.rows.insert(table, rows.into_iter().collect());
            }
        }
        Ok(model)
    }

    pub fn expect(&self, storage: &Storage) {
        let mut expected = self.clone();
        expected.rows.retain(|_, rows| !rows.is_empty());
        let found = Self::read(storage).expect("the file is intact");
        assert!(found == expected, "at {:?}: not what was committed", found.applied);
    }
}

/// Generates a sequence of commits from a seed.
#[derive(Debug)]
pub struct Workload {
    pub random: Rng,
    pub model: Model,
    next_main: i64,
}

impl Workload {
    pub fn new(seed: u64) -> Self {
        Self { random: Rng::new(seed), model: Model::default(), next_main: 2 }
    }

    /// Creates a workload that continues from `model`.
    pub fn after(model: Model, seed: u64) -> Self {
        let next_main = model.records.keys().last().map_or(2, |last| last.main + 1);
        Self { model, next_main, ..Self::new(seed) }
    }

    /// Returns random bytes. A quarter of the results are repetitive, so that long ones get compressed.
    pub fn bytes(&mut self, below: usize) -> Bytes {
        let length = self.random.below(below);
        let mut noise = Rng::new(self.random.next_u64());
        let first = noise.next_u64() as u8;
        let repeats = self.random.below(4) == 0;
        let byte =
            |place| if repeats { first.wrapping_add(place as u8) } else { noise.next_u64() as u8 };
        Bytes::from((0..length).map(byte).collect::<Vec<_>>())
    }

    pub fn commit(&mut self, records: usize) -> Commit {
        let mut commit = Commit {
            applied: Applied {
                index: self.model.applied.index + 1 + self.random.below(5) as u64,
                term: self.model.applied.term + self.random.below(2) as u64,
            },
            ..Commit::default()
        };
        if self.random.below(4) == 0 {
            let voters = vec![self.random.next_u64()];
            commit.conf_state = Some(ConfState { voters, ..ConfState::default() });
        }
        for _ in 0..records {
            let subs = 1 + self.random.below(3) as i64;
            for sub in 0..subs {
                let below = if self.random.below(20) == 0 { 9000 } else { 400 };
                let record =
                    Record { tombstone: self.random.below(5) == 0, bytes: self.bytes(below) };
                commit.records.push((Revision { main: self.next_main, sub }, record));
            }
            self.next_main += 1;
        }
        for revision in self.model.records.keys() {
            if self.random.below(6) == 0 {
                commit.removed.push(*revision);
            }
        }
        for _ in 0..self.random.below(12) {
            let table = Table::ALL[self.random.below(Table::ALL.len())];
            let key = Bytes::from(format!("key{}", self.random.below(10)));
            let value = (self.random.below(3) > 0).then(|| self.bytes(100));
            commit.rows.push((table, key, value));
        }
        self.model.apply(&commit);
        commit
    }

    /// Applies `commits` random commits and then a checkpoint.
    pub fn fill(&mut self, storage: &Storage, commits: usize, records: usize) {
        for _ in 0..commits {
            let commit = self.commit(records);
            storage.commit(&commit, Durability::Buffered).expect("the disk has space");
            storage.clean(0, Margin::None).expect("the file is intact");
        }
        let last = self.commit(1);
        storage.commit(&last, Durability::Checkpoint).expect("the disk has space");
    }
}

/// Every record of `from..until`.
pub fn scan(storage: &Storage, from: Revision, until: Revision) -> Result<Vec<(Revision, Record)>> {
    let mut found = Vec::new();
    storage.view().scan(from, until, &mut |revision, raw| {
        let bytes = Bytes::copy_from_slice(raw.bytes);
        found.push((revision, Record { tombstone: raw.tombstone, bytes }));
        ControlFlow::Continue(())
    })?;
    Ok(found)
}

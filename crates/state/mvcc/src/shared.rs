//! The state that the writer and the readers share, and the look-up of a record.
//!
//! ```text
//! Store (apply) ──write lock, per request──> Shared {tree, memory, revisions} <──read lock── Reader
//!                                                                                  │
//!           revision found in index ──> memory table ──miss──> Records (storage, under a pin)
//! ```
//! The lock is held only for a single look-up, for a small range, or to clone the tree. It is never held while storage
//! is read.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use crate::compaction_hashes::CompactionHashes;
use crate::error::Error;
use crate::index::Tree;
use crate::limit;
use crate::memory::MemoryTable;
use crate::pins::{Pins, RevisionPin};
use crate::record::{RawRecord, Record, Records, RecordsError, Revision};
use crate::sections::Sections;

/// Number of records that are looked up without releasing the lock.
const BATCH: usize = limit(512, 2);
/// Maximum number of frozen copies of the store, since each copy retains a memory table and old index nodes. Beyond
/// this limit, readers keep their pins and so continue to block compaction.
const FROZEN_MAX: usize = 2;

/// The state that a write changes in one step.
#[derive(Debug, Clone)]
pub(crate) struct Shared {
    pub(crate) tree: Tree,
    pub(crate) memory: MemoryTable,
    /// Revision of the last write.
    pub(crate) current: i64,
    /// The compact revision, or -1 if there was no compaction. It is never above `current`.
    pub(crate) compact_revision: i64,
}

pub(crate) struct Core {
    /// The writer calls [`Leases`](crate::Leases) under this lock, so never acquire it while holding the lessor's lock.
    pub(crate) shared: RwLock<Shared>,
    /// Bytes of the memory table, for threads that must not wait for the writer.
    pub(crate) memory_bytes: AtomicUsize,
    pub(crate) pins: Arc<Pins>,
    pub(crate) hashes: Mutex<CompactionHashes>,
    /// The sections hashed by the last compaction. A running [`HashJob`](crate::HashJob) moves them out of this field.
    pub(crate) sections: Mutex<Sections>,
    pub(crate) records: Arc<dyn Records>,
    frozen: Mutex<Vec<Weak<Self>>>,
    /// Each pinned [`LargeRange`](crate::LargeRange) holds a clone.
    pub(crate) partial_reads: Arc<()>,
    /// Set under the write lock, when the index is replaced by an empty one.
    is_released: AtomicBool,
}

/// The index at one moment. While this exists, writers copy the nodes that they change.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(crate) tree: Tree,
    pub(crate) current: i64,
    pub(crate) compact_revision: i64,
    _pin: RevisionPin,
}

impl std::fmt::Debug for Core {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core").finish_non_exhaustive()
    }
}

impl Shared {
    /// The revision that a request reads. 0 or less means the current one.
    pub(crate) fn resolve(&self, requested: i64) -> Result<i64, Error> {
        resolve(requested, self.current, self.compact_revision)
    }
}

/// The revision that a request reads if the store is at `current`.
pub(crate) fn resolve(requested: i64, current: i64, compact_revision: i64) -> Result<i64, Error> {
    match requested {
        revision if revision > current => Err(Error::FutureRevision),
        revision if revision <= 0 => Ok(current),
        revision if revision < compact_revision => Err(Error::Compacted),
        revision => Ok(revision),
    }
}

impl Core {
    pub(crate) fn new(shared: Shared, records: Arc<dyn Records>) -> Self {
        let (memory_bytes, pins, hashes, sections, frozen) = Default::default();
        Self {
            shared: RwLock::new(shared),
            memory_bytes,
            pins,
            hashes,
            sections,
            records,
            frozen,
            partial_reads: Arc::default(),
            is_released: AtomicBool::new(false),
        }
    }

    /// See [`Reader::release_index`](crate::Reader::release_index).
    pub(crate) fn release_index(&self) {
        let mut shared = self.shared.write();
        if Arc::strong_count(&self.partial_reads) == 1 {
            self.is_released.store(true, Ordering::Release);
            let tree = std::mem::take(&mut shared.tree);
            // Freeing the nodes takes long, and network threads still read the revision.
            drop(shared);
            drop(tree);
        }
    }

    /// Locks the state for a read whose result depends on the index.
    pub(crate) fn indexed(&self) -> Result<RwLockReadGuard<'_, Shared>, Error> {
        let shared = self.shared.read();
        if self.is_released.load(Ordering::Acquire) { Err(Error::Released) } else { Ok(shared) }
    }

    /// Returns a copy of the store that writes and compactions do not affect. The caller must hold a pin on `revision`.
    /// The pin guarantees that `revision` has not been pruned, either in the live store or in any existing copy that
    /// includes that revision.
    pub(crate) fn freeze(&self, revision: i64) -> Option<Arc<Self>> {
        let mut frozen = self.frozen.lock();
        frozen.retain(|copy| copy.strong_count() > 0);
        let earlier = frozen
            .iter()
            .filter_map(Weak::upgrade)
            .find(|copy| copy.shared.read().current >= revision);
        if earlier.is_some() || frozen.len() >= FROZEN_MAX {
            return earlier;
        }
        // Clone the memory table first, because a record is evicted from it only after reaching storage.
        let shared = self.shared.read().clone();
        let copy = Arc::new(Self::new(shared, self.records.snapshot()?));
        frozen.push(Arc::downgrade(&copy));
        Some(copy)
    }

    pub(crate) fn snapshot(&self) -> Result<Snapshot, Error> {
        let shared = self.indexed()?;
        debug_assert!(shared.compact_revision <= shared.current, "the future is not compacted");
        Ok(Snapshot {
            tree: shared.tree.clone(),
            current: shared.current,
            compact_revision: shared.compact_revision,
            _pin: self.pins.pin(shared.compact_revision),
        })
    }

    /// Returns the records at `revisions`, in order. The caller must have obtained the revisions from the index under
    /// the guard `shared`.
    pub(crate) fn fetch_locked(
        &self,
        shared: RwLockReadGuard<'_, Shared>,
        revisions: &[Revision],
    ) -> Result<Vec<Record>, Error> {
        let found = revisions.iter().map(|&revision| shared.memory.get(revision).cloned());
        let mut found: Vec<Option<Record>> = found.collect();
        if found.iter().any(Option::is_none) {
            let _pin = self.pins.pin(shared.compact_revision);
            drop(shared);
            self.fill_from_storage(revisions, &mut found)?;
        }
        Ok(unwrap_all(found))
    }

    /// Reads the records at `revisions`, which must come from the index. The caller must hold a pin or be the writer,
    /// so that the records cannot be pruned.
    pub(crate) fn fetch(&self, revisions: &[Revision]) -> Result<Vec<Record>, Error> {
        let mut found = self.fetch_from_memory(revisions);
        // Query storage once for all batches. A batch may span the whole file, so separate queries would reread the
        // same pages.
        self.fill_from_storage(revisions, &mut found)?;
        Ok(unwrap_all(found))
    }

    /// Looks up each of `revisions` in the memory table.
    pub(crate) fn fetch_from_memory(&self, revisions: &[Revision]) -> Vec<Option<Record>> {
        let mut found = Vec::with_capacity(revisions.len());
        for batch in revisions.chunks(BATCH) {
            let shared = self.shared.read();
            found.extend(batch.iter().map(|&revision| shared.memory.get(revision).cloned()));
        }
        found
    }

    /// Like [`Self::fetch`], but without copying. `revisions` must be ascending. `visit` receives each record's index
    /// in `revisions` and its bytes, in any order.
    pub(crate) fn visit(
        &self,
        revisions: &[Revision],
        visit: &mut impl FnMut(usize, &[u8]) -> Result<(), RecordsError>,
    ) -> Result<(), Error> {
        let mut missing = Vec::new();
        for (first, batch) in (0..).step_by(BATCH).zip(revisions.chunks(BATCH)) {
            // The records are visited after the lock is released, because they may be large.
            let found: Vec<Option<Record>> = {
                let shared = self.shared.read();
                batch.iter().map(|&revision| shared.memory.get(revision).cloned()).collect()
            };
            for (position, record) in (first..).zip(found) {
                match record {
                    Some(record) => visit(position, &record.bytes)?,
                    None => missing.push(position),
                }
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let stored: Vec<Revision> = missing.iter().map(|&position| revisions[position]).collect();
        let mut seen = 0;
        let mut failed = None;
        self.records.visit_sorted(&stored, &mut |nth, bytes| {
            if nth != seen {
                panic_missing_record(stored[seen]);
            }
            seen += 1;
            failed = visit(missing[nth], bytes).err().or(failed.take());
        })?;
        match failed {
            Some(error) => Err(error.into()),
            None if seen < stored.len() => panic_missing_record(stored[seen]),
            None => Ok(()),
        }
    }

    /// Reads from storage the records that were not in the memory table.
    fn fill_from_storage(
        &self,
        revisions: &[Revision],
        found: &mut [Option<Record>],
    ) -> Result<(), Error> {
        let missing =
            |(revision, found): (&Revision, &Option<Record>)| found.is_none().then_some(*revision);
        let missing: Vec<Revision> = revisions.iter().zip(&*found).filter_map(missing).collect();
        if missing.is_empty() {
            return Ok(());
        }
        let mut stored = Vec::with_capacity(missing.len());
        self.records.get_many(&missing, &mut stored)?;
        assert_eq!(stored.len(), missing.len(), "one answer for each revision asked for");
        for (position, (revision, record)) in
            found.iter_mut().filter(|found| found.is_none()).zip(missing.iter().zip(stored))
        {
            *position = Some(record.unwrap_or_else(|| panic_missing_record(*revision)));
        }
        Ok(())
    }

    /// Calls `visit` for each record in `from..until`, in order, until it breaks.
    pub(crate) fn scan(
        &self,
        from: Revision,
        until: Revision,
        visit: &mut dyn FnMut(Revision, Record) -> ControlFlow<()>,
    ) -> Result<(), RecordsError> {
        self.scan_borrowed(from, until, |revision, record, in_memory| {
            visit(revision, in_memory.map_or_else(|| record.copied(), Record::clone))
        })
    }

    /// Like [`Self::scan`], but without copying. For a record in the memory table, `visit` also receives the `Record`
    /// that owns the bytes.
    pub(crate) fn scan_borrowed(
        &self,
        from: Revision,
        until: Revision,
        mut visit: impl FnMut(Revision, RawRecord<'_>, Option<&Record>) -> ControlFlow<()>,
    ) -> Result<(), RecordsError> {
        let (chunks, first) = {
            let shared = self.shared.read();
            (shared.memory.chunks_from(from), shared.memory.first())
        };
        // Storage holds every record older than the first one in memory. Storage is read after the memory table was
        // captured, so a concurrent flush cannot hide a record.
        let stored_until = first.map_or(until, |first| first.min(until));
        let mut is_stopped = false;
        let mut last = None;
        if from < stored_until {
            self.records.scan(from, stored_until, &mut |revision, record| {
                debug_assert!(
                    (from..stored_until).contains(&revision),
                    "{revision:?} was not asked"
                );
                debug_assert!(last < Some(revision), "storage gave {revision:?} after {last:?}");
                last = Some(revision);
                let flow = visit(revision, record, None);
                is_stopped = flow.is_break();
                flow
            })?;
        }
        let recent = chunks.iter().flat_map(|chunk| chunk.iter());
        let recent = recent.filter(|(revision, _)| (from..until).contains(revision));
        for (revision, record) in recent.take_while(|_| !is_stopped) {
            if visit(*revision, record.raw(), Some(record)).is_break() {
                break;
            }
        }
        Ok(())
    }
}

fn unwrap_all(found: Vec<Option<Record>>) -> Vec<Record> {
    found
        .into_iter()
        .map(|record| record.expect("records that are not in memory were read from storage"))
        .collect()
}

/// Panics because an indexed record is in neither memory nor storage. Continuing would omit written data from
/// responses.
pub(crate) fn panic_missing_record(revision: Revision) -> ! {
    let Revision { main, sub } = revision;
    panic!("record {main}/{sub} is named by the key index but neither in memory nor in storage");
}

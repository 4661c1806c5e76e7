//! Test doubles for storage and for the lessor.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::{
    Attachment, CompactState, IndexEncoder, Leases, RawRecord, Record, Records, RecordsError,
    Revision, SavedIndex, Store, Sweep, VisitPart,
};

/// In-memory storage that can be made to fail.
#[derive(Debug, Default)]
pub(crate) struct FakeRecords {
    pub(super) rows: Mutex<BTreeMap<Revision, Record>>,
    pub(super) broken: Mutex<bool>,
    /// Number of records that scans have read.
    pub(super) scanned: Mutex<usize>,
}

impl FakeRecords {
    fn check(&self) -> Result<(), RecordsError> {
        if *self.broken.lock() { Err(RecordsError("broken".to_owned())) } else { Ok(()) }
    }
}

impl Records for FakeRecords {
    #[expect(clippy::disallowed_methods, reason = "real storage supplies a thread too")]
    fn run_in_parallel(&self, work: &(dyn Fn() + Sync)) {
        std::thread::scope(|scope| {
            scope.spawn(work);
            work();
        });
    }

    fn snapshot(&self) -> Option<Arc<dyn Records>> {
        Some(Arc::new(Self { rows: Mutex::new(self.rows.lock().clone()), ..Self::default() }))
    }

    fn get(&self, revision: Revision) -> Result<Option<Record>, RecordsError> {
        self.check()?;
        Ok(self.rows.lock().get(&revision).cloned())
    }

    fn scan(
        &self,
        from: Revision,
        until: Revision,
        visit: &mut dyn FnMut(Revision, RawRecord<'_>) -> ControlFlow<()>,
    ) -> Result<(), RecordsError> {
        self.check()?;
        let rows = self.rows.lock().clone();
        for (revision, record) in rows.range(from..until) {
            *self.scanned.lock() += 1;
            if visit(*revision, record.raw()).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Distributes runs of three records round-robin, last run first, because order is guaranteed only within a run.
    fn scan_all(&self, parts: &mut [&mut VisitPart<'_>]) -> Result<(), RecordsError> {
        self.check()?;
        let rows: Vec<_> = self.rows.lock().clone().into_iter().collect();
        for (nth, run) in rows.chunks(3).enumerate().rev() {
            let part = &mut parts[nth % parts.len()];
            for (revision, Record { tombstone, bytes }) in run {
                if part(*revision, RawRecord { tombstone: *tombstone, bytes }).is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

/// A saved index in memory.
#[derive(Debug, Default)]
pub(super) struct FakeIndex {
    pub(super) records: Arc<FakeRecords>,
    pub(super) through: Revision,
    pub(super) blocks: Vec<Vec<u8>>,
    pub(super) removed: Vec<Revision>,
}

impl SavedIndex for FakeIndex {
    fn blocks(&self) -> u64 {
        self.blocks.len() as u64
    }

    fn block(&self, number: u64) -> Result<Vec<u8>, RecordsError> {
        Ok(self.blocks[number as usize].clone())
    }

    fn removed(&self) -> Result<Vec<Revision>, RecordsError> {
        Ok(self.removed.clone())
    }

    fn scan_newer(&self, parts: &mut [&mut VisitPart<'_>]) -> Result<(), RecordsError> {
        let mut rows = self.records.rows.lock().clone();
        rows.retain(|revision, _| *revision > self.through);
        FakeRecords { rows: Mutex::new(rows), ..FakeRecords::default() }.scan_all(parts)
    }

    fn records(&self) -> u64 {
        self.records.rows.lock().len() as u64
    }
}

/// A fake lessor that asserts that the store calls it correctly.
#[derive(Debug, Default)]
pub(super) struct FakeLeases {
    pub(super) granted: BTreeSet<i64>,
    pub(super) attached: BTreeMap<Vec<u8>, i64>,
}

impl Leases for FakeLeases {
    fn exists(&self, id: i64) -> bool {
        self.granted.contains(&id)
    }

    fn lease_of(&self, key: &[u8]) -> i64 {
        self.attached.get(key).copied().unwrap_or(0)
    }

    fn attach(&mut self, key: &Bytes, id: i64) {
        assert!(self.granted.contains(&id), "attached to a lease that does not exist");
        assert!(!self.attached.contains_key(&key[..]), "attached while it hangs on another lease");
        self.attached.insert(key.to_vec(), id);
    }

    fn detach(&mut self, key: &[u8], id: i64) {
        assert_eq!(
            self.attached.remove(key),
            Some(id),
            "detached from a lease it does not hang on"
        );
    }
}

/// A pending removal for the simulated flusher.
#[derive(Debug)]
enum Removal {
    Row(Revision),
    Finished(i64),
}

/// A store with its storage and a flusher that the test runs step by step.
#[derive(Debug)]
pub(super) struct Rig {
    pub(super) store: Store,
    pub(super) leases: FakeLeases,
    pub(super) records: Arc<FakeRecords>,
    pub(super) compact: CompactState,
    /// Records that are written but not yet reported to the store as flushed.
    written: Vec<Revision>,
    removals: VecDeque<Removal>,
    /// The index that is being saved, a few blocks per flush. `saved` holds the last complete one.
    saving: Option<(IndexEncoder, FakeIndex)>,
    saved: Option<FakeIndex>,
    /// Whether a shutdown left records in storage that the index had already pruned.
    has_pruned_ahead: bool,
}

impl Rig {
    pub(super) fn new() -> Self {
        let records = Arc::new(FakeRecords::default());
        let (store, attached) =
            Store::open(Arc::clone(&records) as _, CompactState::default()).unwrap();
        assert_eq!(attached, []);
        let compact = CompactState::default();
        let leases = FakeLeases::default();
        let written = Vec::new();
        let removals = VecDeque::new();
        Self {
            store,
            leases,
            records,
            compact,
            written,
            removals,
            saving: None,
            saved: None,
            has_pruned_ahead: false,
        }
    }

    /// Writes all changes, then reports `part` eighths of the records in memory as flushed.
    pub(super) fn flush(&mut self, part: usize) {
        self.write();
        let flushed = self.written.len() * part / 8;
        if let Some(last_flushed) = self.written.drain(..flushed).next_back() {
            self.store.evict_flushed(last_flushed);
        }
        self.save_blocks(part);
    }

    fn save_blocks(&mut self, count: usize) {
        let (encoder, index) = self.saving.get_or_insert_with(|| {
            let through = self.records.rows.lock().keys().last().copied().unwrap_or_default();
            let index =
                FakeIndex { records: Arc::clone(&self.records), through, ..FakeIndex::default() };
            (self.store.reader().encode_index(through), index)
        });
        for _ in 0..count {
            let Some(block) = encoder.next_block(40).unwrap() else {
                self.saved = self.saving.take().map(|(_, index)| index);
                return;
            };
            index.blocks.push(block);
        }
    }

    fn write(&mut self) {
        // Events must be taken before their records are flushed.
        self.store.take_events();
        let changes = self.store.take_changes();
        self.compact.scheduled = changes.scheduled.or(self.compact.scheduled);
        self.written.extend(changes.records.iter().map(|(revision, _)| *revision));
        self.records.rows.lock().extend(changes.records);
    }

    /// Runs one sweep step, and queues the dropped records for removal from storage.
    pub(super) fn sweep(&mut self, budget: usize) -> Option<Sweep> {
        let sweep = self.store.sweep(budget)?;
        self.removals.extend(sweep.dropped.iter().map(|revision| Removal::Row(*revision)));
        self.removals.extend(sweep.finished.map(Removal::Finished));
        Some(sweep)
    }

    /// Writes all changes, and then removes up to `count` of the queued records from storage. If `count` is odd, first
    /// sorts the queued records up to the end of a compaction.
    pub(super) fn remove(&mut self, count: usize) {
        self.write();
        if count % 2 == 1 {
            let rows = self.removals.make_contiguous();
            let run = rows.iter().position(|removal| matches!(removal, Removal::Finished(_)));
            let end = run.unwrap_or(rows.len());
            rows[..end].sort_by_key(|removal| match removal {
                Removal::Row(revision) => *revision,
                Removal::Finished(_) => {
                    unreachable!("a run of removals ends before a Finished marker")
                }
            });
        }
        for _ in 0..count {
            match self.removals.pop_front() {
                Some(Removal::Row(revision)) => {
                    self.records
                        .rows
                        .lock()
                        .remove(&revision)
                        .expect("each record is removed only once");
                    let saving = self.saving.iter_mut().map(|(_, index)| index);
                    saving.chain(&mut self.saved).for_each(|index| index.removed.push(revision));
                }
                Some(Removal::Finished(revision)) => self.compact.finished = Some(revision),
                None => return,
            }
        }
    }

    /// Writes everything, and opens the store again, from the saved index if there is one.
    pub(super) fn reopen(&mut self) {
        self.write();
        let records = Arc::clone(&self.records);
        let (mut store, attached) = Store::open(Arc::clone(&records) as _, self.compact).unwrap();
        self.has_pruned_ahead |= !self.removals.is_empty();
        self.saving = None;
        if let Some(saved) = &self.saved {
            let opened = Store::open_saved(records as _, self.compact, saved).unwrap();
            assert!(opened.is_some() || self.has_pruned_ahead, "the saved index is refused");
            if let Some((from_saved, saved_attachments)) = opened {
                assert_eq!(
                    (whole_index(&from_saved), &saved_attachments),
                    (whole_index(&store), &attached)
                );
                assert_eq!(from_saved.current_revision(), store.current_revision());
                store = from_saved;
            }
        }
        assert!(attached.is_sorted_by(|a, b| a.key < b.key));
        let pairs = attached.into_iter().map(|Attachment { key, lease }| (key.to_vec(), lease));
        self.leases.attached = pairs.collect();
        self.store = store;
        self.written.clear();
        self.removals.clear();
    }
}

/// Encodes the entire index as a single block.
pub(super) fn whole_index(store: &Store) -> Option<Vec<u8>> {
    store.reader().encode_index(Revision::start_of(i64::MAX)).next_block(1 << 20).unwrap()
}

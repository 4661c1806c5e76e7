//! The writer. Only this module changes the store.
//!
//! ```text
//! apply ──put, delete, txn──> index and memory table, under the lock ──> take_events ──> watch hub
//!                                                                    ──> take_changes ──> flusher ──> storage
//!       <──evict_flushed(upto)── records that are readable from storage are evicted from memory
//!       ──compact──> HashJob (any thread) ──> sweep ──> dropped revisions ──> flusher
//! ```
//! Invariants:
//! - Every main revision from 2 to the current one has at least one record, and its sub revisions start at 0.
//! - A refused request has changed nothing.
//! - The result depends on the requests only, and not on what was flushed or swept before.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use etched_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};
use etched_proto::raw::{RawDeleteRangeResponse, RawPutResponse, RawTxnResponse};

use crate::compact::Compaction;
use crate::compare::Threads;
use crate::error::Error;
use crate::hash::HashJob;
use crate::index::{Builder, BuiltIndex, Entry, KeyRange, SavedIndex, Tree};
use crate::kv::tail_len_from_record;
use crate::leases::Leases;
use crate::limit;
use crate::memory::{FlushedRecords, MemoryTable};
use crate::reader::Reader;
use crate::record::{RawRecord, Record, Records, RecordsError, Revision, VisitPart};
use crate::shared::{Core, Shared};
use crate::txn::{self, Branch, Op};
use crate::write::{self, PreviousRecords, WriteTxn};

pub use crate::compact::{CompactState, Sweep};

/// Maximum number of keys that a request deletes under the lock. A larger deletion works on a copy of the tree.
const DELETE_MAX: usize = limit(1024, 3);

/// Number of threads that read the records at startup. Two threads halve the time. Building the index also uses two
/// threads.
const SCAN_THREADS: usize = 2;

/// A key and the lease in its latest record, used to restore the lessor at startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attachment {
    /// The key.
    pub key: Bytes,
    /// The lease id, which is never 0. If that lease no longer exists, the key needs no attachment.
    pub lease: i64,
}

/// How much of a write's response to compute. The write itself is unaffected.
///
/// No client waits for the response to a replayed entry, or to an entry proposed by another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponseMode {
    /// The full response.
    Full,
    /// Omits previous values and the per-operation responses of a transaction, which avoids reading old records.
    Minimal,
}

/// The changes that storage has to write: everything since the last [`Store::take_changes`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Changes {
    /// New records, in order.
    pub records: Vec<(Revision, Record)>,
    /// The new `scheduledCompactRev`, if there was a compaction.
    pub scheduled: Option<i64>,
}

/// The store's only writer. It is owned by the apply loop and cannot be cloned.
#[derive(Debug)]
pub struct Store {
    core: Arc<Core>,
    compaction: Compaction,
    /// [`Self::take_changes`] has returned all records below this revision.
    changes_cursor: Revision,
    /// [`Self::take_events`] has returned all records below this revision.
    events_cursor: Revision,
}

impl Store {
    /// Builds the store from all records in storage.
    ///
    /// The current revision is the highest of the last record's revision, the scheduled compact revision and the
    /// finished compact revision. It is 1 for an empty store. The returned attachments are in key order.
    ///
    /// # Errors
    /// [`Error::Records`] if storage cannot be read, has invalid records, or has a revision above
    /// [`Revision::MAIN_MAX`].
    pub fn open(
        records: Arc<dyn Records>,
        compact: CompactState,
    ) -> Result<(Self, Vec<Attachment>), Error> {
        let parts = scan(|parts| records.scan_all(parts))?;
        Self::open_indexed(records, compact, parts)
    }

    /// Like [`Self::open`], but reads only the records that are newer than `saved`. Returns `None` if some older
    /// records are missing from `saved`.
    ///
    /// # Errors
    /// Like [`Self::open`].
    pub fn open_saved(
        records: Arc<dyn Records>,
        compact: CompactState,
        saved: &dyn SavedIndex,
    ) -> Result<Option<(Self, Vec<Attachment>)>, Error> {
        let parts = scan(|parts| saved.scan_newer(parts))?;
        let built = Builder::finish_saved(parts.map(|part| part.builder), &*records, saved)?;
        (built.changes == saved.records())
            .then(|| Self::from_index(records, compact, built))
            .transpose()
    }

    /// Like [`Self::open`], but does not read storage. Every record must already have been added to one of `parts`.
    ///
    /// # Errors
    /// [`Error::Records`] if there is a revision above [`Revision::MAIN_MAX`].
    pub fn open_indexed(
        records: Arc<dyn Records>,
        compact: CompactState,
        parts: impl IntoIterator<Item = IndexLoader>,
    ) -> Result<(Self, Vec<Attachment>), Error> {
        let built = Builder::finish(parts.into_iter().map(|part| part.builder), &*records);
        Self::from_index(records, compact, built)
    }

    fn from_index(
        records: Arc<dyn Records>,
        compact: CompactState,
        BuiltIndex { tree, leases, last, .. }: BuiltIndex,
    ) -> Result<(Self, Vec<Attachment>), Error> {
        if compact.compact_revision() > Revision::MAIN_MAX {
            let message = format!(
                "revision {}, to which it is compacted, is too high",
                compact.compact_revision()
            );
            return Err(RecordsError(message).into());
        }
        let compact_revision = compact.compact_revision();
        let current = compact_revision.max(last).max(1);
        let shared = Shared { tree, memory: MemoryTable::default(), current, compact_revision };
        let core = Arc::new(Core::new(shared, records));
        let next = Revision::start_of(current + 1);
        let compaction = Compaction::resume(Arc::clone(&core), compact);
        let attachments = leases.into_iter().map(|(key, lease)| Attachment { key, lease });
        Ok((
            Self { core, compaction, changes_cursor: next, events_cursor: next },
            attachments.collect(),
        ))
    }

    /// Makes a reader. There can be any number, on any threads.
    pub fn reader(&self) -> Reader {
        Reader::new(Arc::clone(&self.core))
    }

    /// Revision of the last write, or 1 for a new store. Right after a write, this is the `header.revision` of its
    /// response.
    pub fn current_revision(&self) -> i64 {
        self.core.shared.read().current
    }

    /// The revision of the last compaction, or -1 if there was none.
    pub fn compact_revision(&self) -> i64 {
        self.core.shared.read().compact_revision
    }

    /// Writes one key. The server sets `header` of the reply.
    ///
    /// # Errors
    /// [`Error::LeaseNotFound`], [`Error::KeyNotFound`] (`ignore_value`, `ignore_lease`),
    /// [`Error::Records`].
    pub fn put(
        &mut self,
        request: &PutRequest,
        leases: &mut dyn Leases,
        mode: ResponseMode,
    ) -> Result<RawPutResponse, Error> {
        let previous = if txn::needs_previous_record(request) {
            let snapshot = self.core.snapshot()?;
            txn::check_put(&snapshot.tree, request, leases)?;
            write::prefetch(&self.core, &snapshot.tree, std::iter::once(request))?
        } else {
            txn::check_lease(request, leases)?;
            PreviousRecords::default()
        };
        let before = self.write(leases, previous, 0, |write| write.put(request));
        let prev = before.filter(|_| request.prev_kv && mode == ResponseMode::Full);
        let prev: Vec<Revision> = prev.iter().map(|entry| entry.revision()).collect();
        let prev_kv = self.core.fetch(&prev)?.pop().map(|record| record.bytes);
        Ok(RawPutResponse { header: None, prev_kv })
    }

    /// Deletes a key or a range. Creates a new revision only if at least one key is deleted.
    ///
    /// # Errors
    /// [`Error::Records`].
    pub fn delete_range(
        &mut self,
        request: &DeleteRangeRequest,
        leases: &mut dyn Leases,
        mode: ResponseMode,
    ) -> Result<RawDeleteRangeResponse, Error> {
        let keys = KeyRange::new(&request.key, &request.range_end);
        let delete_count = self.count(keys);
        let deleted_entries =
            self.write(leases, PreviousRecords::default(), delete_count, |write| {
                write.delete(keys)
            });
        let wants_response = request.prev_kv && mode == ResponseMode::Full;
        let prev = if wants_response { &deleted_entries[..] } else { &[] };
        let prev: Vec<Revision> = prev.iter().map(|entry| entry.revision()).collect();
        let prev_kvs = self.core.fetch(&prev)?.into_iter().map(|record| record.bytes).collect();
        Ok(RawDeleteRangeResponse { header: None, deleted: deleted_entries.len() as i64, prev_kvs })
    }

    /// Runs a transaction, which may be read-only. The compares and checks are evaluated against the state before the
    /// transaction. The operations of the chosen branch then run, and all their writes share one revision.
    ///
    /// # Errors
    /// [`Error::LeaseNotFound`], [`Error::KeyNotFound`], [`Error::FutureRevision`], [`Error::Compacted`] or
    /// [`Error::Records`]. Where etcd would panic, returns [`Error::EmptyOperation`], [`Error::UnknownSortTarget`] or
    /// [`Error::KeptKeyDeleted`].
    pub fn txn(
        &mut self,
        request: &TxnRequest,
        leases: &mut dyn Leases,
        mode: ResponseMode,
    ) -> Result<RawTxnResponse, Error> {
        let snapshot = self.core.snapshot()?;
        let branch = Branch::choose(&self.core, &snapshot, request, Threads::Two)?;
        branch.check(&snapshot, leases)?;
        let mut needing_previous = Vec::new();
        let mut deletes = 0;
        branch.try_for_each(&mut |op| {
            match op {
                Op::Put(request) if txn::needs_previous_record(request) => {
                    needing_previous.push(*request)
                }
                Op::Delete(request) => {
                    let keys = KeyRange::new(&request.key, &request.range_end);
                    deletes += snapshot.tree.count(keys, snapshot.current);
                }
                _ => {}
            }
            Ok(())
        })?;
        let previous = write::prefetch(&self.core, &snapshot.tree, needing_previous.into_iter())?;
        drop(snapshot);
        let wants_response = mode == ResponseMode::Full;
        let parts = self
            .write(leases, previous, deletes, |write| write.run_branch(&branch, wants_response));
        let responses = txn::build_responses(&self.core, parts)?;
        Ok(RawTxnResponse { header: None, succeeded: branch.succeeded, responses })
    }

    /// Deletes these keys in byte order and in one revision, because a lease was revoked. Returns how many of them
    /// existed.
    pub fn delete_keys(&mut self, keys: &[Bytes], leases: &mut dyn Leases) -> i64 {
        let mut keys: Vec<&Bytes> = keys.iter().collect();
        keys.sort_unstable();
        self.write(leases, PreviousRecords::default(), keys.len(), |write| {
            keys.iter().map(|key| write.delete(KeyRange::One(key)).len() as i64).sum()
        })
    }

    /// Makes the revisions below `revision` unreadable. This takes O(1). [`Store::sweep`] removes their records later.
    ///
    /// The returned job computes the hash that etcd stores for each compaction. Run the job soon, on a thread that may
    /// read storage, because sweeping is blocked until the job has run or has been dropped.
    ///
    /// # Errors
    /// [`Error::Compacted`] if `revision` is not above the compact revision, [`Error::FutureRevision`] if it is above
    /// the current revision.
    pub fn compact(&mut self, revision: i64) -> Result<HashJob, Error> {
        self.compaction.schedule(revision)
    }

    /// Runs one step of pruning the history below the compact revision. A step processes about `budget` keys and
    /// revisions at most, so that it stays short. Does nothing while a reader or a [`HashJob`] still reads below the
    /// compact revision.
    ///
    /// Returns None if there is nothing to do now. Otherwise call this again until `finished` is the compact revision.
    pub fn sweep(&mut self, budget: usize) -> Option<Sweep> {
        self.sweep_to(i64::MAX, budget)
    }

    /// Like [`Self::sweep`], but defers compactions after the one at `limit`. The limit must never decrease.
    pub fn sweep_to(&mut self, limit: i64, budget: usize) -> Option<Sweep> {
        self.compaction.sweep(limit, budget)
    }

    /// Returns the changes since the last call, in order, for storage.
    pub fn take_changes(&mut self) -> Changes {
        let records = self.records_since(self.changes_cursor);
        let next = Revision::start_of(self.current_revision() + 1);
        let first = records.first().map_or(next, |(revision, _)| *revision);
        assert_eq!(first, self.changes_cursor, "a record left memory before storage got it");
        self.changes_cursor = next;
        Changes { records, scheduled: self.compaction.take_scheduled() }
    }

    /// Returns the records that were written since the last call, for the watch hub: whole revisions, in order.
    ///
    /// # Panics
    /// If any of these records has already been evicted from memory, because watchers would miss it.
    pub fn take_events(&mut self) -> Vec<(Revision, Record)> {
        let events = self.records_since(self.events_cursor);
        let next = Revision::start_of(self.current_revision() + 1);
        let first = events.first().map_or(next, |(revision, _)| *revision);
        assert!(first == self.events_cursor, "records were flushed before the watch hub saw them");
        let last = events.last().map_or(first.main - 1, |(revision, _)| revision.main);
        assert_eq!(last + 1, next.main, "the events end at the current revision");
        self.events_cursor = next;
        events
    }

    /// Evicts the records up to and including `last_flushed` from the memory table. Call this once they are in storage.
    /// Dropping the result frees them.
    ///
    /// # Panics
    /// If [`Store::take_changes`] has not yet returned those records.
    pub fn evict_flushed(&mut self, last_flushed: Revision) -> FlushedRecords {
        assert!(last_flushed < self.changes_cursor, "only what was taken can have been flushed");
        let memory = &mut self.core.shared.write().memory;
        let flushed = memory.take_until(last_flushed);
        self.core.memory_bytes.store(memory.bytes(), Ordering::Release);
        flushed
    }

    /// Bytes of the memory table.
    pub fn memory_bytes(&self) -> usize {
        self.core.memory_bytes.load(Ordering::Acquire)
    }

    /// Whether the last scheduled compaction has finished.
    #[cfg(test)]
    pub(crate) fn compaction_is_complete(&self) -> bool {
        self.compaction.is_complete()
    }

    fn count(&self, keys: KeyRange<'_>) -> usize {
        let shared = self.core.shared.read();
        shared.tree.count(keys, shared.current)
    }

    fn records_since(&self, from: Revision) -> Vec<(Revision, Record)> {
        let chunks = self.core.shared.read().memory.chunks_from(from);
        let records = chunks.iter().flat_map(|chunk| chunk.iter());
        records.filter(|(revision, _)| *revision >= from).cloned().collect()
    }

    /// Makes one revision from the changes of `run`, or none if it changes nothing.
    ///
    /// If `run` deletes many keys, it works on a copy of the tree, so that readers do not wait for it.
    fn write<T>(
        &mut self,
        leases: &mut dyn Leases,
        previous: PreviousRecords,
        deletes: usize,
        run: impl FnOnce(&mut WriteTxn<'_>) -> T,
    ) -> T {
        let copy = (deletes > DELETE_MAX).then(|| self.core.shared.read().tree.clone());
        if let Some(mut tree) = copy {
            let base_revision = self.current_revision();
            let mut write =
                WriteTxn { tree: &mut tree, leases, previous, base_revision, changes: Vec::new() };
            let result = run(&mut write);
            let new_records = write.changes;
            let shared = &mut *self.core.shared.write();
            assert_eq!(shared.current, base_revision, "the store has only one writer");
            shared.tree = tree;
            self.core.publish(shared, new_records);
            return result;
        }
        let shared = &mut *self.core.shared.write();
        let tree = &mut shared.tree;
        let base_revision = shared.current;
        let mut write = WriteTxn { tree, leases, previous, base_revision, changes: Vec::new() };
        let result = run(&mut write);
        let new_records = write.changes;
        self.core.publish(shared, new_records);
        result
    }
}

impl Core {
    fn publish(&self, shared: &mut Shared, new_records: Vec<(Revision, Record)>) {
        shared.current += i64::from(!new_records.is_empty());
        for (sub, (revision, record)) in (0..).zip(new_records) {
            assert_eq!(revision, Revision { main: shared.current, sub }, "revisions have no gaps");
            shared.memory.push(revision, record);
        }
        self.memory_bytes.store(shared.memory.bytes(), Ordering::Release);
    }
}

/// Collects the index of a store from its records, which may come in any order.
#[derive(Debug, Default)]
pub struct IndexLoader {
    builder: Builder,
    records: u64,
    /// Approximate bytes of memory.
    bytes: usize,
}

impl IndexLoader {
    /// Approximate bytes of memory.
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Number of added records.
    pub const fn records(&self) -> u64 {
        self.records
    }

    /// Adds a record. Each record must be added once.
    ///
    /// # Errors
    /// [`RecordsError`] if the bytes are not a record of this revision.
    pub fn add(&mut self, revision: Revision, record: RawRecord<'_>) -> Result<(), RecordsError> {
        self.records += 1;
        let kv = record.validate(revision)?;
        self.bytes += kv.key.len() + size_of::<Entry>() + size_of::<u32>();
        if record.tombstone {
            self.builder.push(kv.key, Entry::tombstone(revision), 0);
        } else if record.bytes.is_empty() {
            // A restore writes this record to bump the revision. Its key is empty, so no request can find it.
            self.builder.push(&[], Entry::put(revision, revision.main, 1, 0), 0);
        } else {
            let tail = tail_len_from_record(record.bytes.len(), &kv);
            let entry = Entry::put(revision, kv.create_revision, kv.version, tail);
            self.builder.push(kv.key, entry, kv.lease);
        }
        Ok(())
    }
}

/// Loads the records that `read` yields into one `IndexLoader` per scan thread.
fn scan(
    read: impl FnOnce(&mut [&mut VisitPart<'_>]) -> Result<(), RecordsError>,
) -> Result<[IndexLoader; SCAN_THREADS], Error> {
    let mut parts: [(IndexLoader, Result<(), RecordsError>); SCAN_THREADS] =
        std::array::from_fn(|_| (IndexLoader::default(), Ok(())));
    let mut visits = parts.each_mut().map(|(part, added)| {
        move |revision: Revision, record: RawRecord<'_>| {
            *added = part.add(revision, record);
            if added.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        }
    });
    read(&mut visits.each_mut().map(|visit| visit as &mut VisitPart<'_>))?;
    for (_, added) in &mut parts {
        std::mem::replace(added, Ok(()))?;
    }
    Ok(parts.map(|(part, _)| part))
}

/// Readers get clones of the tree, so it must be `Send` and `Sync`.
const _: fn() = || {
    fn shared<T: Send + Sync>() {}
    shared::<Tree>();
    shared::<Reader>();
    shared::<Store>();
};

//! Reads of the store on snapshots of the index. Readers and the writer never wait for each other's disk access.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use etched_proto::etcdserverpb::{RangeRequest, TxnRequest};
use etched_proto::etchedpb::{Size, UsageResponse};
use etched_proto::raw::{RawRangeResponse, RawTxnResponse};
use rustc_hash::FxHashSet;

use crate::changes::{self, Change};
use crate::error::Error;
use crate::hash::{CurrentHash, KvHash};
use crate::index::{Entry, KeyRange, LATEST, Tree};
use crate::index_encoder::IndexEncoder;
use crate::kv::Kv;
use crate::large::{LargeRange, RangeResult};
use crate::pins::RevisionPin;
use crate::range::{self, RangeSize};
use crate::record::{Record, RecordsError, Revision};
use crate::record_sizes::{self, RecordSize};
use crate::response_size::{self, ResponseSize};
use crate::shared::Core;
use crate::stream::RangeStream;
use crate::{txn, usage};

/// The size of a range, as computed from the index. Both fields are 0 for a response without keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RangeMeasurement {
    /// The number of keys in the range, regardless of the limit.
    pub count: usize,
    /// The number of bytes that the response contains, or that must be read to build it.
    pub bytes: usize,
}

/// Maximum number of revisions that [`Reader::safe_compact_revision`] steps back.
const RECREATED_MAX: i64 = 100;

/// Reads the store. It is cheap to clone, and any thread can use it.
#[derive(Debug, Clone)]
pub struct Reader {
    core: Arc<Core>,
}

impl Reader {
    pub(crate) fn new(core: Arc<Core>) -> Self {
        Self { core }
    }

    /// Frees the index of a store that is being replaced, unless a pinned [`LargeRange`] still needs it.
    /// The writer and the watch hub must no longer use the store.
    ///
    /// Reads that are running finish. Later reads fail with [`Error::Released`], and the methods that count or list
    /// keys find none.
    pub fn release_index(&self) {
        self.core.release_index();
    }

    /// Begins to encode the changes up to `through`, all of which must be in storage.
    pub fn encode_index(&self, through: Revision) -> IndexEncoder {
        IndexEncoder::new(Arc::clone(&self.core), through)
    }

    /// Returns the sizes of the records up to and including `through`, in revision order. `count` is the number of such
    /// records that storage held at some earlier point. Returns `None` if the caller must read the records instead, for
    /// example during a compaction.
    pub fn record_sizes(&self, through: Revision, count: usize) -> Option<Vec<RecordSize>> {
        record_sizes::from_index(&self.core, through, count)
    }

    /// Serves a range. Also returns the current revision, which the server puts in the response header.
    ///
    /// # Errors
    /// [`Error::Compacted`], [`Error::FutureRevision`], [`Error::UnknownSortTarget`] (only for a request that
    /// [`check::range`](crate::check::range) refuses), [`Error::Records`].
    pub fn range(&self, request: &RangeRequest) -> Result<(RawRangeResponse, i64), Error> {
        if let Some(response) = self.range_if_small(request, usize::MAX)? {
            return Ok(response);
        }
        let (tree, revision, current, _pin) = self.pin_revision(request)?;
        let selection = range::select(&tree, request, revision, true);
        drop(tree);
        Ok((self.core.range_response(request, selection)?, current))
    }

    /// Like [`Reader::range`], but returns `None` if the range is expensive to select or its records exceed `bytes_max`
    /// bytes.
    ///
    /// # Errors
    /// Same as [`Reader::range`].
    pub fn range_if_small(
        &self,
        request: &RangeRequest,
        bytes_max: usize,
    ) -> Result<Option<(RawRangeResponse, i64)>, Error> {
        let shared = self.core.indexed()?;
        let revision = shared.resolve(request.revision)?;
        let current = shared.current;
        range::check_target(request)?;
        if !range::is_small(&shared.tree, request, revision, current) {
            return Ok(None);
        }
        let selection = range::select(&shared.tree, request, revision, true);
        if selection.bytes() > bytes_max {
            return Ok(None);
        }
        if range::needs_no_values(request) {
            let _pin = self.core.pins.pin(revision);
            drop(shared);
            return Ok(Some((self.core.range_response(request, selection)?, current)));
        }
        let records = self.core.fetch_locked(shared, &selection.revisions(request))?;
        Ok(Some((selection.into_response(request, records)?, current)))
    }

    /// Returns the index, the resolved revision of the request, the current revision, and a pin that prevents pruning.
    fn pin_revision(&self, request: &RangeRequest) -> Result<(Tree, i64, i64, RevisionPin), Error> {
        let shared = self.core.indexed()?;
        let revision = shared.resolve(request.revision)?;
        let current = shared.current;
        range::check_target(request)?;
        Ok((shared.tree.clone(), revision, current, self.core.pins.pin(revision)))
    }

    /// Like [`Reader::range`] for responses up to about `bytes_max` bytes. A larger one can be read window by window if
    /// it is in key order. Also returns the current revision.
    ///
    /// # Errors
    /// Same as [`Reader::range`].
    pub fn range_bounded(
        &self,
        request: &RangeRequest,
        bytes_max: usize,
    ) -> Result<(RangeResult, i64), Error> {
        let (tree, revision, current, pin) = self.pin_revision(request)?;
        let measure = if request.count_only {
            RangeSize::default()
        } else {
            range::measure(&tree, request, revision)
        };
        let response = if measure.bytes <= bytes_max {
            let selection = range::select(&tree, request, revision, true);
            drop(tree);
            RangeResult::Complete(self.core.range_response(request, selection)?)
        } else if range::is_key_order(request) {
            let core = Arc::clone(&self.core);
            let measure = measure.with_total_count(&tree, request, revision);
            drop(tree);
            RangeResult::Large(LargeRange::new(core, request.clone(), revision, measure, pin)?)
        } else {
            RangeResult::LargeUnordered
        };
        Ok((response, current))
    }

    /// Measures a range without reading any record.
    ///
    /// # Errors
    /// [`Error::Compacted`], [`Error::FutureRevision`], [`Error::UnknownSortTarget`].
    pub fn measure(&self, request: &RangeRequest) -> Result<RangeMeasurement, Error> {
        let (tree, revision, ..) = self.pin_revision(request)?;
        let size = range::measure(&tree, request, revision);
        let count =
            if size.keys == 0 { 0 } else { size.with_total_count(&tree, request, revision).count };
        Ok(RangeMeasurement { count, bytes: size.bytes })
    }

    /// Serves a range in chunks of about `max_request_bytes`. Chunks are sized as in etcd. The first chunk has 10 keys.
    /// The key count doubles after a chunk smaller than half of `max_request_bytes`, and halves after a chunk larger
    /// than twice that size.
    ///
    /// # Errors
    /// [`Error::Compacted`], [`Error::FutureRevision`].
    pub fn range_stream(
        &self,
        request: &RangeRequest,
        max_request_bytes: usize,
    ) -> Result<RangeStream, Error> {
        RangeStream::new(&self.core, request, max_request_bytes)
    }

    /// Makes a stream read its next chunks from this store, which has replaced the one that it began in.
    pub fn adopt_stream(&self, stream: &mut RangeStream) {
        stream.move_to(&self.core);
    }

    /// Like [`Self::adopt_stream`]. The range is [unpinned](LargeRange::unpin).
    pub fn adopt_range(&self, range: &mut LargeRange) {
        range.move_to(Arc::clone(&self.core));
    }

    /// Serves a transaction for which [`check::is_read_only`](crate::check::is_read_only) is true, at one revision.
    /// Also returns that revision.
    ///
    /// # Errors
    /// The errors of [`Reader::range`], plus [`Error::EmptyOperation`] if the transaction contains an operation other
    /// than a range.
    pub fn txn_read_only(&self, request: &TxnRequest) -> Result<(RawTxnResponse, i64), Error> {
        let snapshot = self.core.snapshot()?;
        Ok((txn::read_only(&self.core, &snapshot, request)?, snapshot.current))
    }

    /// Like [`Reader::txn_read_only`], but returns `None` if the transaction is expensive or needs more than
    /// `bytes_max` bytes of records.
    ///
    /// # Errors
    /// Same as [`Reader::txn_read_only`].
    pub fn txn_if_small(
        &self,
        request: &TxnRequest,
        bytes_max: usize,
    ) -> Result<Option<(RawTxnResponse, i64)>, Error> {
        let snapshot = self.core.snapshot()?;
        if !txn::is_small(&snapshot, request, bytes_max) {
            return Ok(None);
        }
        Ok(Some((txn::read_only(&self.core, &snapshot, request)?, snapshot.current)))
    }

    /// Measures the records that the transaction's response would need if it ran now. Stops counting once their
    /// size exceeds `bytes_max`. Records are read only to evaluate compares.
    ///
    /// # Errors
    /// [`Error::Records`].
    pub fn txn_response_size(
        &self,
        request: &TxnRequest,
        bytes_max: usize,
    ) -> Result<ResponseSize, Error> {
        let snapshot = self.core.snapshot()?;
        response_size::txn_response_size(&self.core, &snapshot, request, bytes_max)
    }

    /// The hash that etcd returns for HashKV at `revision` (0: the current revision), and the current revision.
    ///
    /// If there was a compaction at this revision and its hash is stored, returns the stored hash, even after later
    /// compactions. A negative revision gives the hash of no records.
    ///
    /// # Errors
    /// [`Error::Compacted`], [`Error::FutureRevision`], [`Error::Records`].
    pub fn hash_kv(&self, revision: i64) -> Result<(KvHash, i64), Error> {
        let hash = self.hash_kv_while(revision, &|| true)?;
        Ok(hash.expect("the hash is never cancelled"))
    }

    /// The stored hash of the compaction at `revision`, and the current revision. Reads no record.
    pub fn cached_hash(&self, revision: i64) -> Option<(KvHash, i64)> {
        self.core.cached_hash(revision)
    }

    /// Like [`Reader::hash_kv`], but calls `should_continue` periodically, and returns `None` if that returns false.
    ///
    /// # Errors
    /// Same as [`Reader::hash_kv`].
    pub fn hash_kv_while(
        &self,
        revision: i64,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<Option<(KvHash, i64)>, Error> {
        self.core.hash_kv(revision, should_continue)
    }

    /// Computes the hash at the current revision. Unlike HashKV at revision 0 after a compaction, this never returns a
    /// stored hash. Calls `should_continue` periodically, and returns `None` if that returns false.
    ///
    /// # Errors
    /// [`Error::Records`].
    pub fn hash_now(
        &self,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<Option<CurrentHash>, Error> {
        self.core.hash_now(should_continue)
    }

    /// Returns the stored hashes of the last 10 compactions at most, oldest first. Compactions that left no live key
    /// are omitted. For such a compaction, etcd computes one hash while the compaction is running and another
    /// afterwards, so healthy members can differ.
    pub fn compaction_hashes(&self) -> Vec<KvHash> {
        self.core.hashes.lock().comparable()
    }

    /// Revision of the last write, or 1 for a new store.
    pub fn current_revision(&self) -> i64 {
        self.core.shared.read().current
    }

    /// The revision of the last compaction, or -1 if there was none.
    pub fn compact_revision(&self) -> i64 {
        self.core.shared.read().compact_revision
    }

    /// Number of keys that exist now.
    pub fn key_count(&self) -> usize {
        self.core.shared.read().tree.live_keys()
    }

    /// The uncompressed size of the keys of all records that no compaction has removed. The index holds each key once,
    /// but building the index at startup needs the key of each record.
    pub fn key_bytes(&self) -> usize {
        self.core.shared.read().tree.key_bytes()
    }

    /// Lists the `limit` largest keys and prefixes below `prefix`. Also returns the current revision.
    ///
    /// # Errors
    /// [`Error::Released`].
    pub fn usage(&self, prefix: &[u8], limit: usize) -> Result<(UsageResponse, i64), Error> {
        let snapshot = self.core.snapshot()?;
        Ok((usage::list(&snapshot.tree, prefix, limit), snapshot.current))
    }

    /// The size of all keys with `prefix`. This takes logarithmic time.
    pub fn prefix_size(&self, prefix: &[u8]) -> Size {
        usage::total(&self.core.shared.read().tree, prefix)
    }

    /// The length of `key` and its value, or 0 if it does not exist.
    pub fn current_bytes(&self, key: &[u8]) -> usize {
        let entry = self.core.shared.read().tree.at(key, LATEST);
        entry.map_or(0, |entry| key.len() + entry.value_bytes())
    }

    /// The revision of the current value of `key`, if it exists.
    pub fn last_put(&self, key: &[u8]) -> Option<Revision> {
        self.core.shared.read().tree.at(key, LATEST).map(Entry::revision)
    }

    /// Number of live keys in a range. `range_end` has the same meaning as in a request.
    pub fn count(&self, key: &[u8], range_end: &[u8]) -> usize {
        let shared = self.core.shared.read();
        shared.tree.count(KeyRange::new(key, range_end), shared.current)
    }

    /// Calls `visit` for each key in a range that exists now, in order.
    pub fn visit_keys(&self, key: &[u8], range_end: &[u8], mut visit: impl FnMut(&[u8])) {
        let (tree, current) = {
            let shared = self.core.shared.read();
            (shared.tree.clone(), shared.current)
        };
        tree.visit(KeyRange::new(key, range_end), current, |key, _| {
            visit(key);
            ControlFlow::Continue(())
        });
    }

    /// Bytes of the memory table. This takes no lock.
    pub fn memory_bytes(&self) -> usize {
        self.core.memory_bytes.load(Ordering::Acquire)
    }

    /// Calls `visit` for each record whose main revision lies in `from..until`, in order, until it
    /// breaks.
    ///
    /// # Errors
    /// [`Error::Compacted`] if `from` is below the compact revision; [`Error::Records`].
    pub fn events(
        &self,
        from: i64,
        until: i64,
        visit: &mut dyn FnMut(Revision, Record) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let _pin = {
            let shared = self.core.shared.read();
            if from < shared.compact_revision {
                return Err(Error::Compacted);
            }
            self.core.pins.pin(shared.compact_revision)
        };
        let until = Revision::start_of(until);
        Ok(self.core.scan(Revision::start_of(from), until, visit)?)
    }

    /// Returns the newest revision up to `revision` at which etcd can safely compact. If a revision deletes a key and
    /// puts it again, compacting etcd at that revision loses the key. If none of the last [`RECREATED_MAX`] revisions
    /// is safe, returns `revision` itself, because the history must not grow forever.
    ///
    /// # Errors
    /// Same as [`Reader::events`].
    pub fn safe_compact_revision(&self, revision: i64) -> Result<i64, Error> {
        for lower in (revision.saturating_sub(RECREATED_MAX)..=revision).rev() {
            if !self.has_recreated(lower)? {
                return Ok(lower);
            }
        }
        Ok(revision)
    }

    /// Whether this revision deletes a key and puts it again.
    fn has_recreated(&self, revision: i64) -> Result<bool, Error> {
        // Collect the puts rather than the deletions: a revision has few puts, but may delete every key.
        let mut put = FxHashSet::default();
        self.visit_changed_keys(revision, &mut |key, deleted| {
            if deleted {
                put.remove(&key);
            } else {
                put.insert(key);
            }
        })?;
        let mut recreated = false;
        if !put.is_empty() {
            self.visit_changed_keys(revision, &mut |key, deleted| {
                recreated |= deleted && put.contains(&key)
            })?;
        }
        Ok(recreated)
    }

    /// Calls `visit` for each change in `revision`, with the key and whether the change is a deletion.
    fn visit_changed_keys(
        &self,
        revision: i64,
        visit: &mut dyn FnMut(Bytes, bool),
    ) -> Result<(), Error> {
        let mut damaged = None;
        self.events(revision, revision.saturating_add(1), &mut |at, record| {
            match Kv::from_record(at, &record.bytes) {
                Ok(kv) => visit(record.bytes.slice_ref(kv.key), record.tombstone),
                Err(error) => damaged = Some(error),
            }
            if damaged.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        damaged.map_or(Ok(()), |error| Err(error.into()))
    }

    /// Like [`Records::is_cold`](crate::Records::is_cold).
    pub fn is_cold(&self) -> bool {
        self.core.records.is_cold()
    }

    /// Returns the revision of the record visible for `key` at `revision`, but only if it must be read from storage.
    pub fn stored_revision(&self, key: &[u8], revision: i64) -> Option<Revision> {
        let shared = self.core.shared.read();
        let found = shared.tree.at(key, shared.resolve(revision).ok()?)?.revision();
        shared.memory.get(found).is_none().then_some(found)
    }

    /// Like [`Records::prefetch`](crate::Records::prefetch).
    pub fn prefetch(&self, revisions: &[Revision]) {
        self.core.records.prefetch(revisions);
    }

    /// The encoded `mvccpb.KeyValue` of `key` at `revision`. None if the key did not exist.
    ///
    /// # Errors
    /// [`Error::Compacted`], [`Error::FutureRevision`], [`Error::Records`].
    pub fn kv_at(&self, key: &[u8], revision: i64) -> Result<Option<Bytes>, Error> {
        let shared = self.core.indexed()?;
        if revision < shared.compact_revision {
            return Err(Error::Compacted);
        }
        if revision > shared.current {
            return Err(Error::FutureRevision);
        }
        let Some(entry) = shared.tree.at(key, revision) else { return Ok(None) };
        let records = self.core.fetch_locked(shared, &[entry.revision()])?;
        Ok(records.into_iter().next().map(|record| record.bytes))
    }

    /// The length of the result of [`Reader::kv_at`], computed from the index. None also if that call would fail.
    pub fn kv_len_at(&self, key: &[u8], revision: i64) -> Option<usize> {
        let shared = self.core.indexed().ok()?;
        let is_kept = (shared.compact_revision..=shared.current).contains(&revision);
        let entry = shared.tree.at(key, revision).filter(|_| is_kept)?;
        Some(range::key_only(key, entry).encoded_len() + entry.tail() as usize)
    }

    /// Returns the changes of a range of keys in the main revisions `revisions`, in no particular order. Each key and
    /// each change uses up one of `steps`, and the result is `None` if these run out. Changes may be missing if there
    /// was a compaction.
    pub fn find_changes(
        &self,
        key: &[u8],
        range_end: &[u8],
        revisions: Range<i64>,
        steps: &mut usize,
    ) -> Option<Vec<Change>> {
        changes::find(&self.core, KeyRange::new(key, range_end), revisions, steps)
    }

    /// Reads the records of changes that [`Self::find_changes`] has returned. `revisions` must be ascending. Skips the
    /// records that a compaction has removed since.
    ///
    /// # Errors
    /// [`RecordsError`] if the disk fails.
    pub fn records_at(
        &self,
        revisions: &[Revision],
    ) -> Result<Vec<(Revision, Record)>, RecordsError> {
        changes::read(&self.core, revisions)
    }

    /// Calls `visit` for each record whose main revision lies in `from..until`, in order, until it breaks. Records may
    /// be missing if there was a compaction, so check [`Self::compact_revision`] afterwards.
    ///
    /// # Errors
    /// [`RecordsError`] if the disk fails.
    pub fn scan(
        &self,
        from: i64,
        until: i64,
        visit: &mut dyn FnMut(Revision, Record) -> ControlFlow<()>,
    ) -> Result<(), RecordsError> {
        let _pin = self.core.pins.pin(from);
        self.core.scan(Revision::start_of(from), Revision::start_of(until), visit)
    }
}

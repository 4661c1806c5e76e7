//! The interface by which the hub reads old events from the store.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use etched_mvcc::{Change, Error, Reader, Record, RecordsError, Revision};

/// Reads old events and values for unsynced watchers and for `prev_kv`.
///
/// The catch-up thread calls this trait without holding the hub's lock. [`Hub::notify`](super::Hub::notify) may call
/// [`EventStore::kv_at`] with the lock held, so an implementation must not call the hub. The store must already contain
/// every record that the hub has been notified of.
pub trait EventStore: Send + Sync {
    /// The last compacted revision; 0 or less when there was none.
    ///
    /// The compact revision advances before any record is removed. A scan is therefore complete if the compact
    /// revision, read after the scan, is not above the scan's first revision.
    fn compact_revision(&self) -> i64;

    /// Calls `visit` for each record whose main revision lies in `from..until`, in order, until `visit` breaks. This
    /// includes the records at the compact revision itself, even deletions.
    ///
    /// `visit` never calls back into this store.
    ///
    /// # Errors
    /// [`RecordsError`] if the disk fails.
    fn scan(
        &self,
        from: i64,
        until: i64,
        visit: &mut dyn FnMut(Revision, Record) -> ControlFlow<()>,
    ) -> Result<(), RecordsError>;

    /// The encoded `mvccpb.KeyValue` of `key` at the main revision `revision`. None if the key did not exist then, or
    /// if this revision is compacted.
    ///
    /// # Errors
    /// [`RecordsError`] if the disk fails.
    fn kv_at(&self, key: &[u8], revision: i64) -> Result<Option<Bytes>, RecordsError>;

    /// The length of the result of [`EventStore::kv_at`].
    ///
    /// # Errors
    /// [`RecordsError`] if the disk fails.
    fn kv_len_at(&self, key: &[u8], revision: i64) -> Result<Option<usize>, RecordsError> {
        Ok(self.kv_at(key, revision)?.map(|kv| kv.len()))
    }

    /// Whether [`EventStore::kv_at`] is likely to wait for a disk.
    fn is_cold(&self) -> bool {
        false
    }

    /// Prefetches the values for upcoming calls to [`EventStore::kv_at`] with these arguments.
    fn prefetch(&self, _values: &[(&[u8], i64)]) {}

    /// The store's key index. Without one, all events are found with [`EventStore::scan`].
    fn key_index(&self) -> Option<&dyn KeyIndex> {
        None
    }
}

/// Finds the events of given keys without reading the others. As with [`EventStore::scan`], the results are complete
/// if the compact revision, read afterwards, is not above their first revision.
pub trait KeyIndex {
    /// See [`Reader::find_changes`].
    fn find(
        &self,
        key: &[u8],
        range_end: &[u8],
        revisions: Range<i64>,
        steps: &mut usize,
    ) -> Option<Vec<Change>>;

    /// See [`Reader::records_at`].
    ///
    /// # Errors
    /// [`RecordsError`] if the disk fails.
    fn read(&self, revisions: &[Revision]) -> Result<Vec<(Revision, Record)>, RecordsError>;
}

impl KeyIndex for Reader {
    fn find(
        &self,
        key: &[u8],
        range_end: &[u8],
        revisions: Range<i64>,
        steps: &mut usize,
    ) -> Option<Vec<Change>> {
        self.find_changes(key, range_end, revisions, steps)
    }

    fn read(&self, revisions: &[Revision]) -> Result<Vec<(Revision, Record)>, RecordsError> {
        self.records_at(revisions)
    }
}

impl EventStore for Reader {
    fn key_index(&self) -> Option<&dyn KeyIndex> {
        Some(self)
    }

    fn kv_len_at(&self, key: &[u8], revision: i64) -> Result<Option<usize>, RecordsError> {
        Ok(self.kv_len_at(key, revision))
    }

    fn is_cold(&self) -> bool {
        self.is_cold()
    }

    fn prefetch(&self, values: &[(&[u8], i64)]) {
        let stored =
            values.iter().filter_map(|(key, revision)| self.stored_revision(key, *revision));
        self.prefetch(&stored.collect::<Vec<_>>());
    }

    fn compact_revision(&self) -> i64 {
        self.compact_revision()
    }

    /// This also works below the compact revision, because the hub checks that revision afterwards.
    fn scan(
        &self,
        from: i64,
        until: i64,
        visit: &mut dyn FnMut(Revision, Record) -> ControlFlow<()>,
    ) -> Result<(), RecordsError> {
        self.scan(from, until, visit)
    }

    fn kv_at(&self, key: &[u8], revision: i64) -> Result<Option<Bytes>, RecordsError> {
        match self.kv_at(key, revision) {
            Ok(found) => Ok(found),
            Err(Error::Records(error)) => Err(error),
            // The revision is compacted or in the future. The hub treats both in the same way.
            Err(_) => Ok(None),
        }
    }
}

//! Records, the revisions that identify them, and the trait for reading them from storage.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

/// Identifies one change by the store revision and the position within that revision.
///
/// A new store is at main revision 1, and the first write creates revision 2. All changes of a transaction share
/// `main`, and `sub` numbers them from 0 in execution order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Revision {
    /// The store revision that this change created.
    pub main: i64,
    /// Position among the changes of that revision.
    pub sub: i64,
}

impl Revision {
    /// The highest main revision that a store accepts when it is opened. A million writes per second would take 146,000
    /// years to reach it. An `i64` has as much headroom again, so revisions and revision counters cannot overflow.
    pub const MAIN_MAX: i64 = 1 << 62;
    /// The highest `sub`, because the index stores 32 bits of it.
    pub const SUB_MAX: i64 = u32::MAX as i64;

    /// Whether a store may have a change with this revision.
    pub const fn is_possible(self) -> bool {
        0 <= self.main && self.main <= Self::MAIN_MAX && 0 <= self.sub && self.sub <= Self::SUB_MAX
    }

    /// Returns the first position in revision `main`.
    pub const fn start_of(main: i64) -> Self {
        Self { main, sub: 0 }
    }
}

/// The stored record of a [`Revision`]. Its bytes are the same as in etcd's bucket `key`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// Whether this is a deletion. Then `bytes` has only the field `key`.
    pub tombstone: bool,
    /// An encoded `mvccpb.KeyValue`.
    pub bytes: Bytes,
}

impl Record {
    /// The same record, with borrowed bytes.
    pub fn raw(&self) -> RawRecord<'_> {
        RawRecord { tombstone: self.tombstone, bytes: &self.bytes }
    }
}

/// A [`Record`] with borrowed bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RawRecord<'a> {
    /// As in [`Record::tombstone`].
    pub tombstone: bool,
    /// As in [`Record::bytes`].
    pub bytes: &'a [u8],
}

impl RawRecord<'_> {
    /// The same record, with a copy of the bytes.
    pub fn copied(self) -> Record {
        Record { tombstone: self.tombstone, bytes: Bytes::copy_from_slice(self.bytes) }
    }
}

/// A callback that [`Records::scan_all`] calls for each record in one part of the scan. If any callback breaks, the
/// whole scan stops.
pub type VisitPart<'a> = dyn FnMut(Revision, RawRecord<'_>) -> ControlFlow<()> + Send + 'a;

/// Reads records that are not in the memory table any more.
pub trait Records: Send + Sync {
    /// Returns the record at `revision`, or `None` if there is none.
    ///
    /// # Errors
    /// [`RecordsError`] if the disk fails or a checksum does not match.
    fn get(&self, revision: Revision) -> Result<Option<Record>, RecordsError>;

    /// Looks up many records at once, and appends one result per revision to `found`, in the same order.
    ///
    /// Range requests use this. An implementation should override it if each look-up has a fixed cost, such as opening
    /// a snapshot.
    ///
    /// # Errors
    /// [`RecordsError`] if the disk fails or a checksum does not match.
    fn get_many(
        &self,
        revisions: &[Revision],
        found: &mut Vec<Option<Record>>,
    ) -> Result<(), RecordsError> {
        for &revision in revisions {
            found.push(self.get(revision)?);
        }
        Ok(())
    }

    /// Looks up `revisions`, which are in ascending order. Calls `visit` with the index and the bytes of each record
    /// that exists, in the same order.
    ///
    /// Large responses use this method. An implementation should override it if reading adjacent records together is
    /// faster than reading them one by one.
    ///
    /// # Errors
    /// [`RecordsError`] if the disk fails or a checksum does not match.
    fn visit_sorted(
        &self,
        revisions: &[Revision],
        visit: &mut dyn FnMut(usize, &[u8]),
    ) -> Result<(), RecordsError> {
        for (position, &revision) in revisions.iter().enumerate() {
            if let Some(record) = self.get(revision)? {
                visit(position, &record.bytes);
            }
        }
        Ok(())
    }

    /// Returns whether reads are currently missing the cache, so that [`prefetch`](Self::prefetch) is worth its cost.
    fn is_cold(&self) -> bool {
        false
    }

    /// Loads these records into the cache, so that subsequent reads are fast. Records that do not exist are skipped.
    fn prefetch(&self, _revisions: &[Revision]) {}

    /// Returns a snapshot that later removals do not affect, or `None` if the implementation cannot provide one.
    fn snapshot(&self) -> Option<Arc<dyn Records>> {
        None
    }

    /// The largest gap between revisions that [`visit_sorted`](Self::visit_sorted) scans across, at least 1. Revisions
    /// that are further apart cost one lookup each.
    fn scan_gap_max(&self) -> i64 {
        1
    }

    /// Calls `visit` for every record in `from..until`, in order, until it breaks.
    ///
    /// # Errors
    /// [`RecordsError`] if the disk fails or a checksum does not match.
    fn scan(
        &self,
        from: Revision,
        until: Revision,
        visit: &mut dyn FnMut(Revision, RawRecord<'_>) -> ControlFlow<()>,
    ) -> Result<(), RecordsError>;

    /// Passes every record to one of `parts`, which must not be empty. Each part receives runs of records in any order,
    /// but the records within a run are ascending. Each part may run on a separate thread.
    ///
    /// Used at startup. An implementation should override this method if it supports concurrent reads.
    ///
    /// # Errors
    /// [`RecordsError`] if the disk fails, a checksum does not match or a record is missing.
    fn scan_all(&self, parts: &mut [&mut VisitPart<'_>]) -> Result<(), RecordsError> {
        let end = Revision { main: i64::MAX, sub: i64::MAX };
        self.scan(Revision::default(), end, &mut parts[0])
    }

    /// Calls `work` on this thread and, if possible, on a second thread at the same time. Returns when all calls have
    /// returned. `work` takes its tasks from a shared queue, so the result is the same with one call or two.
    ///
    /// The store starts no threads itself. It uses this method to build its index and to evaluate large compares.
    fn run_in_parallel(&self, work: &(dyn Fn() + Sync)) {
        work();
    }
}

/// The error of an implementation of [`Records`]. The text is one line for the operator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RecordsError(pub String);

//! Progress reporting for long-running operations.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use etched_mvcc::{RawRecord, Record, Records, RecordsError, Revision, VisitPart};
use etched_storage::Storage;

/// Completed and total work, in arbitrary units.
#[derive(Debug, Default)]
pub struct Progress {
    done: AtomicU64,
    total: AtomicU64,
}

impl Progress {
    /// Returns the completed and total work. A total of 0 means unknown.
    pub fn now(&self) -> (u64, u64) {
        (self.done.load(Ordering::Relaxed), self.total.load(Ordering::Relaxed))
    }

    /// Sets the completed and total work.
    pub fn set(&self, done: u64, total: u64) {
        self.done.store(done, Ordering::Relaxed);
        self.total.store(total, Ordering::Relaxed);
    }

    /// Adds to the completed work.
    pub fn add(&self, amount: u64) {
        self.done.fetch_add(amount, Ordering::Relaxed);
    }
}

/// A storage wrapper that reports scanned records as progress.
pub struct StorageWithProgress {
    pub storage: Arc<Storage>,
    pub progress: Arc<Progress>,
}

impl Records for StorageWithProgress {
    fn get(&self, revision: Revision) -> Result<Option<Record>, RecordsError> {
        Records::get(&*self.storage, revision)
    }

    fn scan(
        &self,
        from: Revision,
        until: Revision,
        visit: &mut dyn FnMut(Revision, RawRecord<'_>) -> ControlFlow<()>,
    ) -> Result<(), RecordsError> {
        Records::scan(&*self.storage, from, until, &mut |revision, record| {
            self.progress.add(1);
            visit(revision, record)
        })
    }

    fn run_in_parallel(&self, work: &(dyn Fn() + Sync)) {
        self.storage.run_in_parallel(work);
    }

    fn scan_all(&self, parts: &mut [&mut VisitPart<'_>]) -> Result<(), RecordsError> {
        let counted = |part| {
            let part: &mut VisitPart<'_> = part;
            move |revision: Revision, record: RawRecord<'_>| {
                self.progress.add(1);
                part(revision, record)
            }
        };
        let mut parts: Vec<_> = parts.iter_mut().map(|part| counted(&mut **part)).collect();
        let mut parts: Vec<&mut VisitPart<'_>> =
            parts.iter_mut().map(|part| part as &mut VisitPart<'_>).collect();
        Records::scan_all(&*self.storage, &mut parts)
    }
}

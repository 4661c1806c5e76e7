//! Marks old revisions that are still being read, so that no compaction removes their records.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// The revisions that readers are using. Pruning waits while any pinned revision is below the compact revision.
#[derive(Debug, Default)]
pub(crate) struct Pins(Mutex<BTreeMap<i64, usize>>);

/// Prevents pruning of any record that is visible at its revision.
///
/// The pin must be created under the same lock guard that checked the revision. The writer checks for pins while it
/// holds that lock exclusively.
#[derive(Debug)]
pub(crate) struct RevisionPin {
    pins: Arc<Pins>,
    revision: i64,
}

impl Pins {
    pub(crate) fn pin(self: &Arc<Self>, revision: i64) -> RevisionPin {
        *self.0.lock().entry(revision).or_insert(0) += 1;
        RevisionPin { pins: Arc::clone(self), revision }
    }

    /// The lowest revision that is being read.
    pub(crate) fn lowest(&self) -> Option<i64> {
        self.0.lock().keys().next().copied()
    }
}

impl Drop for RevisionPin {
    fn drop(&mut self) {
        let mut pins = self.pins.0.lock();
        let count = pins.get_mut(&self.revision).expect("a pin is counted until it is dropped");
        *count -= 1;
        if *count == 0 {
            pins.remove(&self.revision);
        }
    }
}

//! Duration metrics for received snapshots.
//!
//! A member restarts in-process after it receives a snapshot, which resets most of its metrics. The metrics in this
//! module are process-wide, like all of etcd's metrics, so that the restart does not reset them before they are
//! scraped.

use std::sync::LazyLock;
use std::time::Duration;

use prometheus::{Histogram, Registry};

use super::register::{REGISTERED_ONCE, unregistered_histogram};

static SAVE: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Time taken to receive a snapshot and store it on disk.";
    unregistered_histogram("etcd_snap_db_save_total_duration_seconds", help, 0.1, 10)
});
static SYNC: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Time taken by the final, synced commit of a received snapshot.";
    unregistered_histogram("etcd_snap_db_fsync_duration_seconds", help, 0.001, 14)
});

pub(super) fn register(registry: &Registry) {
    for metric in [&*SAVE, &*SYNC] {
        registry.register(Box::new(metric.clone())).expect(REGISTERED_ONCE);
    }
}

/// Records the time from the first byte of a snapshot until it was on disk.
pub fn observe_save(took: Duration) {
    SAVE.observe(took.as_secs_f64());
}

/// Records the duration of the final, synced commit of a received snapshot.
pub fn observe_sync(took: Duration) {
    SYNC.observe(took.as_secs_f64());
}

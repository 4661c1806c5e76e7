//! Reads the whole database file after startup and once a day, to detect damage in data that is otherwise not read.
//!
//! The check pauses between slices. If it finds damage, the member stops, as after any failed read.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use etched_member_metrics::Metrics;

use super::on_thread;
use crate::raft::interface::event::Event;
use crate::raft::interface::handle::RaftHandle;
use crate::state::background::{Threads, Throttle};
use crate::store::database::Store;

/// Time between the end of a check and the next one.
const INTERVAL: Duration = Duration::from_hours(24);
/// Bytes read per slice. Commits are blocked while a slice is being read.
const SLICE_BYTES: usize = 1 << 20;
/// Minimum pause after a slice, which limits the check to 50 MiB per second.
const PAUSE_MIN: Duration = Duration::from_millis(20);

pub(crate) async fn run(
    store: &Arc<Store>,
    raft: &Arc<RaftHandle>,
    metrics: &Arc<Metrics>,
    threads: &Threads,
) {
    let handles = (Arc::clone(metrics), Arc::clone(raft), Arc::clone(store));
    loop {
        let checking =
            on_thread(threads, &handles, |(metrics, raft, store)| check(metrics, raft, store));
        if let Some(Err(error)) = checking.await {
            return raft.inbox.push(Event::unreadable(error.to_string()));
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

fn check(metrics: &Metrics, raft: &RaftHandle, store: &Store) -> etched_storage::Result<()> {
    let mut offset = 0;
    let mut throttle = Throttle::new(&raft.status);
    while !store.flush.is_stopping() {
        throttle.begin_slice();
        let checked = store.storage.check_pages(offset, SLICE_BYTES)?;
        metrics.store_check_progress.set(checked.end as f64 / checked.length.max(1) as f64);
        if checked.end >= checked.length {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            metrics.store_check_completed.set(now.as_secs() as f64);
            break;
        }
        offset = checked.end;
        std::thread::sleep(throttle.next_delay(&raft.status).max(PAUSE_MIN));
    }
    Ok(())
}

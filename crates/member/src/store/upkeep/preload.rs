//! Reads the store's file in order after a start with a cold page cache, as far as that cache can keep it.
//!
//! A list reads records in the order of their keys, and needs one or two operations of the disk for each. A cloud disk
//! delivers the whole file in a fraction of that time. The member serves clients meanwhile.

use std::sync::Arc;
use std::time::Instant;

use super::on_thread;
use crate::state::background::Threads;
use crate::store::state::Store;

/// A smaller store was read whole by the start.
const STORE_BYTES_MIN: u64 = 8 << 20;

pub(crate) async fn run(store: &Arc<Store>, threads: &Threads) {
    if store.storage.view().is_cold() && store.live_bytes() >= STORE_BYTES_MIN {
        on_thread(threads, store, |store| preload(store)).await;
    }
}

fn preload(store: &Store) {
    let began = Instant::now();
    let bytes =
        store.storage.preload(etched_budgets::page_cache_bytes(), || !store.flush.is_stopping());
    tracing::info!(bytes, took = ?began.elapsed(), "read the store's file into the page cache");
}

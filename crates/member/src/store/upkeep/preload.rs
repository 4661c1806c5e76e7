//! Reads the database file sequentially after a start with a cold page cache, up to the size of that cache.
//!
//! A range request reads records in key order, at one or two disk operations per record. A cloud disk delivers the
//! whole file in a fraction of that time. The member serves clients during the preload.

use std::sync::Arc;
use std::time::Instant;

use super::on_thread;
use crate::state::background::Threads;
use crate::store::database::Store;

/// Minimum store size for a preload. A smaller store has already been read in full at startup.
const STORE_BYTES_MIN: u64 = 8 << 20;
/// At or above this mean record size, reading records individually is about as fast as a sequential read.
const LARGE_RECORD_BYTES: u64 = 16 << 10;

pub(crate) async fn run(store: &Arc<Store>, threads: &Threads) {
    if store.storage.view().is_cold() && store.live_bytes() >= STORE_BYTES_MIN {
        on_thread(threads, store, |store| preload(store)).await;
    }
}

fn preload(store: &Store) {
    let began = Instant::now();
    let cache_bytes = etched_system::page_cache_bytes();
    if !is_useful(store.live_bytes(), store.storage.view().counts().records, cache_bytes) {
        return;
    }
    let bytes = store.storage.preload(cache_bytes, || !store.flush.is_stopping());
    tracing::info!(bytes, took = ?began.elapsed(), "read the database file into the page cache");
}

/// Returns whether preloading helps. If records are large, preloading only part of the file would compete with range
/// reads for the disk, and evict pages that are in use.
const fn is_useful(store_bytes: u64, records: u64, cache_bytes: u64) -> bool {
    store_bytes <= cache_bytes || store_bytes / LARGE_RECORD_BYTES < records
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_larger_than_the_cache_is_preloaded_only_if_records_are_small() {
        assert!(is_useful(30 << 30, 500_000, 40 << 30));
        assert!(is_useful(30 << 30, 5_000_000, 16 << 30));
        assert!(!is_useful(30 << 30, 500_000, 16 << 30));
    }
}

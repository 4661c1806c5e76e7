//! Saves the key index of a large store, and saves it again after substantial changes.
//!
//! The index only speeds up startup, so it yields to a defragmentation, and is dropped near the quota or on a full
//! disk.

use std::sync::Arc;
use std::time::Duration;

use etched_mvcc::Reader;
use etched_storage::{IndexStatus, IndexWriter};

use super::on_thread;
use crate::raft::interface::handle::RaftHandle;
use crate::state::background::{Threads, Throttle};
use crate::state::clock::{self, JobTicker};
use crate::store::database::Store;

/// Minimum store size for saving an index. A smaller store is read in full at startup, which is fast enough. An
/// existing index is kept down to half this size.
const STORE_BYTES_MIN: u64 = 256 << 20;
/// The index is saved again when the changed bytes reach the store's size divided by this.
const CHANGED_BYTES_DIVISOR: u64 = 16;
/// Startup has to read all records that changed since the index was saved. The index is therefore also saved once the
/// changed bytes reach this multiple of the index's size, or [`STORE_BYTES_MIN`] if that is more.
const CHANGED_BYTES_FACTOR: u64 = 16;
/// An index is discarded if it exceeds the store's size divided by this, as it does with long keys and short values.
const INDEX_BYTES_DIVISOR: u64 = 4;
/// No index is kept while the free quota is below the quota divided by this.
const FREE_QUOTA_DIVISOR: u64 = 10;
/// Typical size of one key change in the saved index, in bytes.
const CHANGE_BYTES: u64 = 32;
/// Chosen so that a block and its row header fill 16 pages.
const BLOCK_BYTES: usize = (64 << 10) - 32;
/// Number of blocks per commit. Writing them takes a few milliseconds.
const STEP_BLOCKS: usize = 8;
/// The pause after a save.
const SAVE_COOLDOWN: Duration = Duration::from_secs(10);
/// Delay after a save was abandoned. The delay is repeated until the store changes or more disk space is available.
const RETRY_INTERVAL: Duration = Duration::from_mins(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Job {
    Save,
    Discard,
}

/// Returns the job that is due for a store with `store_bytes` bytes and `records` records. `fits` returns whether there
/// is space for a given number of additional bytes.
fn due_job(
    index: IndexStatus,
    store_bytes: u64,
    records: u64,
    fits: impl Fn(u64) -> bool,
) -> Option<Job> {
    let discard = (index.bytes > 0).then_some(Job::Discard);
    let changed_max = (store_bytes / CHANGED_BYTES_DIVISOR)
        .min(STORE_BYTES_MIN.max(CHANGED_BYTES_FACTOR * index.bytes));
    match index.changed_bytes {
        Some(_) if store_bytes < STORE_BYTES_MIN / 2 || !fits(0) => discard,
        Some(changed) if changed < changed_max => None,
        None if store_bytes < STORE_BYTES_MIN => discard,
        _ if fits(index.bytes.max(CHANGE_BYTES * records)) => Some(Job::Save),
        _ => discard,
    }
}

pub(crate) async fn run(
    ticker: JobTicker,
    store: &Arc<Store>,
    reader: &Reader,
    raft: &Arc<RaftHandle>,
    threads: &Threads,
) {
    let mut has_given_up = false;
    loop {
        tokio::time::sleep_until(ticker.next_tick()).await;
        // A compaction would make a new index stale at once.
        if store.flush.is_removing() || must_yield(store) {
            continue;
        }
        let index = store.storage.index_status();
        let store_bytes = store_bytes(store);
        let records = store.storage.view().counts().records;
        let fits = |bytes| has_space_for(store, bytes);
        let Some(job) = due_job(index, store_bytes, records, fits) else { continue };
        let reader = reader.clone();
        let raft = Arc::clone(raft);
        let throttled = move |store: &Arc<Store>| {
            let mut throttle = Throttle::new(&raft.status);
            run_job(store, &reader, job, BLOCK_BYTES, &mut || throttle.pause(&raft.status))
        };
        match on_thread(threads, store, throttled).await {
            Some(Ok(true)) => {
                has_given_up = false;
                tokio::time::sleep(SAVE_COOLDOWN).await;
                continue;
            }
            // If the file is damaged, the flusher stops the member.
            Some(Err(error)) => tracing::warn!(error = %error, "failed to save the key index"),
            Some(Ok(false)) if !std::mem::replace(&mut has_given_up, true) => {
                tracing::info!(
                    "the key index is not saved, because it is too large for the database, its quota or its disk; the \
                     next start will read all records"
                );
            }
            _ => {}
        }
        let stored = store.storage.applied();
        let available = store.storage.available_bytes();
        let enough = available.saturating_add(store_bytes / CHANGED_BYTES_DIVISOR);
        loop {
            tokio::time::sleep(RETRY_INTERVAL).await;
            if store.storage.applied() != stored || store.storage.available_bytes() > enough {
                break;
            }
        }
    }
}

fn store_bytes(store: &Store) -> u64 {
    store.file_sizes.measured().live_bytes
}

/// Returns whether `bytes` more bytes fit while leaving part of the quota free, so that a saved index does not trigger
/// the NOSPACE alarm.
fn has_space_for(store: &Store, bytes: u64) -> bool {
    let reserve = store.quota_bytes.unwrap_or_default() / FREE_QUOTA_DIVISOR;
    !store.is_near_quota(bytes + reserve) && !store.disk.lacks_space()
}

fn must_yield(store: &Store) -> bool {
    store.flush.is_stopping() || store.flush.defragment_lock().try_lock().is_err()
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Storage(#[from] etched_storage::Error),
    #[error(transparent)]
    Records(#[from] etched_mvcc::Error),
}

/// How a save has ended.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Saved,
    Yielded,
    TooLarge,
}

/// Runs a job, calling `pause` between commits. Returns false if the index does not fit.
pub(crate) fn run_job(
    store: &Store,
    reader: &Reader,
    job: Job,
    block_bytes: usize,
    pause: &mut dyn FnMut(),
) -> Result<bool, Error> {
    let mut writer = store.storage.index_writer();
    let started = clock::now();
    if must_yield(store) {
        return Ok(true);
    }
    // Remove any blocks left behind by an interrupted save.
    remove_stale(store, &mut writer, pause)?;
    let mut outcome = (job == Job::Save).then_some(Outcome::Saved);
    // The size of the first index is unknown, so a dry run measures it before anything is written.
    let is_first = store.storage.index_status().changed_bytes.is_none();
    for should_write in [false, true] {
        if outcome == Some(Outcome::Saved) && (should_write || is_first) {
            outcome = Some(save(store, reader, &mut writer, block_bytes, should_write, pause)?);
        }
    }
    match outcome {
        Some(Outcome::Saved) => writer.finish()?,
        Some(Outcome::Yielded) => return Ok(true),
        Some(Outcome::TooLarge) | None => writer.discard()?,
    }
    remove_stale(store, &mut writer, pause)?;
    writer.checkpoint(|| store.sync_commit(store.storage.applied().index))?;
    store.measure_file();
    if outcome == Some(Outcome::Saved) {
        let bytes = store.storage.index_status().bytes;
        tracing::info!(bytes, took = ?clock::since(started), "saved the key index");
    }
    Ok(outcome != Some(Outcome::TooLarge))
}

fn remove_stale(
    store: &Store,
    writer: &mut IndexWriter<'_>,
    pause: &mut dyn FnMut(),
) -> Result<(), Error> {
    while !must_yield(store) && writer.remove_stale()? {
        pause();
    }
    Ok(())
}

/// Saves the index. If `should_write` is false, this is a dry run.
fn save(
    store: &Store,
    reader: &Reader,
    writer: &mut IndexWriter<'_>,
    block_bytes: usize,
    should_write: bool,
    pause: &mut dyn FnMut(),
) -> Result<Outcome, Error> {
    let mut encoder = reader.encode_index(writer.begin());
    let bytes_max = store_bytes(store) / INDEX_BYTES_DIVISOR;
    let mut bytes = 0;
    while !must_yield(store) {
        let blocks = std::iter::from_fn(|| encoder.next_block(block_bytes).transpose());
        let blocks = blocks.take(STEP_BLOCKS).collect::<Result<Vec<_>, _>>()?;
        if blocks.is_empty() {
            return Ok(Outcome::Saved);
        }
        let step: u64 = blocks.iter().map(|block| block.len() as u64).sum();
        bytes += step;
        let unwritten = if should_write { step } else { bytes };
        let needed = step + unwritten + store.lease_reserve();
        let fits = store.storage.has_space_for(needed, etched_storage::Margin::Data)?;
        if bytes > bytes_max || !fits || !has_space_for(store, unwritten) {
            return Ok(Outcome::TooLarge);
        }
        if should_write {
            writer.add(&blocks)?;
            store.measure_file();
        }
        pause();
    }
    Ok(Outcome::Yielded)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LARGE: u64 = STORE_BYTES_MIN;
    const NONE: IndexStatus = IndexStatus { changed_bytes: None, bytes: 0 };

    const fn changed(bytes: u64) -> IndexStatus {
        IndexStatus { changed_bytes: Some(bytes), bytes: 1000 }
    }

    #[test]
    fn index_is_saved_for_a_large_store_and_again_after_many_changes() {
        assert_eq!(
            [LARGE - 1, LARGE].map(|bytes| due_job(NONE, bytes, 1, |_| true)),
            [None, Some(Job::Save)]
        );
        let after = |bytes| due_job(changed(bytes), LARGE, 1, |_| true);
        assert_eq!([LARGE / 17, LARGE / 16].map(after), [None, Some(Job::Save)]);
    }

    #[test]
    fn small_index_of_a_very_large_store_is_saved_sooner() {
        let job =
            |bytes| due_job(IndexStatus { bytes, ..changed(LARGE) }, 100 * LARGE, 1, |_| true);
        assert_eq!([LARGE / 16, LARGE / 8].map(job), [Some(Job::Save), None]);
    }

    #[test]
    fn index_is_discarded_if_the_store_shrinks_or_space_is_short() {
        let job_for_size = |bytes| due_job(changed(0), bytes, 1, |_| true);
        assert_eq!([LARGE / 2, LARGE / 3].map(job_for_size), [None, Some(Job::Discard)]);
        assert_eq!(due_job(changed(LARGE), LARGE, 1, |bytes| bytes == 0), Some(Job::Discard));
        assert_eq!(due_job(changed(0), LARGE, 1, |_| false), Some(Job::Discard));
        assert_eq!(due_job(NONE, LARGE, 1, |_| false), None);
        assert_eq!(
            due_job(IndexStatus { bytes: 1000, ..NONE }, 0, 1, |_| true),
            Some(Job::Discard)
        );
    }
}

//! Refuses deletions for which the store's file has no space.
//!
//! A deletion adds a tombstone for each key, and gives no space back before the next compaction. If the tombstones do
//! not fit into the file, the flusher cannot write any later entry, not even a compaction. So the request is refused
//! before it is proposed.
//!
//! The end of a lease deletes all of its keys at once, and nobody can be told to do that in parts. So new data leaves
//! space for the tombstones of all keys with leases ([`lease_reserve`]). If that space is gone all the same, the leader
//! does not revoke an expired lease until it is back.

use std::sync::Arc;

use etched_apply::error::Error;
use etched_lease::Lessor;
use etched_proto::etcdserverpb::DeleteRangeRequest;
use etched_storage::Margin;
use tokio::sync::{OwnedMutexGuard, oneshot};

use crate::network_thread::deadlines::with_deadline;
use crate::state::member::MemberState;
use crate::store::database::disk_state::FileState;
use crate::store::flush::space;

/// A deletion of more keys may have to be measured. For fewer keys there is always space, unless the file is
/// [`FileState::Exhausted`].
const KEYS_MAX: usize = 100;
/// If this many bytes are free, and [`KEY_BYTES`] for each key, nothing is measured.
const LOW_SPACE_BYTES: u64 = 256 << 20;
const KEY_BYTES: u64 = 4096;
/// Bytes of a tombstone in addition to its key.
const TOMBSTONE_HEAD_BYTES: usize = 4;
/// There is always space for this many bytes of tombstones of expired leases in one commit, unless the file is
/// [`FileState::Exhausted`].
pub(crate) const GUARANTEED_TOMBSTONE_BYTES: u64 = 128 << 10;

/// The most bytes that the file needs for the tombstone of a key of this length.
pub(crate) fn tombstone_bytes(key_bytes: usize) -> u64 {
    etched_storage::record_bytes(key_bytes + TOMBSTONE_HEAD_BYTES)
}

/// Bytes that the file needs for the tombstones of all keys with leases. Keys of different lengths fill pages less well
/// than the mean says, so a quarter is added.
pub(crate) fn lease_reserve(lessor: &Lessor) -> u64 {
    let count = lessor.attached_count();
    let mean = lessor.attached_bytes().checked_div(count).unwrap_or_default();
    count as u64 * tombstone_bytes(mean + 1) * 5 / 4
}

impl MemberState {
    /// Refuses everything that adds tombstones while the disk has no space for any.
    ///
    /// # Errors
    /// [`Error::NoSpace`].
    pub fn admit_tombstones(&self) -> Result<(), Error> {
        match self.store.disk.file() == FileState::Exhausted {
            true => Err(Error::NoSpace),
            false => Ok(()),
        }
    }

    /// Refuses a deletion if the disk has no space for tombstones. Returns true if [`Self::measure_deletions`] has to
    /// measure the deletion, because it has many keys and the disk is nearly full.
    ///
    /// # Errors
    /// [`Error::NoSpace`].
    pub fn admit_deletion(&self, deletion: &DeleteRangeRequest) -> Result<bool, Error> {
        self.admit_tombstones()?;
        if deletion.range_end.is_empty() {
            return Ok(false);
        }
        Ok(self.needs_measure(self.reader.count(&deletion.key, &deletion.range_end)))
    }

    fn needs_measure(&self, keys: usize) -> bool {
        keys > KEYS_MAX && space::available_bytes(self) < LOW_SPACE_BYTES + keys as u64 * KEY_BYTES
    }

    /// Refuses to revoke a lease whose keys the store's file cannot delete. The caller keeps a returned guard until the
    /// request is answered.
    ///
    /// # Errors
    /// As [`Self::measure_deletions`].
    pub async fn admit_revocation(&self, id: i64) -> Result<Option<OwnedMutexGuard<()>>, Error> {
        self.admit_tombstones()?;
        let keys = self.leases.lessor.lock().key_count(id);
        if !self.needs_measure(keys) {
            return Ok(None);
        }
        let lessor = Arc::clone(&self.leases.lessor);
        let bytes = move || {
            let mut bytes = 0;
            let _ = etched_apply::state::each_key(&lessor, id, &mut |key| {
                bytes += tombstone_bytes(key.len());
                Ok(())
            });
            bytes
        };
        Box::pin(self.check_tombstone_space(bytes)).await.map(Some)
    }

    /// Refuses a request that deletes more keys than the store's file has space for. There is one such request at a
    /// time: the caller keeps the returned guard until the request is answered.
    ///
    /// # Errors
    /// [`Error::NoSpace`], [`Error::Timeout`], [`Error::Stopped`].
    pub async fn measure_deletions(
        &self,
        deletions: Vec<DeleteRangeRequest>,
    ) -> Result<OwnedMutexGuard<()>, Error> {
        let reader = self.reader.clone();
        let bytes = move || {
            let mut bytes = 0;
            for DeleteRangeRequest { key, range_end, .. } in deletions {
                reader.visit_keys(&key, &range_end, |key| bytes += tombstone_bytes(key.len()));
            }
            bytes
        };
        self.check_tombstone_space(bytes).await
    }

    /// Checks that the file has space for the tombstones that `bytes` counts.
    async fn check_tombstone_space(
        &self,
        bytes: impl FnOnce() -> u64 + Send + 'static,
    ) -> Result<OwnedMutexGuard<()>, Error> {
        let measured = async {
            let guard = self.store.flush.deletion_lock().clone().lock_owned().await;
            // Earlier changes go into the file first. There they can need more than twice their bytes in memory.
            self.store.flush.commit_now().await.map_err(|_| Error::Stopped)?;
            let storage = Arc::clone(&self.store.storage);
            let reader = self.reader.clone();
            let (sender, fits) = oneshot::channel();
            let work = move || {
                let bytes = etched_storage::COMMIT_BYTES + reader.memory_bytes() as u64 + bytes();
                // The client may be gone.
                let _ = sender.send(storage.has_space_for(bytes, Margin::Deletions));
            };
            self.lifecycle.threads.spawn("measure", work).map_err(|_| Error::Stopped)?;
            match fits.await {
                Ok(Ok(true)) => Ok(guard),
                Ok(Ok(false)) => Err(Error::NoSpace),
                // The store cannot be read, and the member ends.
                Ok(Err(_)) | Err(_) => Err(Error::Stopped),
            }
        };
        let deadline = tokio::time::Instant::now() + self.config.request_timeout();
        with_deadline(Some(deadline), measured).await.unwrap_or(Err(Error::Timeout))
    }
}

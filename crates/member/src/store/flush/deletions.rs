//! Rejects deletions that do not fit into the database file.
//!
//! A deletion adds a tombstone for each key, and frees no space before the next compaction. If the tombstones do not
//! fit, the flusher cannot write any later entry, not even a compaction. Such a request is therefore rejected before it
//! is proposed.
//!
//! Lease expiry deletes all keys of a lease at once, and cannot be split up. New data therefore leaves room for the
//! tombstones of all leased keys ([`lease_reserve`]). If that room is lost anyway, the leader postpones revoking an
//! expired lease until it is available again.

use std::sync::Arc;

use etched_apply::error::Error;
use etched_lease::Lessor;
use etched_proto::etcdserverpb::DeleteRangeRequest;
use etched_storage::Margin;
use tokio::sync::OwnedMutexGuard;

use crate::network_thread::deadlines::with_deadline;
use crate::state::space::Space;
use crate::store::database::disk_state::FileState;

/// Maximum number of keys that can be deleted without checking for space. Their tombstones always fit, unless the file
/// is [`FileState::Exhausted`].
const KEYS_MAX: usize = 100;
/// The size of a deletion is not checked if the free space is at least this many bytes, plus [`KEY_BYTES`] per key.
const LOW_SPACE_BYTES: u64 = 256 << 20;
const KEY_BYTES: u64 = 4096;
/// Bytes of a tombstone in addition to its key.
const TOMBSTONE_HEAD_BYTES: usize = 4;
/// One commit always has space for this many bytes of tombstones from expired leases, unless the file is
/// [`FileState::Exhausted`].
pub(crate) const GUARANTEED_TOMBSTONE_BYTES: u64 = 128 << 10;

/// Returns the maximum number of bytes that the tombstone of a key of this length needs in the file.
pub(crate) fn tombstone_bytes(key_bytes: usize) -> u64 {
    etched_storage::record_bytes(key_bytes + TOMBSTONE_HEAD_BYTES)
}

/// Returns the bytes needed for the tombstones of all leased keys. A quarter is added, because keys of varying length
/// fill pages less well than their mean length suggests.
pub(crate) fn lease_reserve(lessor: &Lessor) -> u64 {
    let count = lessor.attached_count();
    let mean = lessor.attached_bytes().checked_div(count).unwrap_or_default();
    count as u64 * tombstone_bytes(mean + 1) * 5 / 4
}

impl Space {
    /// Rejects a request that adds tombstones if the disk has no space for any tombstones.
    ///
    /// # Errors
    /// [`Error::NoSpace`].
    pub fn admit_tombstones(&self) -> Result<(), Error> {
        match self.store.disk.file() == FileState::Exhausted {
            true => Err(Error::NoSpace),
            false => Ok(()),
        }
    }

    /// Rejects a deletion if the disk has no space for any tombstones. Returns true if the deletion has many keys and
    /// the disk is nearly full, in which case the caller must check it with [`Self::measure_deletions`].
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
        keys > KEYS_MAX && self.disk_available_bytes() < LOW_SPACE_BYTES + keys as u64 * KEY_BYTES
    }

    /// Rejects a lease revocation if the tombstones of its keys would not fit into the database file. The caller holds
    /// any returned guard until the response is sent.
    ///
    /// # Errors
    /// The same as [`Self::measure_deletions`].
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

    /// Rejects a request whose tombstones would not fit into the database file. Only one such request runs at a time:
    /// the caller holds the returned guard until the response is sent.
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

    /// Checks that the database file has space for the tombstones. `bytes` computes their size.
    async fn check_tombstone_space(
        &self,
        bytes: impl FnOnce() -> u64 + Send + 'static,
    ) -> Result<OwnedMutexGuard<()>, Error> {
        let measured = async {
            let guard = self.store.flush.deletion_lock().clone().lock_owned().await;
            // Commit earlier changes first, because their size in the file can be more than twice their size in memory.
            self.store.flush.commit_now().await.map_err(|_| Error::Stopped)?;
            let storage = Arc::clone(&self.store.storage);
            let reader = self.reader.clone();
            let work = move || {
                let bytes = etched_storage::COMMIT_BYTES + reader.memory_bytes() as u64 + bytes();
                storage.has_space_for(bytes, Margin::Deletions)
            };
            let fits = self.lifecycle.threads.run("measure", work).map_err(|_| Error::Stopped)?;
            match fits.await {
                Ok(Ok(true)) => Ok(guard),
                Ok(Ok(false)) => Err(Error::NoSpace),
                // The store cannot be read, so the member is stopping.
                Ok(Err(_)) | Err(_) => Err(Error::Stopped),
            }
        };
        let deadline = tokio::time::Instant::now() + self.config.request_timeout();
        with_deadline(Some(deadline), measured).await.unwrap_or(Err(Error::Timeout))
    }
}

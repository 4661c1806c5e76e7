//! Refuses deletions for which the store's file has no room.
//!
//! A deletion adds a tombstone for each key, and gives no room back before the next compaction. If the tombstones do
//! not fit into the file, the flusher cannot write any later entry, not even a compaction. So the request is refused
//! before it is proposed.

use std::sync::atomic::Ordering;

use etched_apply::error::Error;
use etched_proto::etcdserverpb::DeleteRangeRequest;
use etched_storage::Margin;
use tokio::sync::OwnedMutexGuard;

use crate::flush::room;
use crate::member_state::MemberState;
use crate::network_thread::deadlines::within;

/// A deletion of more keys may have to be measured. For fewer keys there is always room, unless `file_is_used_up` is
/// set.
const KEYS_MAX: usize = 100;
/// If so many bytes are free, and [`KEY_BYTES`] for each key, nothing is measured.
const PLENTY_BYTES: u64 = 256 << 20;
const KEY_BYTES: u64 = 4096;
/// Bytes of a tombstone in addition to its key.
const TOMBSTONE_HEAD_BYTES: usize = 4;

impl MemberState {
    /// Refuses everything that adds tombstones while the disk has no room for any.
    ///
    /// # Errors
    /// [`Error::NoSpace`].
    pub fn admit_tombstones(&self) -> Result<(), Error> {
        match self.raft_status.file_is_used_up.load(Ordering::Relaxed) {
            true => Err(Error::NoSpace),
            false => Ok(()),
        }
    }

    /// Refuses a deletion if the disk has no room for tombstones. Returns true if [`Self::measure_deletions`] has to
    /// measure the deletion, because it has many keys and the disk is nearly full.
    ///
    /// # Errors
    /// [`Error::NoSpace`].
    pub fn admit_deletion(&self, deletion: &DeleteRangeRequest) -> Result<bool, Error> {
        self.admit_tombstones()?;
        if deletion.range_end.is_empty() {
            return Ok(false);
        }
        let keys = self.reader.count(&deletion.key, &deletion.range_end);
        let needs_measure = || room::available_bytes(self) < PLENTY_BYTES + keys as u64 * KEY_BYTES;
        Ok(keys > KEYS_MAX && needs_measure())
    }

    /// Refuses a request that deletes more keys than the store's file has room for. There is one such request at a
    /// time: the caller keeps the returned guard until the request is answered.
    ///
    /// # Errors
    /// [`Error::NoSpace`], [`Error::Timeout`], [`Error::Stopped`].
    pub async fn measure_deletions(
        &self,
        deletions: Vec<DeleteRangeRequest>,
    ) -> Result<OwnedMutexGuard<()>, Error> {
        let deadline = tokio::time::Instant::now() + self.config.request_timeout();
        let measured = within(Some(deadline), self.measure(deletions)).await;
        measured.unwrap_or(Err(Error::Timeout))
    }

    async fn measure(
        &self,
        deletions: Vec<DeleteRangeRequest>,
    ) -> Result<OwnedMutexGuard<()>, Error> {
        let turn = self.flush.deleting().clone().lock_owned().await;
        // Earlier changes go into the file first. There they can need more than twice their bytes in memory.
        self.flush.commit_now().await.map_err(|_| Error::Stopped)?;
        let (storage, reader) = (self.storage.clone(), self.reader.clone());
        let has_room = move || {
            let mut bytes = etched_storage::COMMIT_BYTES + reader.memory_bytes() as u64;
            for DeleteRangeRequest { key, range_end, .. } in deletions {
                reader.visit_keys(&key, &range_end, |key| {
                    bytes += etched_storage::record_bytes(key.len() + TOMBSTONE_HEAD_BYTES);
                });
            }
            storage.has_room_for(bytes, Margin::Deletions)
        };
        match tokio::task::spawn_blocking(has_room).await {
            Ok(Ok(true)) => Ok(turn),
            Ok(Ok(false)) => Err(Error::NoSpace),
            // The store cannot be read, and the member ends.
            Ok(Err(_)) | Err(_) => Err(Error::Stopped),
        }
    }
}

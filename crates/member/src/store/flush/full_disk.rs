//! How the flusher handles a disk that has no space for the database file. `raft/log.rs` handles a full disk for the
//! WAL.
//!
//! ```text
//! a step does not fit ──> free_space: commit only removals, cleaning and checkpoints ──> retry the step
//!   └── fails again ──> NOSPACE rejects new data; the step may use more of the reserved space
//!         └── fails again ──> deletions are rejected too (see `deletions`); the step may use even more
//!               └── fails again ──> pause until the operator frees space
//! recheck_space ──> space is available: accept deletions again, and new data once the alarm is disarmed
//! ```
//! All entries in the WAL must still fit into the database file, or the WAL could never be truncated. Each kind of
//! change is therefore rejected early, while there is still space for the changes that were already accepted.
//! Compactions are always accepted, because they free space.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use etched_storage::{Durability, Error as StorageError, Margin};

use super::{CLEANING_BYTES, Flusher, free_space};
use crate::state::clock;
use crate::store::database::disk_state::FileState;
use crate::store::database::flush_queue::FlushStep;

/// Time between two checks whether there is space again.
pub(super) const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of consecutive idle checkpoints that can still free space; see [`Flusher::idle_checkpoints`].
const USEFUL_CHECKPOINTS: u32 = 2;
/// Steps of the cleaner after which the waiting commit is tried again.
const CLEANINGS_MAX: u32 = 16;
/// Deletions are accepted again when there is space for this many bytes of tombstones.
const TOMBSTONES_BYTES: u64 = 1 << 20;

impl Flusher {
    /// Returns whether the file ran out of space and the resulting alarm has not been disarmed yet. Only the flusher
    /// thread changes this.
    pub(super) fn was_full(&self) -> bool {
        self.member.store.disk.file() != FileState::Writable
    }

    /// Whether there is no space for new records now.
    pub(super) fn lacks_space(&self) -> bool {
        self.member.store.disk.file_is_full()
    }

    /// The space that a commit of `step` must leave free.
    pub(super) fn margin(&self, step: &FlushStep) -> Margin {
        let is_low_on_space = self.lacks_space() || self.member.cluster.has_nospace_alarm();
        // A step that contains only removals or a compaction frees space.
        let makes_space = step.since.is_none() || is_low_on_space && step.commit.records.is_empty();
        if makes_space {
            Margin::None
        } else if !is_low_on_space {
            Margin::Data
        } else if self.member.store.disk.file() == FileState::Exhausted {
            Margin::LastDeletions
        } else {
            Margin::Deletions
        }
    }

    /// Called when a step did not fit on the disk. Frees space if possible, and otherwise starts rejecting further
    /// changes. The step is retried afterwards.
    pub(super) fn make_space(&mut self, error: &StorageError) -> Result<(), StorageError> {
        if self.free_space()? {
            return Ok(());
        }
        match self.member.store.disk.on_commit_no_space() {
            FileState::Writable | FileState::Recovered => tracing::warn!(
                error = %error,
                "what-to-do" = "make room on the disk of the data directory",
                "the disk is full; raising alarm NOSPACE, unless the other members can continue"
            ),
            FileState::Full => {
                tracing::warn!(
                    "the disk has no room for deletions either; only compactions are accepted"
                );
            }
            FileState::Exhausted => self.paused_until = Some(clock::now() + SPACE_CHECK_INTERVAL),
        }
        self.member.alarms.report_full_disk();
        Ok(())
    }

    /// Removes records that earlier steps made obsolete, cleans their blocks, and writes checkpoints until they free no
    /// more space. Returns whether any space was freed.
    fn free_space(&mut self) -> Result<bool, StorageError> {
        self.member.store.flush.take_dropped(&mut self.removals);
        let mut has_freed = false;
        let mut cleanings = 0..CLEANINGS_MAX;
        while self.removals.has_next()
            || cleanings.next().is_some() && self.clean(CLEANING_BYTES, Margin::None)?
            || self.idle_checkpoints < USEFUL_CHECKPOINTS
        {
            let mut step = FlushStep::default();
            self.take_slice(&mut step.commit);
            self.unsynced_since.get_or_insert_with(clock::now);
            match self.commit(step, Durability::Checkpoint) {
                Ok(true) if !self.member.store.flush.is_stopping() => has_freed = true,
                Err(error) if !error.is_no_space() => return Err(error),
                // The next commit detects that the raft thread has exited.
                _ => break,
            }
        }
        // As a side effect, this check returns free pages to the volume, where the WAL can use them too.
        self.member.store.storage.has_space_for(free_space::NEW_RECORDS_BYTES, Margin::Data)?;
        self.member.store.measure_file();
        if let Some(log) = self.member.store.log() {
            log.free_space();
        }
        self.release_space_to_log()?;
        Ok(has_freed)
    }

    /// Releases some of the store's space to the WAL if the WAL is full.
    pub(super) fn release_space_to_log(&self) -> Result<(), StorageError> {
        let store = &self.member.store;
        // Searching for free pages is read-intensive, so wait until the last removal is done.
        if store.disk.log_is_full()
            && !self.removals.has_next()
            && store.storage.release_for_log()?
        {
            store.log().inspect(|log| log.free_space());
        }
        Ok(())
    }

    /// Tells the raft thread how many bytes of tombstones fit into the database file.
    pub(crate) fn measure_deletion_space(&self) -> Result<(), StorageError> {
        let space = self
            .member
            .store
            .storage
            .spare_bytes(self.member.store.lease_reserve(), Margin::Deletions)?;
        let space = space.saturating_sub(etched_storage::COMMIT_BYTES);
        self.member.raft.status.deletion_space.store(space, Relaxed);
        Ok(())
    }

    /// After the disk was full, checks whether deletions and new records fit again. The check runs once no removals are
    /// pending. Until there is space, the alarm is raised again whenever it is disarmed.
    pub(super) fn recheck_space(&mut self) -> Result<(), StorageError> {
        // Check immediately if a client is waiting for a physical compaction, because it expects the freed space to be
        // available once it gets its response.
        let is_awaited = self.removals.is_due();
        let is_due = self.next_space_check <= clock::now() || is_awaited;
        let log_is_full = is_awaited && self.member.store.disk.log_is_full();
        if !(self.was_full() || log_is_full) || self.removals.has_next() || !is_due {
            return Ok(());
        }
        if self.lacks_space() || is_awaited {
            self.free_space()?;
        }
        if !self.was_full() {
            return Ok(());
        }
        let storage = &self.member.store.storage;
        let disk = &self.member.store.disk;
        let needed = free_space::NEW_RECORDS_BYTES + self.member.store.lease_reserve();
        disk.set_records_fit(storage.has_space_for(needed, Margin::Data)?);
        if storage.has_space_for(TOMBSTONES_BYTES, Margin::Deletions)? {
            disk.on_tombstones_fit();
        }
        if self.lacks_space() {
            self.member.alarms.report_full_disk();
        } else if !self.member.cluster.has_nospace_alarm() {
            disk.on_alarm_disarmed();
        }
        self.next_space_check = clock::now() + SPACE_CHECK_INTERVAL;
        Ok(())
    }
}

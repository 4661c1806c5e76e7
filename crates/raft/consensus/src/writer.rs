//! Writes the appends of [`Node`](crate::Node) to the write-ahead log, each once and in order.
//!
//! ```text
//! Node::advance ──> Append ──(log thread, or at once)──> Writer::write ──> Node::persisted(number)
//! ```
//! This module contains no raft logic.

use etched_failpoints::{Failpoint, hit};
use etched_wal::disk::Disk;
use etched_wal::{Entry, HardState, SnapshotMark, Wal};

use crate::Error;

/// A WAL write that the node is waiting for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Append {
    /// The sequence number to pass to [`Node::persisted`](crate::Node::persisted) once this append is on disk.
    pub number: u64,
    /// A snapshot that replaces the log. `entries` follow it.
    pub snapshot: Option<SnapshotMark>,
    /// Term, vote and commit index after this append.
    pub hard_state: HardState,
    /// The new entries. They replace any existing entries at or above the first new index.
    pub entries: Vec<Entry>,
}

impl Append {
    /// Merges `next` into this append, so that both share one fsync.
    ///
    /// # Errors
    /// Returns `next` unchanged if it carries a snapshot, which needs a separate write.
    pub fn merge(&mut self, next: Self) -> Result<(), Box<Self>> {
        if next.snapshot.is_some() {
            return Err(Box::new(next));
        }
        assert!(next.number > self.number, "appends are written in order");
        self.number = next.number;
        self.hard_state = next.hard_state;
        if let Some(first) = next.entries.first().map(|entry| entry.index) {
            let kept = self.entries.iter().take_while(|entry| entry.index < first).count();
            self.entries.truncate(kept);
            self.entries.extend(next.entries);
        }
        Ok(())
    }
}

/// Chooses the snapshot mark at which to open the WAL for a store that has applied index `applied`.
///
/// Prefers the newest mark that leaves at least `catch_up_entries` entries for slow followers, and falls back to the
/// oldest mark. Returns `None` if all marks are newer than the store.
pub fn mark_to_open_at(
    mut marks: Vec<SnapshotMark>,
    applied: u64,
    catch_up_entries: u64,
) -> Option<SnapshotMark> {
    marks.retain(|mark| mark.index <= applied);
    marks.sort_by_key(|mark| mark.index);
    let eligible = marks.partition_point(|mark| mark.index + catch_up_entries <= applied);
    marks.into_iter().nth(eligible.saturating_sub(1))
}

/// The only writer of the WAL.
#[derive(Debug)]
pub struct Writer<D: Disk> {
    wal: Wal<D>,
    /// The last hard state in the WAL. Its term and commit index never decrease.
    saved: HardState,
    /// Checkpoints that the WAL still covers, in ascending order.
    checkpoints: Vec<Checkpoint>,
}

/// A durable checkpoint of the store.
#[derive(Debug)]
struct Checkpoint {
    index: u64,
    /// The total number of bytes that had been appended to the WAL at the time of the checkpoint.
    wal_bytes: u64,
}

/// Limit on the WAL bytes retained for slow followers, regardless of the number of entries.
const RETAINED_BYTES_MAX: u64 = 64 << 20;
/// The WAL bytes retained for slow followers are also limited to the free disk space divided by this value. A follower
/// that is further behind is sent a snapshot.
const RETAINED_SPACE_DIVISOR: u64 = 4;

impl<D: Disk> Writer<D> {
    /// Creates the writer for a WAL whose last hard state is `saved`.
    pub fn new(wal: Wal<D>, saved: HardState) -> Self {
        Self { wal, saved, checkpoints: Vec::new() }
    }

    /// Writes `append` and syncs.
    ///
    /// # Errors
    /// [`Error::Wal`] when the log could not be written: the process must stop.
    pub fn write(&mut self, append: &Append) -> Result<(), Error> {
        if let Some(mark) = &append.snapshot {
            hit(Failpoint::RaftBeforeSaveSnap);
            self.wal.save_snapshot(mark)?;
            hit(Failpoint::RaftAfterSaveSnap);
            // This needs a separate write, because the snapshot mark is valid only together with a commit index. After
            // a crash, entries following an invalid mark would leave a gap in the WAL.
            self.save(HardState { commit: mark.index, ..append.hard_state }, &[])?;
        }
        self.save(append.hard_state, &append.entries)
    }

    /// Writes all `appends` with as few syncs as possible. Returns the number of the last one.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub fn write_all(
        &mut self,
        appends: impl IntoIterator<Item = Append>,
    ) -> Result<Option<u64>, Error> {
        let mut joined: Option<Append> = None;
        for append in appends {
            let Some(last) = &mut joined else {
                joined = Some(append);
                continue;
            };
            if let Err(next) = last.merge(append) {
                self.write(last)?;
                joined = Some(*next);
            }
        }
        if let Some(last) = &joined {
            self.write(last)?;
        }
        Ok(joined.map(|last| last.number))
    }

    /// Writes the entries, and the hard state if it has changed, then fsyncs the WAL.
    pub(crate) fn save(&mut self, state: HardState, entries: &[Entry]) -> Result<(), Error> {
        // `sync_commit` may already have saved a higher commit index.
        let state = HardState { commit: state.commit.max(self.saved.commit), ..state };
        let last = entries.last().map_or(self.wal.last_index(), |last| last.index);
        assert!(state.commit <= last, "{state:?} commits entries that the log lacks after {last}");
        assert!(state.term >= self.saved.term, "{state:?} would replace {:?}", self.saved);
        let changed = state != self.saved;
        hit(Failpoint::RaftBeforeSave);
        self.wal.save(changed.then_some(&state), entries, true)?;
        hit(Failpoint::RaftAfterSave);
        self.saved = state;
        Ok(())
    }

    /// Makes a commit index of at least `applied` durable. The caller must call this method after it has written all
    /// appends up to `applied`, and before a checkpoint at `applied` becomes durable.
    ///
    /// # Errors
    /// [`Error::Wal`] as for [`Self::write`].
    pub fn sync_commit(&mut self, applied: u64) -> Result<(), Error> {
        let last = self.wal.last_index();
        if last < applied {
            return Err(Error::StoreAheadOfLog { applied, last });
        }
        if self.saved.commit < applied {
            self.save(HardState { commit: applied, ..self.saved }, &[])?;
        }
        Ok(())
    }

    /// Records a durable database checkpoint at `mark`, and removes the WAL segments that are no longer needed. Retains
    /// `catch_up_entries` entries before `mark` for slow followers, up to 64 MiB, or less on a small volume.
    ///
    /// # Errors
    /// [`Error::Wal`] as for [`Self::write`].
    pub fn checkpointed(
        &mut self,
        mark: &SnapshotMark,
        catch_up_entries: u64,
    ) -> Result<(), Error> {
        debug_assert!(
            mark.index <= self.saved.commit,
            "a checkpoint is never ahead of the saved commit index"
        );
        debug_assert!(
            self.checkpoints.last().is_none_or(|last| last.index <= mark.index),
            "the checkpoint went back to {}",
            mark.index
        );
        let is_new = self.checkpoints.last().is_none_or(|last| last.index != mark.index);
        if is_new {
            self.wal.save_snapshot(mark)?;
            self.checkpoints
                .push(Checkpoint { index: mark.index, wal_bytes: self.wal.appended_bytes() });
        }
        let bytes = self.wal.appended_bytes();
        let retained_bytes = RETAINED_BYTES_MAX.min(self.wal.free_bytes() / RETAINED_SPACE_DIVISOR);
        let is_old_enough =
            |old: &&Checkpoint| catch_up_entries == 0 || bytes - old.wal_bytes >= retained_bytes;
        let retained_from =
            self.checkpoints.iter().rev().find(is_old_enough).map_or(0, |old| old.index);
        let needed = retained_from.max(mark.index.saturating_sub(catch_up_entries));
        self.checkpoints.retain(|checkpoint| checkpoint.index >= needed);
        self.wal.release_to(needed)?;
        Ok(())
    }

    /// Removes the segments that were kept only for slow followers, because the disk is full.
    ///
    /// # Errors
    /// [`Error::Wal`].
    pub fn release_retained(&mut self) -> Result<(), Error> {
        if let Some(last) = self.checkpoints.last() {
            self.wal.release_to(last.index)?;
        }
        Ok(())
    }

    /// Waits until the segments released by [`Self::checkpointed`] have been removed and their space is free.
    ///
    /// # Errors
    /// [`Error::Wal`].
    pub fn finish_removal(&mut self) -> Result<(), Error> {
        Ok(self.wal.finish_removal()?)
    }

    /// Preallocates the next WAL segment, unless it is already preallocated. `largest` is the size of the largest
    /// possible write.
    ///
    /// # Errors
    /// [`Error::Wal`] if the disk is full. Writes can still continue until the current segment is full.
    pub fn reserve(&mut self, largest: u64) -> Result<(), Error> {
        Ok(self.wal.reserve_next(largest)?)
    }

    /// Returns the bytes left in the current segment if the next segment could not be allocated.
    pub fn remaining_bytes_if_full(&self) -> Option<u64> {
        self.wal.bytes_until_full()
    }

    /// Replaces the contents of `times` by the durations of all writes and syncs since the last call.
    pub fn take_times(&mut self, times: &mut etched_wal::IoTimes) {
        self.wal.take_times(times);
    }

    /// Writes and fsyncs any buffered records, and removes the preallocated next segment.
    ///
    /// # Errors
    /// [`Error::Wal`].
    pub fn close(self) -> Result<(), Error> {
        Ok(self.wal.close()?)
    }

    /// Index of the last entry.
    pub fn last_index(&self) -> u64 {
        self.wal.last_index()
    }

    /// Bytes written to the log since the start.
    pub fn bytes(&self) -> u64 {
        self.wal.appended_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_opens_at_the_newest_snapshot_that_keeps_enough_entries() {
        let mark = |index| SnapshotMark { index, term: 1, conf_state: None };
        let mark_index = |applied, catch_up_entries| {
            let found =
                mark_to_open_at([10, 40, 20, 30].map(mark).into(), applied, catch_up_entries);
            found.map(|mark| mark.index)
        };
        assert_eq!(mark_index(35, 0), Some(30));
        assert_eq!(mark_index(35, 15), Some(20));
        assert_eq!(mark_index(35, 100), Some(10));
        assert_eq!(mark_index(9, 0), None);
    }
}

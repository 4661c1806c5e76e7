//! The contents of a write-ahead log: entries, hard states and snapshot records.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etched_proto::raftpb;

/// The type of a log entry. The discriminants are the values stored on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum EntryKind {
    /// A proposal of the server, or the empty entry of a new leader.
    #[default]
    Normal = 0,
    /// An encoded `raftpb.ConfChange`.
    ConfChange = 1,
    /// An encoded `raftpb.ConfChangeV2`.
    ConfChangeV2 = 2,
}

/// One entry of the raft log.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Entry {
    /// The term of the leader that appended the entry. Terms start at 1.
    pub term: u64,
    /// Position in the log, from 1.
    pub index: u64,
    /// How `data` is to be read.
    pub kind: EntryKind,
    /// The proposed payload. Only a normal entry can have an empty payload.
    pub data: Bytes,
}

/// What raft must remember across a restart besides the entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct HardState {
    /// Newest term this member has seen.
    pub term: u64,
    /// The id of the member that received the local member's vote in `term`, or 0 if there was no vote.
    pub vote: u64,
    /// Highest index known to be committed.
    pub commit: u64,
}

impl HardState {
    /// Whether nothing was ever recorded; such a state is not written.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Maximum number of buffered durations of each kind. Further durations are dropped until the caller collects the
/// buffer.
const TIMES_MAX: usize = 1024;

/// The duration of each WAL write and each fsync, in chronological order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct IoTimes {
    /// Durations of write calls.
    pub writes: Vec<Duration>,
    /// Durations of file and directory fsyncs.
    pub syncs: Vec<Duration>,
}

impl IoTimes {
    /// Runs `operation`, and records its duration if it succeeds.
    pub(crate) fn measure<T>(
        times: &mut Vec<Duration>,
        operation: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        let started = Instant::now();
        let output = operation()?;
        if times.len() < TIMES_MAX {
            times.push(started.elapsed());
        }
        Ok(output)
    }
}

/// A snapshot record (`walpb.Snapshot`). The state up to `index` is stored elsewhere, so replay can start after it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct SnapshotMark {
    /// Last index that the snapshot covers; 0 in the initial mark of a new WAL.
    pub index: u64,
    /// Term of the entry at `index`.
    pub term: u64,
    /// The membership at `index`. It is absent in the initial mark of a new WAL, and in marks written by releases older
    /// than etcd 3.5.
    pub conf_state: Option<raftpb::ConfState>,
}

/// The index and term of an entry, which together identify it in every member's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct EntryId {
    /// The position in the log. The default, 0, is the position before the first entry.
    pub index: u64,
    /// The term of the leader that appended the entry.
    pub term: u64,
}

/// What [`Wal::open`](crate::Wal::open) read.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Contents {
    /// The metadata that was passed to [`Wal::create`](crate::Wal::create): an encoded `etcdserverpb.Metadata`.
    pub metadata: Bytes,
    /// The newest hard state, empty if none was saved.
    pub hard_state: HardState,
    /// Consecutive entries, excluding overwritten ones. Entries above `hard_state.commit` may still be overwritten.
    pub entries: Vec<Entry>,
    /// The entry that precedes `entries`. This is either the last entry covered by the snapshot, or the last applied
    /// entry that was omitted; see [`Options::applied_index`](crate::Options::applied_index).
    pub prev_entry: EntryId,
    /// All snapshot records that were read, in the order they were written.
    pub snapshots: Vec<SnapshotMark>,
    /// Set if the last segment ended in a torn write.
    pub repair: Option<Repair>,
}

/// A torn write that was truncated when the WAL was opened. None of it had been acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repair {
    /// The segment.
    pub path: PathBuf,
    /// The path of a copy of the segment from before the truncation.
    pub broken: PathBuf,
    /// The offset at which the segment was truncated.
    pub offset: u64,
}

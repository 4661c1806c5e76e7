//! The values that go into the file and come out of it: commits, tables, sizes.

use std::path::PathBuf;
use std::sync::{Arc, RwLock, atomic::AtomicU32};

use bytes::Bytes;
use etched_mvcc::{Record, Revision};
use etched_proto::raftpb::ConfState;

/// The newest file format that this version can read, and the one it writes. Opening an older file for writing
/// converts it.
pub const FORMAT_VERSION: u32 = 4;

/// The position up to which the log is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Applied {
    /// Index of the last applied entry; 0 before any.
    pub index: u64,
    /// Term of that entry.
    pub term: u64,
}

/// A table of raw key-value rows, with the same name, keys and values as the corresponding etcd bucket.
///
/// Records (etcd's bucket `key`) have their own type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Table {
    /// `meta`: scheduledCompactRev, finishedCompactRev, storageVersion, ...
    Meta,
    /// `lease`: lease ID as u64 BE, `leasepb.Lease`.
    Lease,
    /// `members`: member ID in hexadecimal, JSON.
    Members,
    /// `members_removed`: member ID in hexadecimal, `removed`.
    MembersRemoved,
    /// `cluster`: clusterVersion, downgrade.
    Cluster,
    /// `auth`: authEnabled, authRevision.
    Auth,
    /// `authUsers`: user name, `authpb.User`.
    AuthUsers,
    /// `authRoles`: role name, `authpb.Role`.
    AuthRoles,
    /// `alarm`: `etcdserverpb.AlarmMember`, empty value.
    Alarm,
}

impl Table {
    /// Every table, in the order of [`Counts::rows`].
    pub const ALL: [Self; 9] = [
        Self::Meta,
        Self::Lease,
        Self::Members,
        Self::MembersRemoved,
        Self::Cluster,
        Self::Auth,
        Self::AuthUsers,
        Self::AuthRoles,
        Self::Alarm,
    ];

    /// The name of etcd's bucket, which is the name of the table in the file as well.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Meta => "meta",
            Self::Lease => "lease",
            Self::Members => "members",
            Self::MembersRemoved => "members_removed",
            Self::Cluster => "cluster",
            Self::Auth => "auth",
            Self::AuthUsers => "authUsers",
            Self::AuthRoles => "authRoles",
            Self::Alarm => "alarm",
        }
    }

    pub(crate) const fn ordinal(self) -> usize {
        self as usize
    }
}

/// The table, the key and the new value of a row. `None` deletes the row.
pub(crate) type RowChange = (Table, Bytes, Option<Bytes>);

/// All changes between two raft log indexes, written atomically.
///
/// Readers never see a partial commit. A commit without records, removals or rows only updates `applied`.
#[derive(Debug, Clone, Default)]
pub struct Commit {
    /// The applied index after this commit. It must not be lower than the previous commit's.
    pub applied: Applied,
    /// The raft membership at that index, or `None` if it has not changed.
    pub conf_state: Option<ConfState>,
    /// New records in the order of their revisions, all above every record in the file.
    pub records: Vec<(Revision, Record)>,
    /// Records that a compaction dropped, in any order. Records that do not exist are skipped. See
    /// [`Sweep::dropped`](etched_mvcc::Sweep) for the required order of removals across commits.
    ///
    /// The row `scheduledCompactRev` of that compaction must be in this commit or in an earlier one.
    pub removed: Vec<Revision>,
    /// Changed rows, in the order of their changes. `None` deletes a row.
    pub rows: Vec<(Table, Bytes, Option<Bytes>)>,
    /// The disk space margin that this commit must leave free if it adds data.
    pub margin: Margin,
    /// Additional bytes to leave free. Applies only with the margin for new data.
    pub reserved_bytes: u64,
}

/// Per-record overhead in bytes: checksum, flags, and the entry with its share of a page.
pub(crate) const RECORD_HEAD_BYTES: u64 = 25;

impl Commit {
    /// Returns the uncompressed size of the new records, including per-record overhead.
    pub fn record_bytes(&self) -> u64 {
        self.records.iter().map(|(_, record)| record.bytes.len() as u64 + RECORD_HEAD_BYTES).sum()
    }
}

/// The disk space that a [`Commit`] must leave free, because removals need some space before they free any.
///
/// Every raft log entry must reach the database file, or the WAL cannot be truncated. Each kind of change is therefore
/// rejected early enough to leave room for the changes already accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Margin {
    /// The margin for new data.
    #[default]
    Data,
    /// The margin for deletions, and for new data that was accepted before the disk was full.
    Deletions,
    /// The margin for deletions that were accepted before space for deletions ran out.
    LastDeletions,
    /// No margin: for changes that free space.
    None,
}

/// Whether a [`Commit`] survives a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Visible to readers but not fsynced. A crash loses the commit, and WAL replay restores it.
    Buffered,
    /// When the call returns, this commit and all earlier buffered ones are on the disk.
    Checkpoint,
}

/// Number of rows in each table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    /// Records.
    pub records: u64,
    /// Number of rows, in the order of [`Table::ALL`].
    pub rows: [u64; Table::ALL.len()],
}

impl Counts {
    /// Number of rows in `table`.
    pub const fn rows_in(&self, table: Table) -> u64 {
        self.rows[table.ordinal()]
    }
}

/// The state that a file had when it was opened.
#[derive(Debug, Clone, PartialEq)]
pub struct OpenedState {
    /// Whether the file did not exist and was created.
    pub created: bool,
    /// The last raft log entry applied to the file. Replay starts after it.
    pub applied: Applied,
    /// The raft membership at that index, or `None` if none was ever committed.
    pub conf_state: Option<ConfState>,
    /// Row counts, verified against the tables.
    pub counts: Counts,
    /// The format version found in the file, before any conversion.
    pub format: u32,
}

/// The size of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Sizes {
    /// The disk space allocated to the file in bytes, including free pages. This is `dbSize` in Status.
    ///
    /// This differs from the file's length, which doubles when the file grows and includes an unallocated tail. The
    /// value is raised to at least `live_bytes`, because the operating system allocates space for a commit only at
    /// writeback.
    pub file_bytes: u64,
    /// The size that the file would have after a defragmentation. This is `dbSizeInUse` in Status, and counts for the
    /// quota. It does not depend on where the rows lie, so all members get the same result.
    pub live_bytes: u64,
    /// The bytes of removed records that the cleaner has not freed yet. They are not part of `live_bytes`.
    pub dead_bytes: u64,
    /// The work of all commits up to the one that these sizes describe.
    pub activity: Activity,
}

/// Byte counts that grow from the time the file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Activity {
    /// The sum of [`Commit::record_bytes`].
    pub received_bytes: u64,
    /// The stored size of the records and rows that were added, removed or rewritten.
    pub changed_bytes: u64,
    /// The size of the live records that the cleaner has rewritten.
    pub cleaned_bytes: u64,
    /// The size of the deleted blocks. Their space can be reused only after two checkpoints.
    pub freed_bytes: u64,
}

/// What the conversion of a file to the current format needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConversionNeeds {
    /// The format version of the file.
    pub format: u32,
    /// The bytes to copy.
    pub data_bytes: u64,
    /// The free space that the conversion needs.
    pub needed_bytes: u64,
    /// The free space on the file's volume.
    pub available_bytes: u64,
}

/// Progress of a page check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckProgress {
    /// The offset at which the check continues.
    pub end: u64,
    /// The offset at which the check is complete.
    pub length: u64,
}

/// The checksums of a file's blocks. If the file is reopened with these checksums, any block that has been damaged in
/// the meantime is detected when it is read.
#[derive(Debug, Clone, Default)]
pub struct BlockChecksums(pub(crate) Arc<RwLock<Vec<AtomicU32>>>);

/// Options for opening a file.
#[derive(Debug, Clone)]
pub struct Options {
    /// Memory for pages, in bytes: read cache and buffered writes together. Default 16 MiB.
    pub cache_bytes: usize,
    /// Create the file if it is missing. Default true.
    ///
    /// Must be false if the log does not start at index 0, because such a log cannot restore the contents.
    pub create: bool,
    /// The file is synced after this many bytes. Default 1 MiB.
    ///
    /// WAL fsyncs wait for each such sync, which takes a few milliseconds at the default. A smaller value would sync
    /// this file more often than the WAL. For a commit of at least four times this size, the interval between syncs is
    /// four times as large. On ext4 and XFS, which can write back part of a file, sixteen times as many bytes
    /// accumulate before a sync.
    pub unsynced_bytes: usize,
    /// Buffer writes in memory, and write and fsync them in long runs on a background thread. Intended for filling a
    /// file that is not in use yet. Default false.
    pub write_behind: bool,
    /// Known block checksums of this file. Default `None`, in which case opening the file reads redb's checksums.
    pub checksums: Option<BlockChecksums>,
    /// Buffer writes in memory while the disk is full. The caller must check
    /// [`Storage::has_backlog`](crate::Storage::has_backlog) before relying on a checkpoint. Default false.
    pub survives_full_disk: bool,
    /// A ballast file on the same volume that reserves the database's disk space margin, so that other programs cannot
    /// use it. Default none.
    pub margin_file: Option<PathBuf>,
    /// Whether a WAL may contain entries beyond this file. Default false.
    ///
    /// A restore assumes that a cleanly closed file is complete, so the file remains marked as
    /// [unclosed](crate::is_unclosed) while a rejected commit is missing from it. A file that was already unclosed when
    /// it was opened remains so until its applied index reaches [the end of the log](crate::Storage::set_log_end).
    pub has_log: bool,
    /// The quota of the live bytes. Dead records leave room below it, because etcd's alerts compare it with the size of
    /// the file. Default none.
    pub quota_bytes: Option<u64>,
    /// The limits for filling a new file from a snapshot or from etcd's database. Default [`FillLimits::DEFAULT`].
    pub fill: FillLimits,
}

/// Batch sizes for filling a new file. Tests lower them so that a small store reaches them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FillLimits {
    /// A commit ends after this many bytes of records and rows.
    pub commit_bytes: usize,
    /// Maximum number of records and rows per commit. Each one costs a few hundred bytes of memory beyond its data.
    pub commit_rows: usize,
    /// The value for [`Options::unsynced_bytes`].
    pub sync_bytes: usize,
    /// With [`Options::write_behind`], the file is written in batches of `sync_bytes`, and synced after this many. Small
    /// batches save memory, but a slow disk takes much longer if each of them is synced.
    pub batches_per_sync: usize,
    /// Maximum size of a key index that is built while the file is filled. A larger index is dropped. The limit exists
    /// because the snapshot's sender controls the size, and a member that is still serving already holds another index
    /// in memory.
    pub index_bytes: usize,
}

impl FillLimits {
    /// The default limits. A commit fills a quarter of redb's write buffer. If the buffer filled up in the middle of a
    /// commit, redb would write some pages twice. Syncs can be rare, because they do not block any WAL sync.
    pub const DEFAULT: Self = Self {
        commit_bytes: 2 << 20,
        commit_rows: 50_000,
        sync_bytes: 16 << 20,
        batches_per_sync: 1,
        index_bytes: 256 << 20,
    };
    /// For a file that is filled beside a running member, whose memory limit must also cover these buffers. The
    /// allocator keeps freed commits for a second, so large commits cost many times their size.
    pub const LEAN: Self = Self {
        commit_bytes: 256 << 10,
        commit_rows: 2048,
        sync_bytes: 2 << 20,
        batches_per_sync: 8,
        ..Self::DEFAULT
    };
    /// For tests.
    pub const SMALL: Self = Self {
        commit_bytes: 4 << 10,
        commit_rows: 100,
        sync_bytes: 32 << 10,
        batches_per_sync: 1,
        index_bytes: 16 << 10,
    };
}

impl Default for Options {
    fn default() -> Self {
        Self {
            cache_bytes: 16 << 20,
            create: true,
            unsynced_bytes: 1 << 20,
            write_behind: false,
            checksums: None,
            survives_full_disk: false,
            margin_file: None,
            has_log: false,
            quota_bytes: None,
            fill: FillLimits::DEFAULT,
        }
    }
}

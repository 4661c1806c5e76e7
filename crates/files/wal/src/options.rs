//! How a log is written and opened.

/// The preallocated length of a segment. A new segment is started when this length is reached. The value is etcd's, and
/// is not a power of two.
pub const SEGMENT_BYTES: u64 = 64_000_000;

/// Default for [`Options::applied_bytes_max`]. Raft retains about this much for lagging followers.
const APPLIED_BYTES_MAX: usize = 64 << 20;

/// How a log is written and opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// The length of a segment. Only tests use a value other than [`SEGMENT_BYTES`].
    pub segment_bytes: u64,
    /// Wait without a limit for a log that another process has locked, instead of returning
    /// [`Error::Locked`](crate::Error::Locked). A caller that wants to report the lock first tries without this option.
    pub wait_for_lock: bool,
    /// Whether to fsync. If false (`--unsafe-no-fsync`), a power failure loses acknowledged writes.
    pub sync: bool,
    /// Preallocate the next segment and remove old ones on background threads, so that writes do not wait for either.
    /// Off by default, which gives tests a deterministic order of disk operations.
    pub background_threads: bool,
    /// The database's applied index. [`Wal::open`](crate::Wal::open) returns only the newest of the entries up to this
    /// index, because a WAL written by etcd may contain gigabytes of applied entries. See
    /// [`Contents::prev_entry`](crate::Contents::prev_entry).
    pub applied_index: u64,
    /// Maximum total size of the applied entries to return. Only tests change the default.
    pub applied_bytes_max: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_bytes: SEGMENT_BYTES,
            wait_for_lock: false,
            sync: true,
            background_threads: false,
            applied_index: 0,
            applied_bytes_max: APPLIED_BYTES_MAX,
        }
    }
}

//! The reasons for which a log cannot be used.

use std::io;
use std::path::PathBuf;

/// An error from opening or writing the WAL. It is displayed as a single line that includes the path.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An I/O operation failed.
    #[error("wal: cannot {action} {}: {source}{}", path.display(), hint(source))]
    Io {
        /// The operation that failed, as a verb.
        action: &'static str,
        /// The file or directory involved.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// An earlier write or fsync failed, so the state on disk is unknown. The process must exit.
    #[error("wal: an earlier write to {} failed, nothing more is written", path.display())]
    Poisoned {
        /// The segment that was written.
        path: PathBuf,
    },
    /// Another process holds the WAL's lock.
    #[error("wal: {} is locked by another process", path.display())]
    Locked {
        /// The locked segment.
        path: PathBuf,
    },
    /// The directory already contains a WAL.
    #[error("wal: {} already holds a write-ahead log", dir.display())]
    Exists {
        /// Directory of the log.
        dir: PathBuf,
    },
    /// The directory contains no segments.
    #[error("wal: no segment in {}", dir.display())]
    NotFound {
        /// Directory of the log.
        dir: PathBuf,
    },
    /// The segments that cover the entries after the snapshot are missing.
    #[error("wal: no segment in {} goes back to the snapshot index {index}", dir.display())]
    NoSegmentFor {
        /// Directory of the log.
        dir: PathBuf,
        /// The index after which reading was to start.
        index: u64,
    },
    /// A segment in the middle is missing.
    #[error("wal: segment number {missing:#x} before {} is missing", path.display())]
    MissingSegment {
        /// The first segment after the gap.
        path: PathBuf,
        /// Sequence number of the missing segment.
        missing: u64,
    },
    /// The WAL does not contain the requested snapshot record.
    #[error("wal: {} has no snapshot record for index {index}", dir.display())]
    SnapshotNotFound {
        /// Directory of the log.
        dir: PathBuf,
        /// The requested snapshot index.
        index: u64,
    },
    /// The snapshot record at the requested index has a different term than expected.
    #[error(
        "wal: {} at offset {offset}: snapshot record of index {index} has term {found}, expected \
         {expected}",
        path.display()
    )]
    SnapshotMismatch {
        /// The segment.
        path: PathBuf,
        /// Where the record's frame starts.
        offset: u64,
        /// Index of the snapshot.
        index: u64,
        /// The requested term.
        expected: u64,
        /// Term in the log.
        found: u64,
    },
    /// Corruption that a crash cannot have caused. The log is left unchanged.
    #[error("wal: {} is damaged at offset {offset}: {damage}", path.display())]
    Damaged {
        /// The segment.
        path: PathBuf,
        /// Where the frame of the bad record starts.
        offset: u64,
        /// What is wrong with it.
        damage: Damage,
    },
}

/// What is wrong with a record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    /// The frame's length or padding is invalid.
    #[error("impossible frame {header:#018x}")]
    Frame {
        /// The eight-byte frame header, as a little-endian number.
        header: u64,
    },
    /// The segment ends inside the record, and this cannot be a torn final write.
    #[error("the record runs past the end of the segment")]
    PastEnd,
    /// The chained checksum does not match.
    #[error("checksum {stored:08x} does not match the computed {computed:08x}")]
    Crc {
        /// The checksum stored in the record.
        stored: u32,
        /// The checksum computed over the WAL up to this record.
        computed: u32,
    },
    /// The record, or the message in it, does not decode.
    #[error("{what} does not decode")]
    Encoding {
        /// The name of the record or message type that failed to decode.
        what: &'static str,
    },
    /// A record of this type is not allowed at this position.
    #[error("record of type {kind} out of place")]
    OutOfPlace {
        /// Its type number.
        kind: u64,
    },
    /// Zeros where a record should start. This occurs only inside [`Damage::BeforeSynced`].
    #[error("zeros where a record should start")]
    Zeros,
    /// The segment ends before its own checksum and metadata records.
    #[error("the segment has no header")]
    NoHeader,
    /// Metadata differs between segments.
    #[error("conflicting metadata found")]
    MetadataConflict,
    /// Entry indexes are not consecutive.
    #[error("entry {found} follows entry {last}")]
    EntryGap {
        /// Index of the preceding entry.
        last: u64,
        /// Index of the entry that was read.
        found: u64,
    },
    /// An entry has a lower term than the entry before it.
    #[error("entry {index} has term {found}, the one before has {before}")]
    TermDecreased {
        /// Index of the entry.
        index: u64,
        /// Its term.
        found: u64,
        /// Term of the entry before it.
        before: u64,
    },
    /// The record is corrupt, but a later record proves that it had been synced, so this is not a torn write.
    #[error("{first}, and later synced records follow at offset {later}")]
    BeforeSynced {
        /// What is wrong with the record.
        first: Box<Self>,
        /// Offset of the later record.
        later: u64,
    },
}

impl Error {
    pub(crate) fn io(action: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        Self::Io { action, path: path.into(), source }
    }

    /// Whether the disk (or the quota of the user) is full.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Io { source, .. } if is_out_of_space(source))
    }

    /// Returns whether the WAL is corrupt, incomplete or unreadable. A failed write does not count as damage.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        /// The errno for a bad sector or a file system checksum mismatch.
        const EIO: i32 = 5;
        match self {
            Self::Io { action, source, .. } => {
                *action == "read" && source.raw_os_error() == Some(EIO)
            }
            Self::Damaged { .. }
            | Self::MissingSegment { .. }
            | Self::NoSegmentFor { .. }
            | Self::SnapshotNotFound { .. }
            | Self::SnapshotMismatch { .. } => true,
            Self::Poisoned { .. }
            | Self::Locked { .. }
            | Self::Exists { .. }
            | Self::NotFound { .. } => false,
        }
    }
}

fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::StorageFull => "; free space on that file system",
        io::ErrorKind::ReadOnlyFilesystem => "; the file system is mounted read-only",
        io::ErrorKind::PermissionDenied => "; the server must own the directory",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eio_on_read_is_damage_but_write_error_is_not() {
        let is_damage = |(action, code)| {
            Error::io(action, "wal", io::Error::from_raw_os_error(code)).is_damage()
        };
        assert_eq!([("read", 5), ("write", 5), ("read", 13)].map(is_damage), [true, false, false]);
    }
}

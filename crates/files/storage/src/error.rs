//! Errors of the database file. Each one displays as a single line for the operator.

use std::io;

use etched_mvcc::{RecordsError, Revision};

/// A result of this crate.
pub type Result<T> = std::result::Result<T, Error>;

/// Why the file could not be opened, read or written.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another process, or another handle of this process, has the file open. The caller can wait for it.
    #[error("database file {file} is in use by another process")]
    InUse {
        /// Path of the file.
        file: String,
    },
    /// The file does not exist, and [`Options::create`](crate::Options::create) is false.
    #[error(
        "database file {file} is missing, and the WAL is incomplete without it: refusing to start empty"
    )]
    Missing {
        /// Path of the file.
        file: String,
    },
    /// The file was written by a newer etched.
    #[error(
        "database file {file} has format version {found}, but this etched reads at most {known}: \
         start a newer etched"
    )]
    TooNew {
        /// Path of the file.
        file: String,
        /// Version in the file.
        found: u32,
        /// The newest format version that this build can read.
        known: u32,
    },
    /// The file was not written by etched.
    #[error("database file {file} is not an etched database: {what}")]
    Foreign {
        /// Path of the file.
        file: String,
        /// What kind of file it appears to be.
        what: String,
    },
    /// The file is corrupt: a checksum, a row count or the tree structure is wrong.
    #[error("database file {file} is damaged: {what}")]
    Damaged {
        /// Path of the file.
        file: String,
        /// What was found, and where.
        what: String,
    },
    /// The disk is full.
    #[error("no space left on the disk for database file {file}{}", if *.usable { "" } else {
        ": its last write was cut short (the WAL holds every change)"
    })]
    NoSpace {
        /// Path of the file.
        file: String,
        /// Whether the commit was rejected before it started. If so, reads and later commits still work. Otherwise the
        /// file must be reopened.
        usable: bool,
    },
    /// The file has an old format, and a converted copy does not fit. The file is unchanged.
    #[error(
        "database file {file} must be converted to a newer format, which needs {} MB of free space, but only {} MB \
         are free: free up space, or start the older etched, which can still open the file",
        .needed.div_ceil(1_000_000), .available / 1_000_000
    )]
    NoSpaceToConvert {
        /// Path of the file.
        file: String,
        /// The free bytes that the conversion needs.
        needed: u64,
        /// The free bytes on the volume.
        available: u64,
    },
    /// The operating system returned an error.
    #[error("database file {file}: cannot {action}: {source}")]
    Io {
        /// Path of the file.
        file: String,
        /// The call that failed.
        action: &'static str,
        /// The error.
        source: io::Error,
    },
    /// An earlier read or write failed, so the handle rejects all further operations.
    #[error("database file {file} cannot be used after an earlier failure: {first}")]
    Stopped {
        /// Path of the file.
        file: String,
        /// The first failure.
        first: String,
    },
    /// The caller passed a commit that is out of raft log order. Nothing was written.
    #[error(
        "database file {file}: {what} {}.{} is not above the last one, {}.{}",
        .next.main, .next.sub, .last.main, .last.sub
    )]
    OutOfOrder {
        /// Path of the file.
        file: String,
        /// Either `record` or `applied index`. For the latter, `main` holds the index and `sub` holds the term.
        what: &'static str,
        /// The new value.
        next: Revision,
        /// The last value in the file.
        last: Revision,
    },
}

impl Error {
    /// Returns whether the disk is full. The `usable` field of the error says whether the file can still be used.
    pub const fn is_no_space(&self) -> bool {
        matches!(self, Self::NoSpace { .. })
    }

    /// Returns whether the file is corrupt or unreadable. A failed write does not count as damage.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Io { action, source, .. } => *action == "read" && is_bad_sector(source),
            other => matches!(other, Self::Damaged { .. }),
        }
    }
}

/// Returns whether this is the error that a bad sector or a file system checksum mismatch produces.
pub(crate) fn is_bad_sector(error: &io::Error) -> bool {
    rustix::io::Errno::from_io_error(error) == Some(rustix::io::Errno::IO)
}

impl From<Error> for RecordsError {
    fn from(error: Error) -> Self {
        Self(error.to_string())
    }
}

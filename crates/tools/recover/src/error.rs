//! Errors from reading a data directory, from creating a new one, and from a rehearsal.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use etched_datadir::error::{RestoreError, StartError};
use etched_datadir::import::ImportError;
use etched_storage::Error as StorageError;
use etched_wal::Error as LogError;

/// The reason why nothing can be recovered from a directory.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The directory is locked.
    #[error("it is in use by a server: stop that server first")]
    InUse,
    /// The directory is empty.
    #[error("it is empty")]
    Empty,
    /// The directory is not a member's data directory.
    #[error("it is not a data directory: it has no file member/snap/db")]
    NoStore,
    /// The WAL is stored elsewhere or is lost.
    #[error(
        "it has no write-ahead log in member/wal: if the server ran with --wal-dir, copy that directory to member/wal; if the log is lost, add --without-log"
    )]
    NoLog,
    /// The member never received an entry.
    #[error("its member has never received any data")]
    NoData,
    /// The database file has never been checkpointed, and the WAL was not read.
    #[error(
        "its database is still empty: all data that its member had is only in the write-ahead log, member/wal"
    )]
    OnlyInLog,
    /// The database was written by an unsupported etcd release.
    #[error("its database was not written by etcd 3.5 to 3.8 or by etched")]
    Version,
    /// A snapshot from the leader replaced the log, but the database is missing or older than that snapshot.
    #[error(
        "its database ends at index {store}, but its WAL begins at {mark}: the database was replaced by an older one"
    )]
    StoreBehindLog {
        /// The database's applied index.
        store: u64,
        /// Index before the first entry of the log.
        mark: u64,
    },
    /// The database and the WAL do not belong together.
    #[error(
        "its WAL has no entry {index} of term {term}, where its database ends: they do not belong together"
    )]
    OtherLog {
        /// The database's applied index.
        index: u64,
        /// The term of the database's last applied entry.
        term: u64,
    },
    /// The WAL metadata cannot be decoded.
    #[error("its write-ahead log contains no member ID")]
    Metadata,
    /// etcd's database is damaged.
    #[error("member/snap/db: {0}")]
    Database(#[from] etched_bolt::Error),
    /// An error in etched's database file.
    #[error(transparent)]
    Storage(StorageError),
    /// A WAL error.
    #[error(transparent)]
    Log(LogError),
    /// A row cannot be read, or an entry cannot be applied.
    #[error(transparent)]
    Start(#[from] StartError),
    /// An error of the operating system.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// The attempted action.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

impl From<StorageError> for ReadError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::InUse { .. } => Self::InUse,
            error => Self::Storage(error),
        }
    }
}

impl From<LogError> for ReadError {
    fn from(error: LogError) -> Self {
        match error {
            LogError::Locked { .. } => Self::InUse,
            error => Self::Log(error),
        }
    }
}

pub(crate) fn io_error(
    action: &'static str,
    path: &Path,
) -> impl FnOnce(io::Error) -> ReadError + use<> {
    let path = path.to_owned();
    move |source| ReadError::Io { action, path, source }
}

/// The reason why the new data directory could not be created.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The directory could not be read a second time, after the comparison.
    #[error(transparent)]
    Directory(#[from] ReadError),
    /// The directory changed after the comparison, for example because a server ran on it.
    #[error("it has changed since it was compared with the others")]
    Changed,
    /// The new directory would be inside this source directory.
    #[error("the new directory must not be inside {}", .0.display())]
    Overlap(PathBuf),
    /// The new directory cannot be written.
    #[error(transparent)]
    Write(#[from] RestoreError),
}

impl From<ImportError> for RecoverError {
    fn from(error: ImportError) -> Self {
        Self::Write(error.into())
    }
}

/// Why a rehearsal has no result.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Inconclusive(pub(crate) String);

pub(crate) fn context<E: Display>(step: &'static str) -> impl Fn(E) -> Inconclusive {
    move |error| Inconclusive(format!("{step}: {error}"))
}

pub(crate) const BAD_SNAPSHOT: &str = "the snapshot cannot be used";
pub(crate) const BAD_COPY: &str =
    "the copy is inconsistent or damaged, or etched would refuse the directory";
pub(crate) const BAD_WORK: &str = "cannot use the temporary files";

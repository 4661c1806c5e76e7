//! The reasons why a copy fails, and why one of its attempts ends.

use etched_datadir::error::RestoreError;
use etched_datadir::import::ImportError;
use tonic::Status;

use crate::follow::ClusterError;

/// A copy gives up after this many restarts in a row without catching up with the source.
pub(super) const RESTARTS_MAX: u32 = 3;

/// The reason why a copy has failed.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// An error in the data directory or its database.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The TLS files are invalid.
    #[error(transparent)]
    TlsFiles(ClusterError),
    /// No endpoint has ever responded.
    #[error("cannot reach the source: {0}")]
    Unreachable(String),
    /// The source rejected a request.
    #[error("the source refuses: {0}")]
    Refused(String),
    /// The source does not permit this user to take a snapshot.
    #[error(
        "the source refuses: {0}; copying requires a snapshot, and only users with the role root may take one: specify one in --user"
    )]
    NotRoot(String),
    /// The source sent an invalid snapshot, or the snapshot cannot be stored.
    #[error("cannot take the snapshot: {0}")]
    Snapshot(String),
    /// The directory has an unfinished copy of another cluster.
    #[error("{} has an unfinished copy of cluster {found:x}, but the source is cluster {source_is:x}: remove it, or choose another data directory", dir.display())]
    OtherCluster {
        /// The directory that holds the unfinished copy.
        dir: std::path::PathBuf,
        /// The ID of the cluster that was being copied.
        found: u64,
        /// The source's cluster ID.
        source_is: u64,
    },
    /// The source changed too often in ways that need a new snapshot.
    #[error("gave up after {RESTARTS_MAX} attempts to copy the source: {0}")]
    InVain(String),
    /// The keys of the copy differ from those of the source.
    #[error(
        "the copy differs from the source: at revision {revision}, the copy has hash {ours} and the source has hash {theirs}; the copy was removed"
    )]
    Differs {
        /// The revision of both hashes.
        revision: i64,
        /// The source's hash.
        theirs: u32,
        /// The copy's hash.
        ours: u32,
    },
    /// An operating system error.
    #[error("cannot begin: {0}")]
    Begin(std::io::Error),
}

impl From<ImportError> for CopyError {
    fn from(error: ImportError) -> Self {
        Self::Restore(error.into())
    }
}

/// The reason why an attempt has ended.
pub(super) enum AttemptError {
    Cluster(ClusterError),
    /// The copy cannot be continued. The next attempt begins with a new snapshot.
    Restart(String),
    /// A permanent error that a retry would not fix.
    Failed(CopyError),
}

impl From<ClusterError> for AttemptError {
    fn from(error: ClusterError) -> Self {
        match error {
            ClusterError::Compacted(revision) => Self::Restart(format!(
                "the source was compacted at revision {revision} before the copy had reached it"
            )),
            error => Self::Cluster(error),
        }
    }
}

impl From<Status> for AttemptError {
    fn from(status: Status) -> Self {
        ClusterError::from(status).into()
    }
}

impl From<CopyError> for AttemptError {
    fn from(error: CopyError) -> Self {
        Self::Failed(error)
    }
}

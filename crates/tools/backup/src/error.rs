//! The reasons why a backup cannot be written or read.

use std::error::Error as StdError;
use std::io;

use crate::names::{Millis, TimelineName};

/// An error from reading or writing a backup.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{repository:?} is not a valid backup location: {reason}")]
    BadLocation { repository: String, reason: &'static str },
    #[error("cannot use {repository}: {reason}")]
    Settings { repository: String, reason: String },
    #[error("the backup is encrypted: use --identity to specify the file with its secret key")]
    NoIdentity,
    #[error("no key in --identity can decrypt {name}")]
    WrongIdentity { name: String },
    #[error(
        "the backup in {0} is encrypted: add --recipient, or use another location for a backup without encryption"
    )]
    NoRecipient(String),
    #[error(
        "the newest timeline {newest} has no base, so it cannot be restored; to restore earlier data, add --timeline {older}"
    )]
    NewestHasNoBase { newest: TimelineName, older: TimelineName },
    #[error(
        "the newest timeline {newest} is missing from the backup; to restore earlier data, add --timeline {older}"
    )]
    NewestIsMissing { newest: TimelineName, older: TimelineName },
    #[error("the cluster lost the data of an earlier timeline, so timeline {later} lacks it")]
    Abandoned {
        repository: String,
        /// Oldest first, and never empty.
        abandoned: Vec<AbandonedTimeline>,
        later: TimelineName,
    },
    #[error("the backup has no abandoned timeline {0:?}")]
    NotAbandoned(String),
    #[error("there is no backup in {0}")]
    Empty(String),
    #[error("{0} contains other files, but no backup")]
    Foreign(String),
    #[error("cannot use {repository}: {}{hint}", one_line(error))]
    Storage { repository: String, error: Box<object_store::Error>, hint: &'static str },
    #[error("{name} is missing from the backup")]
    Missing { name: String },
    #[error("{name} is damaged: {reason}")]
    Damaged { name: String, reason: String },
    #[error(
        "revision {0} cannot be restored: the backup has no changes for it, or no base before it"
    )]
    NoRevision(i64),
    #[error(
        "revisions {first} to {last} are missing, so later ones cannot be restored; to restore the last revision before the gap, add --revision {}",
        first - 1
    )]
    MissingRevisions { first: i64, last: i64 },
    #[error(
        "two clusters were backed up to this location at the same time: add --timeline {0} or --timeline {1}"
    )]
    TwoTimelines(TimelineName, TimelineName),
    #[error("the backup has no timeline {0:?}")]
    NoTimeline(String),
    #[error(
        "revision {0} may have keys that authentication protected, but no usable base has its user root; wait for the next base, choose an earlier revision, or run \"backup restore\" with --allow-no-auth, which lets every client read and write the restored keys"
    )]
    NoRoot(i64),
    #[error("the backup has no base yet")]
    NoBase,
    #[error("the requested time is before the start of the backup")]
    BeforeBegin { begin: Millis },
    #[error("the requested time is after the end of the backup")]
    AfterEnd { end: Millis },
    #[error("received revision {actual}, but expected revision {expected}")]
    Gap { expected: i64, actual: i64 },
    #[error("the snapshot is incomplete or damaged")]
    Snapshot,
    #[error(
        "the member sent an outdated snapshot at revision {snapshot_revision}, but the cluster is at revision {cluster_revision}"
    )]
    OldSnapshot { snapshot_revision: i64, cluster_revision: i64 },
    #[error(transparent)]
    Import(#[from] etched_datadir::import::ImportError),
    #[error("cannot read the snapshot of the backup: {0}")]
    Database(#[from] etched_bolt::Error),
    #[error("cannot use the temporary files: {0}")]
    Io(#[from] io::Error),
}

/// A timeline whose data the cluster lost without a deliberate restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AbandonedTimeline {
    pub name: TimelineName,
    /// The last revision that can be restored.
    pub revision: i64,
    /// The last time at which the cluster was known to have that revision.
    pub until: Millis,
}

/// Extracts the cause, without the request and retry details that the object store adds.
fn one_line(error: &object_store::Error) -> String {
    let text = error.to_string();
    // S3, Google Cloud Storage and Azure respond with a document that contains a human-readable message.
    let message = text.split_once("<Message>").and_then(|(_, rest)| rest.split_once("</Message>"));
    let reason = match message {
        Some((message, _)) => message.to_owned(),
        None => causes(error).last().unwrap_or(error).to_string(),
    };
    reason.trim().lines().next().unwrap_or_default().to_owned()
}

/// Iterates over an error and its chain of sources.
pub(crate) fn causes<'e>(
    error: &'e (dyn StdError + 'static),
) -> impl Iterator<Item = &'e (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |&cause| cause.source())
}

impl Error {
    /// Whether an object is corrupt or missing, in which case retrying cannot help.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Damaged { .. } | Self::Missing { .. })
    }

    pub(crate) fn damaged(name: &str, reason: impl ToString) -> Self {
        Self::Damaged { name: name.to_owned(), reason: reason.to_string() }
    }
}

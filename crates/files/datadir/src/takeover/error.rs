//! The errors that prevent the conversion of etcd's data directory.

use std::io;
use std::path::{Path, PathBuf};

use etched_cluster::state::{BadRow, Cluster};
use etched_cluster::version::OWN;
use etched_proto::raftpb::ConfState;
use etched_storage::Error as StorageError;

use crate::import::ImportError;

/// Why a data directory of etcd cannot be converted.
#[derive(Debug, thiserror::Error)]
pub enum TakeOverError {
    /// An etcd is running on the directory.
    #[error("it is in use by another process: stop that etcd first")]
    InUse,
    /// The database cannot be read.
    #[error("member/snap/db: {0}")]
    Database(#[from] etched_bolt::Error),
    /// The database contents cannot be imported.
    #[error("member/snap/db: {0}")]
    Content(ImportError),
    /// The new store cannot be written. The error contains its path.
    #[error("cannot write the new database: {0}")]
    NewFile(#[from] StorageError),
    /// A WAL error.
    #[error(transparent)]
    Log(#[from] etched_wal::Error),
    /// A membership change in the WAL is invalid.
    #[error(transparent)]
    Consensus(#[from] etched_consensus::Error),
    /// The database has no `meta` bucket.
    #[error("member/snap/db has no bucket \"meta\": it is not etcd's")]
    NoMeta,
    /// A row in the `meta` bucket is malformed.
    #[error("member/snap/db: row {name:?} of bucket \"meta\" is not a number of eight bytes")]
    MetaRow {
        /// Its name.
        name: &'static str,
    },
    /// Rows of members, leases, users or other tables are malformed, or invalid for this version.
    #[error("member/snap/db: {0}")]
    Rows(String),
    /// The storage version is not supported.
    #[error("its storage version is {version}; only data from etcd 3.4 to 3.8 can be converted")]
    Version {
        /// The version in the database.
        version: String,
    },
    /// The cluster version is too new, and cannot be lowered because the cluster has other members.
    #[error(
        "its cluster has version {version}, and etched can only be a member of a cluster of version {OWN} or lower: \
         start etcd again, run `ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl downgrade enable {}`, and stop etcd when \
         `ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl endpoint status` shows storage version {OWN}", OWN.short()
    )]
    NewerCluster {
        /// The cluster version.
        version: String,
    },
    /// The directory was written by etcd before 3.4.
    #[error(
        "it was written by an etcd older than 3.4: upgrade that etcd to 3.4, or restore a snapshot of it"
    )]
    TooOld,
    /// Keys, users or roles of the v2 API would be lost.
    #[error(
        "it has data of the v2 API, such as {key:?}, which etched does not serve. Copy what you need with etcd. To \
         convert the directory without this data, create the empty file {}", consent.display()
    )]
    V2Data {
        /// An example key.
        key: String,
        /// The file that allows the conversion.
        consent: PathBuf,
    },
    /// The membership at an etcd 3.4 snapshot cannot be read from its `.snap` file.
    #[error(
        "its last snapshot was written by etcd 3.4, and the membership at that snapshot cannot be read from {} \
         ({source}): run etcd 3.5 with --snapshot-count=10 until it has written another snapshot", path.display()
    )]
    NoMembers {
        /// The `.snap` file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The WAL is missing.
    #[error("its write-ahead log in {} is missing", dir.display())]
    NoLog {
        /// The expected WAL directory.
        dir: PathBuf,
    },
    /// Both the data directory and `--wal-dir` contain a WAL.
    #[error(transparent)]
    TwoLogs(#[from] TwoLogs),
    /// The WAL has no valid snapshot record to start reading from.
    #[error("its write-ahead log has no valid snapshot record")]
    NoMark,
    /// The WAL metadata cannot be decoded.
    #[error("the metadata of its write-ahead log cannot be decoded")]
    Metadata,
    /// The log starts after the database's index.
    #[error(
        "the database is at index {database}, but the write-ahead log begins after index {mark}: if etcd was stopped \
         while receiving a snapshot from its leader, start etcd once more so that it installs the snapshot; \
         otherwise, the database was replaced by an older one"
    )]
    Behind {
        /// Index of the database.
        database: u64,
        /// The snapshot index after which the WAL begins.
        mark: u64,
    },
    /// The WAL ends before the database's applied index.
    #[error(
        "the database is at index {database}, but the write-ahead log ends at {last}: if etcd was stopped soon after \
         receiving a snapshot from its leader, start etcd once more, with the other members running, until it has \
         caught up; otherwise, the database and the log do not belong together"
    )]
    Ahead {
        /// Index of the database.
        database: u64,
        /// Last index of the log.
        last: u64,
    },
    /// The WAL ends before its commit index.
    #[error(
        "its write-ahead log marks entries up to {commit} as committed, but ends at {last}: it has lost its end"
    )]
    Commit {
        /// Commit index in the last hard state.
        commit: u64,
        /// Last index of the log.
        last: u64,
    },
    /// The WAL and the database belong to different histories.
    #[error(
        "entry {index} has term {log} in the write-ahead log and {database} in the database: they do not belong \
         together"
    )]
    Term {
        /// The database's index.
        index: u64,
        /// Term in the log.
        log: u64,
        /// Term in the database.
        database: u64,
    },
    /// The member rows are stale, and the v2 store is missing.
    #[error(
        "the members are {log} according to the write-ahead log but {database} according to the database, and the \
         .snap file that would resolve this is missing: restore the files member/snap/*.snap, or replace this member"
    )]
    Disagree {
        /// The members according to the WAL.
        log: Ids,
        /// The members according to the database.
        database: Ids,
    },
    /// The local member has been removed from its cluster.
    #[error("its member {own:x} is not in the cluster's member list (members: {ids})")]
    NoMember {
        /// The member's id.
        own: u64,
        /// The members of the cluster.
        ids: Ids,
    },
    /// An unapplied entry of the log cannot be applied by this server.
    #[error("{0}")]
    Entry(String),
    /// The final rename is done, but could not be synced: see `StartError::TakenOver`.
    #[error("the directory was converted, but the result may not have been synced to disk: {0}")]
    NotSynced(io::Error),
    /// An I/O operation failed.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// What was attempted.
        action: &'static str,
        /// The file involved.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

impl From<BadRow> for TakeOverError {
    fn from(row: BadRow) -> Self {
        Self::Rows(row.to_string())
    }
}

impl From<ImportError> for TakeOverError {
    fn from(error: ImportError) -> Self {
        match error {
            ImportError::Storage(error) => error.into(),
            ImportError::Database(error) => error.into(),
            error => Self::Content(error),
        }
    }
}

pub(super) fn io_error(
    action: &'static str,
    path: &Path,
) -> impl FnOnce(io::Error) -> TakeOverError {
    let path = path.to_owned();
    move |source| TakeOverError::Io { action, path, source }
}

/// Both the data directory and `--wal-dir` contain a log.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "there is a write-ahead log in {} and another one in {}, and the database belongs to only one of them. After a \
     restore without --wal-dir, it belongs to the first, so omit --wal-dir, or replace the second log with the first; \
     otherwise remove the first",
    default_dir.display(), configured_dir.display()
)]
pub struct TwoLogs {
    /// The log in the data directory.
    pub(super) default_dir: PathBuf,
    /// The log in `--wal-dir`.
    pub(super) configured_dir: PathBuf,
}

/// Members for an error message: their ids, and whether they are learners.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ids(pub(super) Vec<(u64, bool)>);

impl Ids {
    pub(super) fn from_cluster(cluster: &Cluster) -> Self {
        Self(cluster.members.values().map(|member| (member.id, member.is_learner)).collect())
    }

    pub(super) fn conf_state(&self) -> ConfState {
        let ids_with_role = |learner_role| {
            let matching = self.0.iter().filter(move |(_, is_learner)| *is_learner == learner_role);
            matching.map(|(id, _)| *id).collect()
        };
        ConfState {
            voters: ids_with_role(false),
            learners: ids_with_role(true),
            ..ConfState::default()
        }
    }
}

impl std::fmt::Display for Ids {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.0.is_empty() {
            return formatter.write_str("none");
        }
        let ids = self.0.iter().map(|(id, is_learner)| {
            let suffix = if *is_learner { " (learner)" } else { "" };
            format!("{id:x}{suffix}")
        });
        formatter.write_str(&ids.collect::<Vec<_>>().join(", "))
    }
}

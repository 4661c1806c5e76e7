//! Tells damage from other failures, and says what an operator can do about it.

use etched_datadir::error::StartError;
use etched_datadir::paths::Paths;
use etched_storage::Error as StorageError;
use etched_wal::Error as WalError;
use etched_wal::disk::Disk;
use serde::{Deserialize, Serialize};

use super::{AUTO_JOIN, SELF_REPAIR};
use crate::config::Config;
use crate::raft::lost_entries;

/// What has to be repaired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// The store's file is damaged, missing or too old.
    Store,
    /// The store has other data than those of a quorum.
    Divergence,
    /// The log is damaged, missing or too old. The member must not vote under its id again.
    Member,
}

impl Kind {
    pub const ALL: [Self; 3] = [Self::Store, Self::Divergence, Self::Member];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Store => "store",
            Self::Divergence => "divergence",
            Self::Member => "member",
        }
    }

    /// Whether the settings allow this repair.
    pub fn is_allowed(self, config: &Config) -> bool {
        !config.force_new_cluster
            && config.is_on(if self == Self::Member { AUTO_JOIN } else { SELF_REPAIR })
    }
}

/// Damage, and how it was found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Damage {
    pub kind: Kind,
    pub reason: String,
}

impl Damage {
    /// The damage that has stopped a start. None for other errors, such as a full disk or a newer format.
    pub fn of_start(error: &StartError, disk: &impl Disk, paths: &Paths) -> Option<Self> {
        use etched_consensus::Error::{StoreAheadOfLog, Wal};
        let kind = match error {
            StartError::Bootstrap(_) if lost_entries::is_recorded(disk, &paths.wal) => Kind::Member,
            StartError::Wal(error) | StartError::Consensus(Wal(error)) if is_damaged(error) => {
                Kind::Member
            }
            StartError::Consensus(StoreAheadOfLog { .. })
            | StartError::BadMetadata { .. }
            | StartError::LogMissing { .. } => Kind::Member,
            StartError::Storage(
                StorageError::Damaged { .. }
                | StorageError::Missing { .. }
                | StorageError::Foreign { .. },
            )
            | StartError::Store(_)
            | StartError::Lease(_)
            | StartError::Auth(_)
            | StartError::BadRow(_)
            | StartError::BadMetaRow { .. }
            | StartError::NoHash { .. }
            | StartError::StoreBehindLog { .. } => Kind::Store,
            _ => return None,
        };
        // A store that is lost together with its log leaves nothing to keep.
        let kind = if etched_wal::exists(disk, &paths.wal).ok()? { kind } else { Kind::Member };
        Some(Self { kind, reason: error.to_string() })
    }

    /// The line with which a member ends that is not repaired. `member` is its id, if that is known.
    pub fn with_advice(&self, config: &Config, has_others: bool, member: Option<u64>) -> String {
        let (reason, dir) = (&self.reason, config.data_dir.display());
        if !has_others {
            return format!(
                "{reason}. A single server cannot repair itself. Move {dir} away, and restore a snapshot or a backup: \
                 etchedutl snapshot restore FILE --data-dir {dir}, or etchedutl backup restore --from PLACE --data-dir {dir}"
            );
        }
        let gate = match self.kind {
            Kind::Member if !config.is_on(AUTO_JOIN) => {
                ". With --feature-gates=AutoJoin=true on all members, that needs no command"
            }
            _ => "",
        };
        if reason.contains(REMOVE) {
            let gate = if reason.contains(AUTO_JOIN) { "" } else { gate };
            return format!("{reason}{gate}");
        }
        let id = member.map_or_else(|| "ID".to_owned(), |id| format!("{id:x}"));
        let (name, urls) = (&config.name, config.advertise_peer_urls.join(","));
        format!(
            "{reason}. Replace this member: {REMOVE} {id}, etcdctl member add {name} --peer-urls {urls}, move {dir} \
             away, and start it with --initial-cluster-state existing{gate}"
        )
    }
}

const REMOVE: &str = "etcdctl member remove";

const fn is_damaged(error: &WalError) -> bool {
    matches!(
        error,
        WalError::Damaged { .. }
            | WalError::MissingSegment { .. }
            | WalError::NoSegmentFor { .. }
            | WalError::SnapshotNotFound { .. }
            | WalError::SnapshotMismatch { .. }
    )
}

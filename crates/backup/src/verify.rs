//! Restores a backup into a temporary folder, with the code of a restore, and compares it with the cluster.

use std::sync::Arc;

use etched_client::Access;
use etched_datadir::error::StartError;
use etched_datadir::offline::{Offline, store_file};
use etched_mvcc::KvHash;

use crate::backup::Backup;
use crate::directory::{Server, scratch_plan};
use crate::error::Error;
use crate::names::{Base, Millis, TimelineName};
use crate::restore::{History, RestoreError, Restored, restore};
use crate::run::cluster::{Cluster, ClusterError};
use crate::timeline::Timeline;

/// A revision that can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verified {
    pub timeline: TimelineName,
    /// The hash of the restored keys.
    pub hash: KvHash,
    /// Whether the cluster has the same hash; false if no cluster was asked.
    pub is_compared: bool,
    /// Whether the restore lacks a change of users or roles.
    pub has_old_users: bool,
    /// A revision that the cluster is known to have reached, if the last one of the backup was wanted and is lower.
    pub later_revision: Option<i64>,
    /// When the backup ends, if its last revision was wanted.
    pub until: Option<Millis>,
}

/// The reason why a backup cannot be verified.
#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    #[error(transparent)]
    Backup(#[from] Error),
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error("cannot restore the backup: {0}")]
    Restore(etched_datadir::error::RestoreError),
    #[error("cannot read the restored store: {0}")]
    Store(Box<StartError>),
    #[error("{damage}; revision {revision} can still be restored from another base")]
    DamagedBase { revision: i64, damage: String },
    #[error("the backup has nothing of the cluster {0:016x}")]
    OtherCluster(u64),
    #[error(
        "the cluster's hash at revision {0} covers changes that the backup does not have: compare another revision"
    )]
    NotComparable(i64),
    #[error(
        "the backup differs from the cluster: at revision {revision}, the backup has hash {ours} and the cluster has hash {theirs}"
    )]
    Differs { revision: i64, ours: u32, theirs: u32 },
}

/// Restores a revision in a temporary folder; None is the last one. With `access`, compares its HashKV with the cluster's.
///
/// # Errors
/// [`VerifyError`].
pub async fn verify(
    backup: &Backup,
    revision: Option<i64>,
    access: Option<&Access>,
) -> Result<Verified, VerifyError> {
    let cluster = access.map(Cluster::new).transpose()?;
    let mut now = None;
    if let Some(cluster) = &cluster {
        now = Some(cluster.connect().await?.1);
    }
    let id = now.map(|now| now.cluster_id);
    // Only the last revision stands for the present cluster.
    let now = now.filter(|_| revision.is_none());
    let is_asked = |timeline: &Timeline| id.is_none_or(|id| timeline.name.cluster == id);
    if let Some(id) = id.filter(|_| !backup.timelines.iter().any(is_asked)) {
        return Err(VerifyError::OtherCluster(id));
    }
    let timeline = match revision {
        Some(_) => backup.newest(is_asked)?.ok_or(Error::NoBase)?,
        None => backup.present(is_asked)?,
    };
    let of_state = timeline.states.last().filter(|_| revision.is_none());
    let reached = now.map(|now| now.revision).or(of_state.map(|state| state.revision));
    let (revision, until) = match revision {
        Some(revision) => (revision, None),
        None => timeline.last_span().map(|span| (span.last, Some(span.until)))?,
    };
    // A restore needs it to choose the users.
    backup.state(timeline, revision).await?;
    let mut theirs = None;
    if let Some(cluster) = &cluster {
        theirs = Some(cluster.hash(revision).await?);
    }
    let (ours, restored) =
        restored_hash(backup, timeline, revision, theirs.map(|hash| hash.compact_revision)).await?;
    match theirs {
        Some(theirs) if theirs.hash != ours.hash => {
            Err(VerifyError::Differs { revision, ours: ours.hash, theirs: theirs.hash })
        }
        _ => match restored.damaged_bases.into_iter().next() {
            Some(damage) => Err(VerifyError::DamagedBase { revision, damage }),
            None => Ok(Verified {
                timeline: timeline.name,
                hash: ours,
                is_compared: theirs.is_some(),
                has_old_users: restored.old_users.is_some()
                    || now.is_some_and(|now| now.auth != restored.auth),
                later_revision: reached.filter(|later| *later > revision),
                until,
            }),
        },
    }
}

/// Restores a base alone, with the changes up to the next base. Returns the revision that this gives.
///
/// # Errors
/// [`VerifyError`].
pub async fn verify_base(
    backup: &Backup,
    timeline: &Timeline,
    base: Base,
) -> Result<i64, VerifyError> {
    let alone = Timeline { bases: vec![base], ..timeline.clone() };
    let last = alone.spans().pop().map_or(base.revision, |span| span.last);
    let next = timeline.bases.iter().find(|next| **next > base);
    let revision = next.map_or(last, |next| next.revision.min(last));
    // A restore to a time after this base chooses its users by one of these states.
    for state in
        timeline.states.iter().filter(|state| (base.revision..=revision).contains(&state.revision))
    {
        backup.repository().get(&format!("{}/states/{state}", timeline.name)).await?;
    }
    Ok(restored_hash(backup, &alone, revision, None).await?.0.revision)
}

/// The hash at a revision after a compaction at `floor`; None is the one that the backup knows.
async fn restored_hash(
    backup: &Backup,
    timeline: &Timeline,
    revision: i64,
    floor: Option<i64>,
) -> Result<(KvHash, Restored), VerifyError> {
    let folder = tempfile::tempdir().map_err(Error::from)?;
    let (plan, progress) = (scratch_plan(folder.path()), Arc::default());
    let floor = floor.map(|floor| floor.max(1));
    let history = floor.map_or(History::OfCluster, History::From);
    let restored =
        restore(backup, timeline, revision, history, &plan, Server::Etched, &progress).await;
    let restored = restored.map_err(|error| match error {
        RestoreError::Backup(error) => VerifyError::Backup(error),
        RestoreError::Directory(error) => VerifyError::Restore(error),
    })?;
    // The cluster hashes records that no base has.
    if floor.is_some_and(|floor| restored.floor > floor) {
        return Err(VerifyError::NotComparable(revision));
    }
    let hash = Offline::default().hash_kv(&store_file(&plan.data_dir), revision, &progress);
    let hash = hash.map_err(|error| VerifyError::Store(error.into()))?;
    Ok((hash, restored))
}

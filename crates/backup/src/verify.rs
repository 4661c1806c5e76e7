//! Restores a backup into a temporary store, and compares it with the cluster.

use etched_migrate::plan::CopyError;
use etched_migrate::scratch_store::ScratchStore;
use etched_mvcc::KvHash;

use crate::backup::Backup;
use crate::changes::Keys;
use crate::error::Error;
use crate::names::TimelineName;
use crate::run::cluster::{Access, Cluster, ClusterError};
use crate::timeline::Timeline;

/// A revision that can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verified {
    pub timeline: TimelineName,
    /// The hash of the restored keys.
    pub hash: KvHash,
    /// Whether the cluster has the same hash; false if no cluster was asked.
    pub is_compared: bool,
}

/// The reason why a backup cannot be verified.
#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    #[error(transparent)]
    Backup(#[from] Error),
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error("cannot restore the backup: {0}")]
    Restore(#[from] CopyError),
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
    let mut id = None;
    if let Some(cluster) = &cluster {
        id = Some(cluster.id().await?);
    }
    let is_asked = |timeline: &Timeline| id.is_none_or(|id| timeline.name.cluster == id);
    if let Some(id) = id.filter(|_| !backup.timelines.iter().any(is_asked)) {
        return Err(VerifyError::OtherCluster(id));
    }
    let timeline = backup.newest(is_asked)?.ok_or(Error::NoBase)?;
    let revision = match revision {
        Some(revision) => revision,
        None => timeline.last_span()?.last,
    };
    // A restore needs it to choose the users.
    backup.state(timeline, revision).await?;
    let mut theirs = None;
    if let Some(cluster) = &cluster {
        theirs = Some(cluster.hash(revision).await?);
    }
    let ours =
        restored_hash(backup, timeline, revision, theirs.map(|hash| hash.compact_revision)).await?;
    match theirs {
        Some(theirs) if theirs.hash != ours.hash => {
            Err(VerifyError::Differs { revision, ours: ours.hash, theirs: theirs.hash })
        }
        _ => Ok(Verified { timeline: timeline.name, hash: ours, is_compared: theirs.is_some() }),
    }
}

/// The hash at a revision after a compaction at `floor`; None is that of the base.
async fn restored_hash(
    backup: &Backup,
    timeline: &Timeline,
    revision: i64,
    floor: Option<i64>,
) -> Result<KvHash, VerifyError> {
    let mut base = timeline.newest_base(revision)?;
    if floor.is_some_and(|floor| base.floor > floor.max(1)) {
        // The cluster hashes records that this base does not have.
        base = timeline.oldest_base(revision)?;
        if floor.is_some_and(|floor| base.floor > floor.max(1)) {
            return Err(VerifyError::NotComparable(revision));
        }
    }
    let folder = tempfile::tempdir().map_err(Error::from)?;
    let mut store = ScratchStore::new(folder.path())?;
    let mut snapshot = store.snapshot_file()?;
    backup.fetch_snapshot(timeline, base, &mut snapshot).await?;
    let last = store.fill(snapshot, timeline.name.cluster)?;
    let mut changes = backup.changes(timeline, last + 1..=revision, Keys::all())?;
    while let Some(part) = changes.next().await? {
        store.add(part.changes.into_iter().map(|change| change.event).collect())?;
    }
    Ok(store.hash(floor.unwrap_or(base.floor), revision)?)
}

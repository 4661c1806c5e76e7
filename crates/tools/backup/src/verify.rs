//! Restores a backup into a temporary directory with the regular restore code, and compares the result with the
//! cluster.
//!
//! `prune` may remove objects and the cluster may compact concurrently, so a failed step is retried with a fresh
//! listing.

use std::sync::Arc;
use std::time::Duration;

use etched_client::ClientConfig;
use etched_datadir::error::StartError;
use etched_datadir::offline::{Offline, store_file};
use etched_mvcc::KvHash;
use etched_system::ScratchDir;

use crate::backup::Backup;
use crate::directory::{TargetServer, scratch_plan};
use crate::error::Error;
use crate::follow::{Cluster, ClusterError};
use crate::gaps::{Gap, gaps};
use crate::names::{Base, Millis, TimelineName};
use crate::notes::Note;
use crate::restore::{HistoryRetention, RestoreError, RestoreOptions, Restored, restore};
use crate::snapshot::base_name;
use crate::timeline::Timeline;

/// After this many attempts, a step fails even if the backup is still changing.
const ATTEMPTS_MAX: usize = 8;
/// Delay before a retry, which gives a running backup time to catch up with the cluster's compact revision.
const CATCH_UP_PAUSE: Duration = Duration::from_secs(1);

/// The result of a successful verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verified {
    pub timeline: TimelineName,
    /// The hash of the restored keys.
    pub hash: KvHash,
    /// Whether the hash was compared with the cluster's and matched. False if no cluster was given.
    pub is_compared: bool,
    /// Whether the restore lacks a change of users or roles.
    pub has_stale_auth: bool,
    /// A revision beyond the end of the backup that the cluster is known to have reached. Set only when verifying the
    /// backup's last revision.
    pub later_revision: Option<i64>,
    /// The backup's end time. Set only when verifying its latest revision.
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
    #[error("cannot read the restored database: {0}")]
    Store(Box<StartError>),
    #[error("{damage}; revision {revision} can still be restored from another base")]
    DamagedBase { revision: i64, damage: String },
    #[error("the backup contains no data from cluster {0:016x}")]
    OtherCluster(u64),
    #[error(
        "the cluster's hash at revision {0} covers changes that the backup does not have: compare another revision"
    )]
    NotComparable(i64),
    #[error("cannot compare revision {0} with the cluster: required revision has been compacted")]
    Compacted(i64),
    #[error(
        "the backup differs from the cluster: at revision {revision}, the backup has hash {ours} and the cluster has hash {theirs}"
    )]
    Differs { revision: i64, ours: u32, theirs: u32 },
}

impl VerifyError {
    /// Whether an object that was removed during or after the listing can cause this error.
    fn may_be_pruned(&self) -> bool {
        matches!(
            self,
            Self::DamagedBase { .. }
                | Self::NotComparable(_)
                | Self::Backup(
                    Error::Missing { .. } | Error::NoRevision(_) | Error::MissingRevisions { .. }
                )
        )
    }
}

/// Restores a revision into a temporary directory. `None` selects the last revision. If `access` is given, compares the
/// HashKV of the result with the cluster's.
///
/// # Errors
/// [`VerifyError`].
pub async fn verify(
    backup: &Backup,
    revision: Option<i64>,
    access: Option<&ClientConfig>,
) -> Result<Verified, VerifyError> {
    let mut backup = backup.clone();
    let mut attempts = 1..ATTEMPTS_MAX;
    loop {
        let error = match verify_listed(&backup, revision, access).await {
            Err(error) if attempts.next().is_some() => error,
            result => return result,
        };
        backup = match error {
            VerifyError::Compacted(_) if revision.is_none() => {
                tokio::time::sleep(CATCH_UP_PAUSE).await;
                backup.reopen().await?
            }
            error if error.may_be_pruned() => {
                Some(backup.reopen().await?).filter(|now| now.has_shrunk(&backup)).ok_or(error)?
            }
            error => return Err(error),
        };
    }
}

async fn verify_listed(
    backup: &Backup,
    revision: Option<i64>,
    access: Option<&ClientConfig>,
) -> Result<Verified, VerifyError> {
    let cluster = access.map(Cluster::new).transpose()?;
    let mut now = None;
    if let Some(cluster) = &cluster {
        now = Some(cluster.connect().await?.1);
    }
    let id = now.map(|now| now.cluster_id);
    // The cluster's current state is comparable only with the backup's latest revision.
    let now = now.filter(|_| revision.is_none());
    let is_selected = |timeline: &Timeline| id.is_none_or(|id| timeline.name.cluster == id);
    if let Some(id) = id.filter(|_| !backup.timelines.iter().any(is_selected)) {
        return Err(VerifyError::OtherCluster(id));
    }
    let timeline = match revision {
        Some(_) => backup.newest(is_selected)?.ok_or(Error::NoBase)?,
        None => backup.current_timeline(is_selected)?,
    };
    let last_state = timeline.states.last().filter(|_| revision.is_none());
    let cluster_revision = now.map(|now| now.revision).or(last_state.map(|state| state.revision));
    let (revision, until) = match revision {
        Some(revision) => (revision, None),
        None => timeline.last_span().map(|span| (span.last, Some(span.until)))?,
    };
    // Check that the state is readable, because a restore uses it to select users and roles.
    backup.state(timeline, revision).await?;
    let mut theirs = None;
    if let Some(cluster) = &cluster {
        theirs = Some(cluster.hash(revision).await?.ok_or(VerifyError::Compacted(revision))?);
    }
    let floor = theirs.map(|hash| hash.compact_revision.max(1));
    let history = floor.map_or(HistoryRetention::Uncompacted, HistoryRetention::From);
    let options = RestoreOptions { history, ..RestoreOptions::default() };
    let (ours, restored) = restored_hash(backup, timeline, revision, options).await?;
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
                has_stale_auth: restored.stale_auth_time.is_some()
                    || now.is_some_and(|now| now.auth != restored.auth),
                later_revision: cluster_revision.filter(|later| *later > revision),
                until,
            }),
        },
    }
}

/// Restores from this specific base, applying the changes up to the next base. Returns the resulting revision, or
/// `None` if the base and its note were removed after the listing.
///
/// # Errors
/// [`VerifyError`].
pub async fn verify_base(
    backup: &Backup,
    timeline: &Timeline,
    base: Base,
) -> Result<Option<i64>, VerifyError> {
    let mut timeline = timeline.clone();
    let mut attempts = 1..ATTEMPTS_MAX;
    loop {
        let error = match restore_base(backup, &timeline, base).await {
            Err(error) if error.may_be_pruned() && attempts.next().is_some() => error,
            result => return result.map(Some),
        };
        let repository = backup.repository();
        let name = timeline.name;
        if !repository.exists(&base_name(name, base)).await? {
            // `prune` removes a base's note before the base itself, so the base was lost if its note still exists.
            let is_lost = repository.exists(&Note::Base(base).path(name)).await?;
            return if is_lost { Err(error) } else { Ok(None) };
        }
        timeline = Some(Timeline::list(repository, name).await?)
            .filter(|now| now.has_shrunk(&timeline))
            .ok_or(error)?;
    }
}

/// Lists a timeline again, and returns it with its gaps.
///
/// # Errors
/// [`Error::Storage`].
pub async fn verify_timeline(
    backup: &Backup,
    name: TimelineName,
) -> Result<(Timeline, Vec<Gap>), Error> {
    let list = async || {
        let timeline = Timeline::list(backup.repository(), name).await?;
        gaps(backup, &timeline).await.map(|gaps| (timeline, gaps))
    };
    let first = list().await?;
    // Confirm a loss with a second listing: when `prune` removes a whole timeline, it also removes the notes that
    // explain its gaps.
    if first.1.iter().any(Gap::is_loss) { list().await } else { Ok(first) }
}

async fn restore_base(
    backup: &Backup,
    timeline: &Timeline,
    base: Base,
) -> Result<i64, VerifyError> {
    let single_base = Timeline { bases: vec![base], ..timeline.clone() };
    let last = single_base.spans().pop().map_or(base.revision, |span| span.last);
    let next = timeline.bases.iter().find(|next| **next > base);
    let revision = next.map_or(last, |next| next.revision.min(last));
    // A restore to a time after this base uses one of these state objects to select its users.
    for state in
        timeline.states.iter().filter(|state| (base.revision..=revision).contains(&state.revision))
    {
        backup.repository().get(&format!("{}/states/{state}", timeline.name)).await?;
    }
    // The users of that revision may be only in the next base.
    let options = RestoreOptions { allows_no_auth: true, ..RestoreOptions::default() };
    Ok(restored_hash(backup, &single_base, revision, options).await?.0.revision)
}

/// Restores a revision into a temporary directory, and returns its hash.
async fn restored_hash(
    backup: &Backup,
    timeline: &Timeline,
    revision: i64,
    options: RestoreOptions,
) -> Result<(KvHash, Restored), VerifyError> {
    let directory = ScratchDir::new_in(&std::env::temp_dir()).map_err(Error::from)?;
    let plan = scratch_plan(directory.path());
    let progress = Arc::default();
    let restored =
        restore(backup, timeline, revision, options, &plan, TargetServer::Etched, &progress).await;
    let restored = restored.map_err(|error| match error {
        RestoreError::Backup(error) => VerifyError::Backup(error),
        RestoreError::Directory(error) => VerifyError::Restore(error),
    })?;
    // The cluster's hash covers history that no base contains.
    if matches!(options.history, HistoryRetention::From(floor) if restored.floor > floor) {
        return Err(VerifyError::NotComparable(revision));
    }
    let hash = Offline::default().hash_kv(&store_file(&plan.data_dir), revision, &progress);
    let hash = hash.map_err(|error| VerifyError::Store(error.into()))?;
    Ok((hash, restored))
}

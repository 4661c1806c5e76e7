//! Converts between times and revisions. This requires a backup, because the cluster does not record when a change was
//! made.

use std::collections::BTreeMap;

use etched_backup::{Error, Millis};
use etched_keys::KeyRange;
use serde::{Deserialize, Serialize};

use crate::backup::Backup;
use crate::error::StoreError;
use crate::store::Store;

/// Maximum number of revisions per request.
const REVISIONS_MAX: usize = 100;

#[derive(Debug, Deserialize)]
pub(crate) struct Time {
    time: Millis,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct RevisionAtTime {
    /// The revision, or `None` if the requested time is before the start of the backup.
    revision: Option<i64>,
    /// The backup's start or end time, if the requested time is outside that range.
    edge: Option<Millis>,
    /// A period around the requested time in which the backup was not running or its clock was wrong.
    unsure: Option<(Millis, Millis)>,
}

fn backup(store: &Store) -> Result<&Backup, StoreError> {
    let text = "the cluster does not record the time of a change. To browse by time, start the console with --backup";
    store.backup.as_ref().ok_or(StoreError::BadRequest(text))
}

/// Returns the revision that was current at a given time.
///
/// # Errors
/// [`StoreError`].
pub(crate) async fn moment(
    store: &Store,
    Time { time }: Time,
) -> Result<RevisionAtTime, StoreError> {
    let find = async move |backup: &etched_backup::Backup, timeline: &etched_backup::Timeline| {
        // Search only the timeline that the console displays.
        let backup = backup.clone().select_timeline(&timeline.name.to_string())?;
        let (found, edge) = match backup.revision_at(time).await {
            Err(Error::BeforeBegin { begin }) => {
                return Ok(RevisionAtTime { edge: Some(begin), ..RevisionAtTime::default() });
            }
            Err(Error::AfterEnd { end }) => (backup.revision_at(end).await?, Some(end)),
            found => (found?, None),
        };
        Ok(RevisionAtTime {
            revision: Some(found.revision),
            edge,
            unsure: found.pause.or(found.clock_overlap),
        })
    };
    Ok(backup(store)?.read(find).await?)
}

#[derive(Debug, Deserialize)]
pub(crate) struct Revisions {
    revisions: Vec<i64>,
}

/// Returns the time at which the backup received each revision. Revisions without a recorded time are omitted.
///
/// # Errors
/// [`StoreError`].
pub(crate) async fn times(
    store: &Store,
    request: Revisions,
) -> Result<BTreeMap<i64, Millis>, StoreError> {
    let mut revisions = request.revisions;
    if revisions.len() > REVISIONS_MAX {
        return Err(StoreError::BadRequest("too many revisions in one request"));
    }
    revisions.retain(|revision| *revision > 0);
    revisions.sort_unstable();
    let find = async move |backup: &etched_backup::Backup, timeline: &etched_backup::Timeline| {
        let mut times = BTreeMap::new();
        let newest = revisions.last().copied().unwrap_or(0);
        for &first in &revisions {
            if times.contains_key(&first) {
                continue;
            }
            // One piece of the backup may contain several of the requested revisions.
            let changes = |last| backup.changes(timeline, first..=last, KeyRange::all());
            let mut changes = match changes(newest) {
                Err(Error::NoRevision(missing)) if missing <= first => continue,
                Err(Error::NoRevision(missing)) => changes(missing - 1)?,
                changes => changes?,
            };
            while let Some(part) = changes.next().await? {
                let change_times =
                    part.changes.iter().map(|change| (change.revision.main, change.time));
                times.extend(
                    change_times.filter(|(revision, _)| revisions.binary_search(revision).is_ok()),
                );
                if !part.changes.is_empty() {
                    break;
                }
            }
        }
        Ok(times)
    };
    Ok(backup(store)?.read(find).await?)
}

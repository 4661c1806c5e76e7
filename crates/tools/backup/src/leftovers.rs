//! Finds objects left by a killed writer or an interrupted `prune`: snapshot parts and timelines that have no base.
//!
//! A base may exist even though no listing shows it. Apparent leftovers are therefore removed only if they do not form
//! a complete snapshot, or if they would have expired even with their base.

use std::collections::BTreeMap;

use crate::backup::Backup;
use crate::check::{CheckDepth, check_base};
use crate::error::Error;
use crate::listing::Object;
use crate::names::{Millis, TimelineName, checksum_from_name};
use crate::snapshot::{is_complete_snapshot, snapshot_id};
use crate::timeline::Timeline;

/// The time for which a writer may still complete a base after storing the last part of its snapshot.
const UNFINISHED_GRACE_PERIOD: Millis = 24 * 3_600_000;

/// Returns the names of the leftovers among a timeline's `objects`. Restore points from before `horizon` need not be
/// retained.
pub(crate) async fn leftovers(
    backup: &Backup,
    timeline: &Timeline,
    objects: &[Object],
    horizon: Millis,
    now: Millis,
) -> Result<Vec<String>, Error> {
    if timeline.bases.is_empty()
        && let Some(stored) = objects.iter().map(|object| object.stored).max()
        && stored < now - UNFINISHED_GRACE_PERIOD
        && is_superseded(backup, timeline.name, stored, horizon).await?
    {
        return Ok(objects.iter().map(|object| object.name.clone()).collect());
    }
    let mut snapshots: BTreeMap<u32, Vec<&Object>> = BTreeMap::new();
    for (id, part) in objects.iter().filter_map(|part| Some((snapshot_id(&part.name)?, part))) {
        snapshots.entry(id).or_default().push(part);
    }
    for base in
        timeline.notes.iter().filter_map(|note| note.base()).chain(timeline.bases.iter().copied())
    {
        snapshots.remove(&base.id);
    }
    let mut names = Vec::new();
    for (id, parts) in snapshots {
        let stored = parts.iter().map(|part| part.stored).max().unwrap_or(now);
        if stored < now - UNFINISHED_GRACE_PERIOD
            && (is_superseded(backup, timeline.name, stored, horizon).await?
                || !may_be_complete(backup, timeline.name, id, &parts).await?)
        {
            names.extend(parts.iter().map(|part| part.name.clone()));
        }
    }
    Ok(names)
}

/// Whether this or a later timeline of the cluster has an intact base taken between `stored` and `horizon`.
async fn is_superseded(
    backup: &Backup,
    name: TimelineName,
    stored: Millis,
    horizon: Millis,
) -> Result<bool, Error> {
    for later in backup
        .timelines
        .iter()
        .filter(|later| later.name.cluster == name.cluster && later.name >= name)
    {
        for base in
            later.bases.iter().rev().filter(|base| stored < base.time && base.time <= horizon)
        {
            match check_base(backup.repository(), later.name, *base, CheckDepth::Contents).await {
                Err(error) if error.is_damage() => {}
                checked => return checked.map(|_| true),
            }
        }
    }
    Ok(false)
}

async fn may_be_complete(
    backup: &Backup,
    timeline: TimelineName,
    id: u32,
    parts: &[&Object],
) -> Result<bool, Error> {
    let repository = backup.repository();
    // Assume that encrypted parts are complete, because `prune` has no secret key. Also skip parts that were already
    // verified, so that a running backup does not download the same parts every hour.
    let may_be_complete = parts.iter().any(|part| checksum_from_name(&part.name).is_some())
        || parts.iter().all(|part| repository.has_changed(part) == Some(false))
        || is_complete_snapshot(repository, timeline, id).await?;
    if may_be_complete {
        parts.iter().for_each(|part| repository.mark_verified(part));
    }
    Ok(may_be_complete)
}

//! Removes expired data according to the retention policy.
//!
//! ```text
//! now - days ─────────── now - hours ─────────── now
//!    one base per day      all bases and changes
//! ```
//! Changes are kept from the last base before `now - hours`, so that any later point in time can be restored.
//!
//! The final state of a lost cluster is its most valuable restore point. The end of each timeline, and the last
//! revision before each gap, are therefore kept as long as the daily bases. An abandoned timeline is kept whole.
//!
//! A listing can omit objects, so each timeline is listed twice. If a base or piece is missing, the objects after it
//! are retained for the same time as if nothing were missing.

use std::collections::{BTreeMap, BTreeSet};

use etched_mvcc::Revision;

use crate::backup::Backup;
use crate::check::{CheckDepth, check_base, stale_base_error};
use crate::error::Error;
use crate::leftovers::leftovers;
use crate::listing::Object;
use crate::names::{Base, Millis, Piece, StateName, TimelineName, now};
use crate::notes::Note;
use crate::repository::Repository;
use crate::snapshot::snapshot_id;
use crate::timeline::{Span, Timeline};

const HOUR: Millis = 3_600_000;
const DAY: Millis = 24 * HOUR;

/// The retention policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// Number of hours for which any point in time can be restored.
    pub hours: u32,
    /// Number of days for which one restore point per day is kept.
    pub days: u32,
}

impl Retention {
    /// Returns the time before which restore points need not be retained, except for the last restore point.
    fn horizon(self, now: Millis) -> Millis {
        now - (Millis::from(self.hours) * HOUR).max(Millis::from(self.days) * DAY)
    }
}

/// A summary of the removed objects.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pruned {
    pub bases: usize,
    /// The names of all removed objects.
    pub objects: Vec<String>,
    pub bytes: u64,
}

/// The objects of a timeline that the retention policy no longer requires.
#[derive(Debug, Default, PartialEq, Eq)]
struct ExpiredObjects {
    bases: Vec<Base>,
    pieces: Vec<Piece>,
    states: Vec<StateName>,
    /// The base that the latest revisions depend on once the expired objects are removed. It must be intact.
    replaced_by: Option<Base>,
}

impl ExpiredObjects {
    /// Returns the highest revision that may depend on the expired objects. This includes the revision of the
    /// replacement base, because a retained piece can start before that base.
    fn last_revision(&self) -> Option<i64> {
        let piece_revisions = self.pieces.iter().map(|piece| piece.end.main - 1);
        let replaced = self.replaced_by.map(|base| base.revision);
        self.bases.iter().map(|base| base.revision).chain(piece_revisions).chain(replaced).max()
    }

    fn has_all_bases(&self, timeline: &Timeline) -> bool {
        self.bases.len() == timeline.bases.len()
    }
}

/// Removes expired objects, always keeping each cluster's newest state. With `is_dry_run`, only reports the objects.
///
/// # Errors
/// Fails on a storage error, or if the base that would replace older data is corrupt. The rest of the backup remains
/// restorable, and calling again resumes pruning.
pub async fn prune(backup: &Backup, keep: Retention, is_dry_run: bool) -> Result<Pruned, Error> {
    prune_at(backup, keep, is_dry_run, now()).await
}

pub(crate) async fn prune_at(
    backup: &Backup,
    keep: Retention,
    is_dry_run: bool,
    now: Millis,
) -> Result<Pruned, Error> {
    let repository = backup.repository();
    let mut pruned = Pruned::default();
    let mut damage = None;
    let horizon = keep.horizon(now);
    let abandoned = backup.abandoned();
    for (at, timeline) in backup.timelines.iter().enumerate() {
        if abandoned.iter().any(|old| old.name == timeline.name) {
            if !is_dry_run {
                backup.keep_abandoned(timeline).await?;
            }
            continue;
        }
        let timeline = &mut timeline.clone();
        let relisted = timeline.relist(repository).await?;
        if is_listing_truncated(backup, timeline, horizon) {
            continue;
        }
        let is_last = !is_replaced(repository, timeline, &backup.timelines[at + 1..]).await?;
        // Ask for the note by name, because both listings may have omitted it.
        if !is_last && repository.exists(&Note::Abandoned.path(timeline.name)).await? {
            continue;
        }
        let old = find_expired(timeline, is_last, keep, now);
        if let Err(error) = check_replacement(repository, timeline.name, &old).await {
            damage = damage.or(Some(error));
            continue;
        }
        if !old.bases.is_empty() && old.has_all_bases(timeline) {
            pruned.objects.extend(remove_timeline_notes(backup, timeline.name, is_dry_run).await?);
        }
        let mut objects = old_base_notes(timeline, &old, is_last, keep, now);
        objects.extend(old_objects(timeline, &old, &relisted));
        objects.extend(leftovers(backup, timeline, &relisted, horizon, now).await?);
        if !is_dry_run {
            remove(repository, timeline, &old, &objects).await?;
        }
        let sizes: BTreeMap<_, _> =
            relisted.iter().map(|object| (&object.name, object.bytes)).collect();
        pruned.bytes += objects.iter().filter_map(|name| sizes.get(name)).sum::<u64>();
        pruned.bases += old.bases.len();
        pruned.objects.extend(objects);
    }
    for (name, _) in backup.lost.iter().filter(|(_, until)| **until < horizon) {
        if Timeline::list(repository, *name).await?.bases.is_empty() {
            pruned.objects.extend(remove_timeline_notes(backup, *name, is_dry_run).await?);
        }
    }
    // Remove duplicates. A note is listed twice if it belongs to one expired timeline and refers to another.
    let mut referenced = BTreeSet::new();
    pruned.objects.retain(|name| referenced.insert(name.clone()));
    damage.map_or(Ok(pruned), Err)
}

/// Whether the listing of a timeline is incomplete: a later timeline's note shows that `relisted` ended after both its
/// last listed object and `horizon`.
fn is_listing_truncated(backup: &Backup, relisted: &Timeline, horizon: Millis) -> bool {
    let end = relisted.time_range().map_or(horizon, |(_, until)| until.max(horizon));
    let mut notes = backup.timelines.iter().flat_map(|later| &later.notes);
    notes.any(|note| matches!(*note, Note::Previous { time, timeline } if timeline == relisted.name && time > end))
}

/// Verifies the base that restores will depend on once the expired objects are removed.
async fn check_replacement(
    repository: &Repository,
    timeline: TimelineName,
    old: &ExpiredObjects,
) -> Result<(), Error> {
    let Some(base) = old.replaced_by else { return Ok(()) };
    let snapshot_revision = check_base(repository, timeline, base, CheckDepth::Contents).await?;
    if snapshot_revision < base.revision {
        Err(stale_base_error(timeline, base, snapshot_revision))
    } else {
        Ok(())
    }
}

/// Removes the notes that refer to a timeline, so that its absence is not reported as a loss. Returns their names.
async fn remove_timeline_notes(
    backup: &Backup,
    name: TimelineName,
    is_dry_run: bool,
) -> Result<Vec<String>, Error> {
    let notes = backup.notes_about(name);
    for note in notes.iter().filter(|_| !is_dry_run) {
        backup.repository().delete(note).await?;
    }
    Ok(notes)
}

/// Deletes `objects`, and writes a `Pruned` note so that their revisions are not reported as lost.
async fn remove(
    repository: &Repository,
    timeline: &Timeline,
    old: &ExpiredObjects,
    objects: &[String],
) -> Result<(), Error> {
    let note = old.last_revision().map(Note::Pruned);
    let is_noted = match note {
        Some(note) => note.store(repository, timeline.name).await.is_ok(),
        None => false,
    };
    for name in objects {
        repository.delete(name).await?;
    }
    match note {
        Some(note) if old.has_all_bases(timeline) => {
            repository.delete(&note.path(timeline.name)).await
        }
        // The first attempt to store the note failed. If the disk was full, the deletions have now freed space for it.
        Some(note) if !is_noted => note.store(repository, timeline.name).await,
        _ => Ok(()),
    }
}

/// Whether one of the `later` timelines belongs to the same cluster and ends with an intact base.
async fn is_replaced(
    repository: &Repository,
    timeline: &Timeline,
    later: &[Timeline],
) -> Result<bool, Error> {
    for next in later.iter().rev().filter(|next| next.name.cluster == timeline.name.cluster) {
        let Some(base) = next.bases.last() else { continue };
        match check_base(repository, next.name, *base, CheckDepth::Contents).await {
            Ok(_) => return Ok(true),
            Err(error) if error.is_damage() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}

fn find_expired(
    timeline: &Timeline,
    is_last: bool,
    keep: Retention,
    now: Millis,
) -> ExpiredObjects {
    let last_base =
        |time| timeline.bases.iter().filter(|base| base.time <= time).max_by_key(by_time);
    let Some((first, (_, end_time))) =
        timeline.bases.iter().min_by_key(by_time).zip(timeline.time_range())
    else {
        return ExpiredObjects::default();
    };
    let since = now - Millis::from(keep.hours) * HOUR;
    // Objects before the first listed base may belong to a base that the listing missed.
    if first.time > since {
        return ExpiredObjects::default();
    }
    // An older timeline can expire entirely. The last timeline never does, because it holds the cluster's current
    // state.
    let keep_all_from = (is_last || end_time >= since).then(|| last_base(since).unwrap_or(first));
    let days = (0..Millis::from(keep.days)).map(|day| (now / DAY - day + 1) * DAY - 1);
    let days = days.take_while(|end| *end >= first.time);
    let daily = days.filter(|end| is_last || end - DAY < end_time).filter_map(last_base);
    let ends = chain_ends(timeline, is_last, now - Millis::from(keep.days) * DAY);
    let kept: BTreeSet<Base> = daily.copied().chain(ends.iter().map(|(base, _)| *base)).collect();
    // Check the revision as well as the time, because after a clock step a later revision may have an earlier
    // timestamp.
    let is_recent = |revision, time| {
        keep_all_from.is_some_and(|base| time >= base.time || revision > base.revision)
    };
    let is_old = |base: &Base| !is_recent(base.revision, base.time) && !kept.contains(base);
    // The cluster's state at a revision is described by the last state object at or before that revision.
    let state_at =
        |revision| timeline.states.iter().rfind(|state| state.revision <= revision).copied();
    let revisions = kept.iter().chain(keep_all_from).map(|base| base.revision);
    let revisions = revisions.chain(ends.iter().map(|(_, end)| end.main - 1));
    let state_at: BTreeSet<StateName> = revisions.filter_map(state_at).collect();
    let is_needed = |piece: &Piece| {
        let follows = |base: &Base| {
            let start = Revision::start_of(base.revision + 1);
            piece.end > start || (piece.end == start && piece.until >= base.time)
        };
        is_recent(0, piece.until)
            || keep_all_from.is_some_and(follows)
            || ends.iter().any(|(base, end)| follows(base) && piece.end < *end || piece.end == *end)
    };
    let bases: Vec<Base> = timeline.bases.iter().copied().filter(is_old).collect();
    let pieces: Vec<Piece> =
        timeline.pieces.iter().copied().filter(|piece| !is_needed(piece)).collect();
    let last = keep_all_from.or(timeline.bases.last().filter(|base| kept.contains(base)));
    let is_old =
        |state: &StateName| !is_recent(state.revision, state.time) && !state_at.contains(state);
    ExpiredObjects {
        replaced_by: last.copied().filter(|_| !pieces.is_empty() || !bases.is_empty()),
        bases,
        pieces,
        states: timeline.states.iter().copied().filter(is_old).collect(),
    }
}

/// Returns the note paths for the `removed` bases, and for lost bases that would have expired by now.
fn old_base_notes(
    timeline: &Timeline,
    removed: &ExpiredObjects,
    is_last: bool,
    keep: Retention,
    now: Millis,
) -> Vec<String> {
    let noted_bases = || timeline.notes.iter().filter_map(|note| note.base());
    let mut with_lost = timeline.clone();
    with_lost.bases.extend(noted_bases().filter(|base| !timeline.bases.contains(base)));
    with_lost.bases.sort_unstable();
    let too_old = find_expired(&with_lost, is_last, keep, now).bases;
    let is_old = |base: &Base| {
        removed.bases.contains(base) || too_old.contains(base) && !timeline.bases.contains(base)
    };
    noted_bases().filter(is_old).map(|base| Note::Base(base).path(timeline.name)).collect()
}

/// Finds the chains of consecutive pieces that end after `since`, either at a gap or at the end of the timeline.
/// Returns the base that each chain starts from, and the position at which the chain ends.
fn chain_ends(timeline: &Timeline, is_last: bool, since: Millis) -> Vec<(Base, Revision)> {
    let spans = timeline.spans_of_bases().into_iter().zip(&timeline.bases).enumerate();
    let end = |(at, (span, base)): (usize, (Span, &Base))| {
        let next = timeline.bases.get(at + 1);
        let end = Revision::start_of(span.last + 1);
        // Include the pieces after a hole, because the missing piece may exist and only be absent from the listing.
        let after_hole = timeline.pieces.iter().filter(|piece| {
            piece.start > end && next.is_none_or(|next| piece.end.main <= next.revision)
        });
        let after_hole = after_hole.map(|piece| (piece.end, piece.until)).max();
        let (end, until) = after_hole.unwrap_or((end, span.until));
        let is_end = match next {
            // A base that is kept only as a daily restore point has no pieces left, so it does not count as the end of
            // a chain.
            Some(next) => {
                span.last < next.revision && timeline.pieces.iter().any(|piece| piece.end == end)
            }
            None => !is_last,
        };
        (is_end && until.max(span.until) > since).then_some((*base, end))
    };
    spans.filter_map(end).collect()
}

fn by_time(base: &&Base) -> (Millis, i64) {
    (base.time, base.revision)
}

/// Returns the names of the expired objects in a safe deletion order.
fn old_objects(timeline: &Timeline, old: &ExpiredObjects, listed: &[Object]) -> Vec<String> {
    let name = timeline.name;
    // Remove bases first, because a snapshot without its base is never read.
    let bases = old.bases.iter().map(|base| format!("{name}/bases/{base}"));
    let pieces = old.pieces.iter().map(|piece| format!("{name}/changes/{piece}"));
    let states = old.states.iter().map(|state| format!("{name}/states/{state}"));
    let ids: BTreeSet<u32> = old.bases.iter().map(|base| base.id).collect();
    let parts = listed.iter().map(|object| &object.name);
    let parts = parts.filter(|name| snapshot_id(name).is_some_and(|id| ids.contains(&id)));
    let mut names: Vec<String> = bases.chain(parts.cloned()).chain(pieces).chain(states).collect();
    if let Some(revision) = old.last_revision() {
        let is_old = |note: &Note| {
            old.has_all_bases(timeline)
                || note.base().is_none()
                    && note.revisions().is_some_and(|(_, last)| last < revision)
        };
        names.extend(timeline.notes.iter().copied().filter(is_old).map(|note| note.path(name)));
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_keeps_recent_hours_fully_and_one_state_per_day() {
        let now = 100 * DAY + 5 * HOUR;
        // Create a base every 12 hours and a piece every hour, for 40 days. The revision number equals the hour number.
        let hours = now / HOUR - 40 * 24..now / HOUR;
        let base = |hour| Base { revision: hour, floor: 1, time: hour * HOUR, id: hour as u32 };
        let piece = |hour| Piece {
            start: Revision::start_of(hour + 1),
            end: Revision::start_of(hour + 2),
            since: hour * HOUR,
            until: (hour + 1) * HOUR,
            checksum: None,
        };
        let mut timeline = Timeline {
            name: TimelineName { cluster: 1, serial: 1 },
            bases: hours.clone().step_by(12).map(base).collect(),
            pieces: hours.map(piece).collect(),
            states: Vec::new(),
            notes: Vec::new(),
            auth_time: None,
        };
        let keep = Retention { hours: 48, days: 30 };
        let removed = find_expired(&timeline, true, keep, now);
        timeline.bases.retain(|base| !removed.bases.contains(base));
        timeline.pieces.retain(|piece| !removed.pieces.contains(piece));
        let spans = timeline.spans();
        assert_eq!(spans.len(), 1, "the bases have their own history");
        let first = timeline.pieces[0];
        assert!(first.since <= now - 48 * HOUR && first.since > now - 61 * HOUR, "{first:?}");
        assert!(timeline.newest_base(now / HOUR - 48).is_ok());
        let days: BTreeSet<Millis> = timeline.bases.iter().map(|base| base.time / DAY).collect();
        assert_eq!(days, (71..=99).collect());
        assert_eq!(
            find_expired(&timeline, true, keep, now),
            ExpiredObjects::default(),
            "a second prune finds nothing"
        );
        // Once the cluster has moved to another timeline, this one eventually expires entirely.
        let much_later = find_expired(&timeline, false, keep, now + 31 * DAY);
        assert_eq!(
            much_later.bases.len() + much_later.pieces.len(),
            timeline.bases.len() + timeline.pieces.len()
        );
        let idle = find_expired(&timeline, true, keep, now + 90 * DAY);
        assert_eq!(idle.bases.len(), timeline.bases.len() - 1, "the newest state stays");
    }

    #[test]
    fn prune_keeps_last_base_before_a_gap() {
        let base = |revision, time| Base { revision, floor: revision, time, id: revision as u32 };
        let start = Revision::start_of(3);
        let end = Revision::start_of(4);
        let mut timeline = Timeline {
            name: TimelineName { cluster: 1, serial: 1 },
            bases: vec![base(2, DAY + 1), base(3, DAY + 3), base(7, DAY + 5)],
            pieces: vec![Piece { start, end, since: DAY + 1, until: DAY + 2, checksum: None }],
            states: Vec::new(),
            notes: Vec::new(),
            auth_time: None,
        };
        for _ in 0..2 {
            let removed =
                find_expired(&timeline, true, Retention { hours: 0, days: 30 }, DAY + HOUR);
            timeline.bases.retain(|base| !removed.bases.contains(base));
            timeline.pieces.retain(|piece| !removed.pieces.contains(piece));
            assert_eq!(timeline.bases, [base(3, DAY + 3), base(7, DAY + 5)]);
        }
    }

    #[test]
    fn base_snapshots_of_the_same_revision_are_sorted_by_time() {
        let older = Base { revision: 5, floor: 5, time: 1, id: 2 };
        assert!(older < Base { revision: 5, floor: 1, time: 2, id: 1 });
    }
}

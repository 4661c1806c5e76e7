//! Removes old data.
//!
//! ```text
//! now - days ─────────── now - hours ─────────── now
//!   one base of each day   all bases and changes
//! ```
//! The changes begin at the last base before `now - hours`, so that each moment after it can be restored.

use std::collections::{BTreeMap, BTreeSet};

use etched_mvcc::Revision;

use crate::backup::Backup;
use crate::error::Error;
use crate::names::{Base, Millis, Piece, StateName, now};
use crate::place::{Object, Place};
use crate::snapshot::check_snapshot;
use crate::timeline::Timeline;

const HOUR: Millis = 3_600_000;
const DAY: Millis = 24 * HOUR;
/// Parts of a snapshot without a base are removed after this time. Until then a writer may still complete the base.
const UNFINISHED_MAX: Millis = DAY;

/// What stays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Keep {
    /// Hours in which each moment can be restored.
    pub hours: u32,
    /// Days of which one moment can be restored.
    pub days: u32,
}

/// What was removed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pruned {
    pub bases: usize,
    pub objects: usize,
    pub bytes: u64,
}

/// The names of old objects.
#[derive(Debug, Default, PartialEq, Eq)]
struct Old {
    bases: Vec<Base>,
    pieces: Vec<Piece>,
    states: Vec<StateName>,
    /// If there are old pieces: the base that later revisions depend on without them. It must be whole.
    replaced_by: Option<Base>,
}

/// Removes what is too old. The newest state of each cluster always stays.
///
/// # Errors
/// Those of the storage, and damage of the base that would replace older data. The rest of the backup can still be
/// restored, and another call continues.
pub async fn prune(backup: &Backup, keep: Keep) -> Result<Pruned, Error> {
    prune_at(backup, keep, now()).await
}

pub(crate) async fn prune_at(backup: &Backup, keep: Keep, now: Millis) -> Result<Pruned, Error> {
    let mut pruned = Pruned::default();
    for (at, timeline) in backup.timelines.iter().enumerate() {
        // A timeline without a base replaces nothing.
        let replaces =
            |next: &Timeline| next.name.cluster == timeline.name.cluster && !next.bases.is_empty();
        let is_last = !backup.timelines[at + 1..].iter().any(replaces);
        let old = old(timeline, is_last, keep, now);
        if let Some(base) = old.replaced_by {
            check_snapshot(backup.place(), timeline.name, base).await?;
        }
        remove(backup.place(), timeline, &old, now, &mut pruned).await?;
    }
    Ok(pruned)
}

fn old(timeline: &Timeline, is_last: bool, keep: Keep, now: Millis) -> Old {
    let last_base =
        |time| timeline.bases.iter().filter(|base| base.time <= time).max_by_key(by_time);
    let Some((first, (_, ended))) = timeline.bases.iter().min_by_key(by_time).zip(timeline.times())
    else {
        return Old::default();
    };
    let since = now - Millis::from(keep.hours) * HOUR;
    // An old timeline can be too old as a whole. The last one is what the cluster is now.
    let all_since = (is_last || ended >= since).then(|| last_base(since).unwrap_or(first));
    let days = (0..Millis::from(keep.days)).map(|day| (now / DAY - day + 1) * DAY - 1);
    let days = days.take_while(|end| *end >= first.time);
    let daily = days.filter(|end| is_last || end - DAY < ended).filter_map(last_base);
    let kept: BTreeSet<Base> = daily.copied().collect();
    let is_recent = |time| all_since.is_some_and(|base| time >= base.time);
    let is_old = |base: &Base| !is_recent(base.time) && !kept.contains(base);
    let end = all_since.map(|base| Revision::start_of(base.revision + 1));
    // The last record before a base describes the cluster at that time.
    let described = |base: &Base| {
        let states = timeline.states.iter().filter(|state| state.revision <= base.revision);
        states.max_by_key(|state| state.time).copied()
    };
    let described: BTreeSet<StateName> =
        kept.iter().chain(all_since).filter_map(described).collect();
    let is_replaced =
        |piece: &Piece| end.is_none_or(|end| piece.end <= end && !is_recent(piece.until));
    let pieces: Vec<Piece> = timeline.pieces.iter().copied().filter(is_replaced).collect();
    Old {
        bases: timeline.bases.iter().copied().filter(is_old).collect(),
        replaced_by: all_since.copied().filter(|_| !pieces.is_empty()),
        pieces,
        states: timeline
            .states
            .iter()
            .copied()
            .filter(|state| !is_recent(state.time) && !described.contains(state))
            .collect(),
    }
}

fn by_time(base: &&Base) -> (Millis, i64) {
    (base.time, base.revision)
}

async fn remove(
    place: &Place,
    timeline: &Timeline,
    old: &Old,
    now: Millis,
    pruned: &mut Pruned,
) -> Result<(), Error> {
    let name = timeline.name;
    // Bases first. Without its base, nobody reads a snapshot.
    let bases = old.bases.iter().map(|base| format!("{name}/bases/{base}"));
    let pieces = old.pieces.iter().map(|piece| format!("{name}/changes/{piece}"));
    let states = old.states.iter().map(|state| format!("{name}/states/{state}"));
    let mut names: Vec<String> = bases.chain(pieces).chain(states).collect();
    let mut sizes = BTreeMap::new();
    let removed: BTreeSet<u32> = old.bases.iter().map(|base| base.id).collect();
    let known: BTreeSet<u32> = timeline.bases.iter().map(|base| base.id).collect();
    let snapshots = format!("{name}/snapshots/");
    for Object { name, bytes, stored } in place.objects(&name.to_string()).await? {
        let folder = name.strip_prefix(&snapshots).and_then(|part| part.split('/').next());
        let id = folder.and_then(|id| u32::from_str_radix(id, 16).ok());
        let is_unfinished = |id| !known.contains(&id) && stored < now - UNFINISHED_MAX;
        if id.is_some_and(|id| removed.contains(&id) || is_unfinished(id)) {
            names.push(name.clone());
        }
        sizes.insert(name, bytes);
    }
    pruned.bases += old.bases.len();
    for name in names {
        place.delete(&name).await?;
        pruned.objects += 1;
        pruned.bytes += sizes.get(&name).copied().unwrap_or_default();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::names::TimelineName;

    #[test]
    fn each_moment_of_the_last_hours_and_one_moment_of_each_day_before_stay() {
        let now = 100 * DAY + 5 * HOUR;
        // A base every 12 hours and a piece every hour, for 40 days. The revision is the hour.
        let hours = now / HOUR - 40 * 24..now / HOUR;
        let base = |hour| Base { revision: hour, floor: 1, time: hour * HOUR, id: hour as u32 };
        let piece = |hour| Piece {
            start: Revision::start_of(hour + 1),
            end: Revision::start_of(hour + 2),
            since: hour * HOUR,
            until: (hour + 1) * HOUR,
        };
        let mut timeline = Timeline {
            name: TimelineName { cluster: 1, serial: 1 },
            bases: hours.clone().step_by(12).map(base).collect(),
            pieces: hours.map(piece).collect(),
            states: Vec::new(),
        };
        let keep = Keep { hours: 48, days: 30 };
        let removed = old(&timeline, true, keep, now);
        timeline.bases.retain(|base| !removed.bases.contains(base));
        timeline.pieces.retain(|piece| !removed.pieces.contains(piece));
        let spans = timeline.spans();
        assert_eq!(spans.len(), 1, "the bases have their own history");
        let first = timeline.pieces[0];
        assert!(first.since <= now - 48 * HOUR && first.since > now - 61 * HOUR, "{first:?}");
        assert!(timeline.newest_base(now / HOUR - 48).is_ok());
        let days: BTreeSet<Millis> = timeline.bases.iter().map(|base| base.time / DAY).collect();
        assert_eq!(days, (71..=99).collect());
        assert_eq!(old(&timeline, true, keep, now), Old::default(), "a second time");
        // The cluster has gone on in another timeline. This one is removed when it is old enough.
        let much_later = old(&timeline, false, keep, now + 31 * DAY);
        assert_eq!(
            much_later.bases.len() + much_later.pieces.len(),
            timeline.bases.len() + timeline.pieces.len()
        );
        let idle = old(&timeline, true, keep, now + 90 * DAY);
        assert_eq!(idle.bases.len(), timeline.bases.len() - 1, "the newest state stays");
    }
}

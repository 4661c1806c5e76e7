//! Finds the revisions, timestamps and auth changes that are missing from a timeline, and classifies the cause.

use etched_mvcc::Revision;

use crate::backup::Backup;
use crate::error::Error;
use crate::format::{Auth, BaseContent, State};
use crate::names::{Millis, Piece};
use crate::notes::Note;
use crate::snapshot::base_name;
use crate::timeline::Timeline;

/// An inclusive range of revisions whose changes are not stored in any piece.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    pub first: i64,
    pub last: i64,
    pub kind: GapKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GapKind {
    /// The revisions cannot be restored, and the backup has no record of pruning or compaction that would explain this.
    Lost,
    Pruned,
    /// The cluster compacted the revisions before the backup could read them.
    Skipped,
    /// The revisions were backed up by a release that did not record pruning, so they may have been pruned or lost.
    Unknown,
    /// A later base contains the revisions, but not their timestamps. Their pieces may never have been stored.
    WithoutTimes,
    /// A later base contains the revisions, but the pieces with their timestamps were lost.
    LostTimes,
}

impl Gap {
    pub fn is_loss(&self) -> bool {
        matches!(self.kind, GapKind::Lost | GapKind::LostTimes)
    }
}

/// The gaps of a timeline, in ascending order.
///
/// # Errors
/// [`Error::Storage`].
pub async fn gaps(backup: &Backup, timeline: &Timeline) -> Result<Vec<Gap>, Error> {
    let repository = backup.repository();
    // `oldest` is the lowest revision that the timeline ever contained. `first_noted` is the revision of the first base whose
    // writer stores notes.
    let mut oldest = i64::MAX;
    let mut first_noted = i64::MAX;
    for base in &timeline.bases {
        match repository.read::<BaseContent>(&base_name(timeline.name, *base)).await {
            Ok(content) if content.oldest > 0 => {
                oldest = oldest.min(content.oldest);
                first_noted = first_noted.min(base.revision);
            }
            Err(error) if !error.is_damage() => return Err(error),
            _ => {}
        }
    }
    // `prune` writes its note before it deletes objects, whereas a writer writes its `Stored` note after it stores
    // objects. To avoid reporting a false loss, use the `Stored` notes from the earlier listing, and all other notes
    // from the new listing.
    let Timeline { mut notes, mut pieces, .. } = Timeline::list(repository, timeline.name).await?;
    notes.retain(|note| !note.is_stored());
    notes.extend(timeline.notes.iter().filter(|note| note.is_stored()));
    // Expect a base in the listing only if the base's note existed both before and after that listing.
    notes.retain(|note| note.base().is_none() || timeline.notes.contains(note));
    // A listing taken during a merge can miss pieces.
    pieces.extend(&timeline.pieces);
    pieces.sort_unstable();

    let spans = timeline.spans();
    let before = spans.first().map_or(0, |span| span.first - 1);
    let mut gaps = classify_gaps(&notes, oldest, before, GapKind::Lost);
    for pair in spans.windows(2) {
        let kind = if pair[0].last >= first_noted { GapKind::Lost } else { GapKind::Unknown };
        gaps.extend(classify_gaps(&notes, pair[0].last + 1, pair[1].first - 1, kind));
    }
    if let Some((first, last)) = timeline.missing() {
        gaps.extend(classify_gaps(&notes, first, last, GapKind::Lost));
    }
    // A base's note does not imply that pieces exist for earlier revisions.
    notes.retain(|note| note.base().is_none());
    let begin = timeline.bases.first().map_or(0, |base| base.revision + 1);
    for (first, last) in spans.iter().flat_map(|span| holes(&pieces, span.first, span.last)) {
        for gap in classify_gaps(&notes, first, last, GapKind::WithoutTimes) {
            match gap.kind {
                GapKind::Lost => gaps.push(Gap { kind: GapKind::LostTimes, ..gap }),
                GapKind::WithoutTimes if gap.last >= begin => {
                    gaps.push(Gap { first: gap.first.max(begin), ..gap });
                }
                _ => {}
            }
        }
    }
    gaps.sort_by_key(|gap| gap.first);
    Ok(gaps)
}

/// Returns the ranges within `first..=last` that no piece covers. `pieces` must be sorted.
fn holes(pieces: &[Piece], first: i64, last: i64) -> Vec<(i64, i64)> {
    let mut holes = Vec::new();
    let mut end = Revision::start_of(first);
    for piece in pieces.iter().filter(|piece| piece.start < piece.end) {
        if piece.start > end {
            holes.push((end.main, last.min(piece.start.main - i64::from(piece.start.sub == 0))));
        }
        end = end.max(piece.end);
    }
    holes.push((end.main, last));
    holes.retain(|(first, last)| first <= last);
    holes
}

/// Splits the missing revisions `first..=last` into gaps according to the cause that the notes record.
fn classify_gaps(notes: &[Note], mut first: i64, last: i64, default_kind: GapKind) -> Vec<Gap> {
    let mut gaps: Vec<Gap> = Vec::new();
    while first <= last {
        let ranges = notes.iter().filter_map(|note| note.revisions());
        let boundaries = ranges.flat_map(|(from, to)| [from - 1, to]);
        let end = boundaries.filter(|boundary| *boundary >= first).fold(last, i64::min);
        let kind = reason(notes, first).unwrap_or(default_kind);
        match gaps.last_mut().filter(|gap| gap.kind == kind) {
            Some(gap) => gap.last = end,
            None => gaps.push(Gap { first, last: end, kind }),
        }
        first = end + 1;
    }
    gaps
}

/// Returns the cause that the notes record for a missing revision, if any.
fn reason(notes: &[Note], revision: i64) -> Option<GapKind> {
    let is_relevant = |note: &&Note| {
        note.revisions().is_some_and(|(first, last)| (first..=last).contains(&revision))
    };
    let relevant_notes = || notes.iter().filter(is_relevant);
    if relevant_notes().any(|note| note.base().is_some()) {
        Some(GapKind::Lost)
    } else if relevant_notes().any(|note| matches!(note, Note::Pruned(_))) {
        Some(GapKind::Pruned)
    } else if relevant_notes().any(|note| note.is_stored()) {
        // The next writer also records lost revisions as skipped if the cluster has compacted them. They still count as
        // lost.
        Some(GapKind::Lost)
    } else {
        relevant_notes().next().map(|_| GapKind::Skipped)
    }
}

/// Returns the time ranges for which a restore may have different users or roles than the cluster had.
///
/// Restoring an auth change requires a state object, which records its time, and a base, which contains its passwords.
/// If either is absent, it may have been lost. However, a killed writer or two changes in quick succession produce the
/// same set of objects.
///
/// # Errors
/// Returns an error if reading an object fails for a reason other than corruption.
pub async fn uncertain_auth_ranges(
    backup: &Backup,
    timeline: &Timeline,
) -> Result<Vec<(Millis, Millis)>, Error> {
    let repository = backup.repository();
    let timed_auth = |time, read: Result<Option<Auth>, Error>| match read {
        Err(error) if error.is_damage() => Ok(None),
        read => read.map(|auth| auth.map(|auth| (time, auth))),
    };
    let mut bases = Vec::new();
    let mut states = Vec::new();
    for base in &timeline.bases {
        let read = repository.read::<BaseContent>(&base_name(timeline.name, *base)).await;
        bases.extend(timed_auth(base.time, read.map(|content| content.auth))?);
    }
    for state in &timeline.states {
        let read = repository.read::<State>(&format!("{}/states/{state}", timeline.name)).await;
        states.extend(timed_auth(state.time, read.map(|state| state.auth))?);
    }
    let Some((_, end)) = timeline.time_range() else { return Ok(Vec::new()) };
    let is_absent = |all: &[(Millis, Auth)], auth| all.iter().all(|(_, other)| *other != auth);
    let mut ranges = Vec::new();
    for pair in bases.windows(2) {
        if pair[0].1 != pair[1].1 && is_absent(&states, pair[1].1) {
            ranges.push((pair[0].0, pair[1].0));
        }
    }
    for (at, &(time, auth)) in states.iter().enumerate() {
        if is_absent(&bases, auth) {
            ranges.push((time, states.get(at + 1).map_or(end, |next| next.0).max(time)));
        }
    }
    ranges.sort_unstable();
    Ok(ranges)
}

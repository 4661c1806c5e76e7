//! Finds the revisions that a timeline lacks, and why it lacks them.

use crate::backup::Backup;
use crate::error::Error;
use crate::format::BaseContent;
use crate::notes::Note;
use crate::snapshot::base_name;
use crate::timeline::Timeline;

/// Revisions whose changes are not in the pieces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    pub first: i64,
    pub last: i64,
    pub kind: GapKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GapKind {
    /// They cannot be restored, and no note explains that.
    Lost,
    Pruned,
    /// The cluster had compacted them before the backup could read them.
    Skipped,
    /// They were written by a version without notes, so they may have been pruned.
    Unknown,
    /// A later base has them, but not their times.
    WithoutTimes,
}

/// The gaps of a timeline, in ascending order.
///
/// # Errors
/// [`Error::Storage`].
pub async fn gaps(backup: &Backup, timeline: &Timeline) -> Result<Vec<Gap>, Error> {
    let repository = backup.repository();
    // The lowest revision that the timeline has had, and the first base whose writer stores notes.
    let (mut oldest, mut noted) = (i64::MAX, i64::MAX);
    for base in &timeline.bases {
        match repository.read::<BaseContent>(&base_name(timeline.name, *base)).await {
            Ok(content) if content.oldest > 0 => {
                (oldest, noted) = (oldest.min(content.oldest), noted.min(base.revision));
            }
            Err(error) if !error.is_damage() => return Err(error),
            _ => {}
        }
    }
    let (notes, spans) = (Note::list(repository, timeline.name).await?, timeline.spans());
    let mut gaps = Vec::new();
    // A loss can border on revisions that a note explains.
    let mut add = |mut first: i64, last: i64, otherwise| {
        while first <= last {
            let (kind, end) = reason(&notes, first).unwrap_or((otherwise, last));
            gaps.push(Gap { first, last: end.min(last), kind });
            first = end.min(last) + 1;
        }
    };
    add(oldest, spans.first().map_or(0, |span| span.first - 1), GapKind::Lost);
    for two in spans.windows(2) {
        let kind = if two[0].last >= noted { GapKind::Lost } else { GapKind::Unknown };
        add(two[0].last + 1, two[1].first - 1, kind);
    }
    if let Some((first, last)) = timeline.missing() {
        add(first, last, GapKind::Lost);
    }
    for (span, next) in timeline.spans_of_bases().iter().zip(timeline.bases.iter().skip(1)) {
        let first = span.last + 1;
        if next.floor <= first && reason(&notes, first).is_none() {
            let later = timeline.pieces.iter().find(|piece| piece.start.main > first);
            let last = later.map_or(next.revision, |piece| next.revision.min(piece.start.main - 1));
            add(first, last, GapKind::WithoutTimes);
        }
    }
    gaps.sort_by_key(|gap| gap.first);
    Ok(gaps)
}

/// What the notes say about a gap that begins with this revision, and the last revision for which they say so.
fn reason(notes: &[Note], revision: i64) -> Option<(GapKind, i64)> {
    notes.iter().find_map(|note| match *note {
        Note::Pruned(last) if revision <= last => Some((GapKind::Pruned, last)),
        Note::Skipped { first, last } if (first..=last).contains(&revision) => {
            Some((GapKind::Skipped, last))
        }
        _ => None,
    })
}

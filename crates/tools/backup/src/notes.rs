//! Notes are marker objects that distinguish data that is absent for a known reason from data that was lost.
//!
//! A note is an object in a timeline's `notes` directory. All its information is in its name. A restore never depends
//! on a note.

use std::fmt;

use crate::error::Error;
use crate::names::{Base, Millis, TimelineName, main_revision};
use crate::repository::Repository;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Note {
    /// Revisions up to this one may be absent because of `prune`.
    Pruned(i64),
    /// The cluster had compacted some of these revisions before the backup could read them.
    Skipped { first: i64, last: i64 },
    /// Another timeline began at this time.
    Next { time: Millis, timeline: TimelineName },
    /// Identifies the preceding timeline, which had a base and ended at `time`. `prune` removes this note before it
    /// removes the preceding timeline.
    Previous { time: Millis, timeline: TimelineName },
    /// Pieces covering all of these revisions were stored before this note was written.
    Stored { first: i64, last: i64 },
    /// This base was stored before the note was written. `prune` removes the note before the base.
    Base(Base),
    /// The cluster lost this timeline's data without a deliberate restore.
    Abandoned,
    /// The cluster left this timeline without a loss, or the loss was resolved. `Abandoned` takes precedence.
    Released,
    /// A restore created a cluster with this timeline's cluster ID. The backup first saw it at this term and revision.
    Restored { term: u64, revision: i64 },
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pruned(last) => write!(f, "pruned-{last}.zst"),
            Self::Skipped { first, last } => write!(f, "skipped-{first}-{last}.zst"),
            Self::Next { time, timeline } => write!(f, "next-{time}-{timeline}.zst"),
            Self::Previous { time, timeline } => write!(f, "previous-{time}-{timeline}.zst"),
            Self::Stored { first, last } => write!(f, "stored-{first}-{last}.zst"),
            Self::Base(base) => write!(f, "base-{base}"),
            Self::Abandoned => f.write_str("abandoned.zst"),
            Self::Released => f.write_str("released.zst"),
            Self::Restored { term, revision } => write!(f, "restored-{term}-{revision}.zst"),
        }
    }
}

impl Note {
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let stem = name.strip_suffix(".zst")?;
        let (kind, rest) = stem.split_once('-').unwrap_or((stem, ""));
        Some(match (kind, rest.split_once('-')) {
            ("abandoned", None) if rest.is_empty() => Self::Abandoned,
            ("released", None) if rest.is_empty() => Self::Released,
            ("restored", Some((term, revision))) => {
                Self::Restored { term: term.parse().ok()?, revision: main_revision(revision)? }
            }
            ("pruned", None) => Self::Pruned(main_revision(rest)?),
            ("skipped", Some((first, last))) => {
                Self::Skipped { first: first.parse().ok()?, last: main_revision(last)? }
            }
            ("next", Some((time, timeline))) => {
                Self::Next { time: time.parse().ok()?, timeline: timeline.parse().ok()? }
            }
            ("previous", Some((time, timeline))) => {
                Self::Previous { time: time.parse().ok()?, timeline: timeline.parse().ok()? }
            }
            ("stored", Some((first, last))) => {
                Self::Stored { first: first.parse().ok()?, last: main_revision(last)? }
            }
            ("base", _) => Self::Base(name.strip_prefix("base-")?.parse().ok()?),
            _ => return None,
        })
    }

    /// Returns the first and last revision that the note refers to.
    pub(crate) fn revisions(self) -> Option<(i64, i64)> {
        match self {
            Self::Pruned(last) => Some((0, last)),
            Self::Skipped { first, last } | Self::Stored { first, last } => Some((first, last)),
            Self::Base(base) => Some((base.floor.max(1), base.revision)),
            Self::Next { .. }
            | Self::Previous { .. }
            | Self::Abandoned
            | Self::Released
            | Self::Restored { .. } => None,
        }
    }

    pub(crate) fn base(self) -> Option<Base> {
        if let Self::Base(base) = self { Some(base) } else { None }
    }

    pub(crate) fn is_stored(self) -> bool {
        matches!(self, Self::Stored { .. })
    }

    /// Writes this `Stored` note, then deletes the `Stored` notes in `listed` whose ranges it covers.
    pub(crate) async fn renew(
        self,
        repository: &Repository,
        timeline: TimelineName,
        listed: &[Self],
    ) -> Result<(), Error> {
        if !listed.contains(&self) {
            self.store(repository, timeline).await?;
        }
        for old in listed.iter().filter(|old| old.is_stored() && **old != self) {
            let ranges = self.revisions().zip(old.revisions());
            if ranges.is_some_and(|(new, old)| new.0 <= old.0 && old.1 <= new.1) {
                repository.delete(&old.path(timeline)).await?;
            }
        }
        Ok(())
    }

    pub(crate) fn path(self, timeline: TimelineName) -> String {
        format!("{timeline}/notes/{self}")
    }

    pub(crate) async fn store(
        self,
        repository: &Repository,
        timeline: TimelineName,
    ) -> Result<(), Error> {
        repository.put_plain(&self.path(timeline), &[]).await.map(drop)
    }

    /// Lists the notes of a timeline, skipping notes of unknown kinds.
    pub(crate) async fn list(
        repository: &Repository,
        timeline: TimelineName,
    ) -> Result<Vec<Self>, Error> {
        let objects = repository.objects(&format!("{timeline}/notes")).await?;
        Ok(objects
            .iter()
            .filter_map(|object| Self::parse(object.name.rsplit('/').next()?))
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn note_name_format_is_stable() {
        let timeline = TimelineName { cluster: 0xabc, serial: 2 };
        for (name, note) in [
            ("pruned-7.zst", Note::Pruned(7)),
            ("skipped-3-9.zst", Note::Skipped { first: 3, last: 9 }),
            ("next-5-0000000000000abc-0002.zst", Note::Next { time: 5, timeline }),
            ("previous-5-0000000000000abc-0002.zst", Note::Previous { time: 5, timeline }),
            (
                "base-0000000000000000009-0000000000000000003-1800000000000-0000000a.zst",
                Note::Base(Base { revision: 9, floor: 3, time: 1_800_000_000_000, id: 10 }),
            ),
            ("stored-3-9.zst", Note::Stored { first: 3, last: 9 }),
            ("abandoned.zst", Note::Abandoned),
            ("released.zst", Note::Released),
            ("restored-1002-9.zst", Note::Restored { term: 1002, revision: 9 }),
        ] {
            assert_eq!((Note::parse(name), &*note.to_string()), (Some(note), name));
        }
        assert_eq!(["other-7.zst", "pruned-7.zst#1", "next-5.zst"].map(Note::parse), [None; 3]);
    }
}

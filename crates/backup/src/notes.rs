//! Notes tell data that is absent for a known reason from data that was lost.
//!
//! A note is an object in the folder `notes` of a timeline. Its name says everything. No restore needs a note.

use std::fmt;

use crate::error::Error;
use crate::names::{Millis, TimelineName};
use crate::repository::Repository;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Note {
    /// Revisions up to this one may be absent because of `prune`.
    Pruned(i64),
    /// The cluster had compacted some of these revisions before the backup could read them.
    Skipped { first: i64, last: i64 },
    /// Another timeline began at this time.
    Next { time: Millis, timeline: TimelineName },
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pruned(last) => write!(f, "pruned-{last}.zst"),
            Self::Skipped { first, last } => write!(f, "skipped-{first}-{last}.zst"),
            Self::Next { time, timeline } => write!(f, "next-{time}-{timeline}.zst"),
        }
    }
}

impl Note {
    fn read(name: &str) -> Option<Self> {
        let (kind, rest) = name.strip_suffix(".zst")?.split_once('-')?;
        Some(match (kind, rest.split_once('-')) {
            ("pruned", None) => Self::Pruned(rest.parse().ok()?),
            ("skipped", Some((first, last))) => {
                Self::Skipped { first: first.parse().ok()?, last: last.parse().ok()? }
            }
            ("next", Some((time, timeline))) => {
                Self::Next { time: time.parse().ok()?, timeline: timeline.parse().ok()? }
            }
            _ => return None,
        })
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

    /// The notes of a timeline, without those of unknown kinds.
    pub(crate) async fn list(
        repository: &Repository,
        timeline: TimelineName,
    ) -> Result<Vec<Self>, Error> {
        let objects = repository.objects(&format!("{timeline}/notes")).await?;
        Ok(objects
            .iter()
            .filter_map(|object| Self::read(object.name.rsplit('/').next()?))
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_of_notes_stay_the_same() {
        let timeline = TimelineName { cluster: 0xabc, serial: 2 };
        for (name, note) in [
            ("pruned-7.zst", Note::Pruned(7)),
            ("skipped-3-9.zst", Note::Skipped { first: 3, last: 9 }),
            ("next-5-0000000000000abc-0002.zst", Note::Next { time: 5, timeline }),
        ] {
            assert_eq!((Note::read(name), &*note.to_string()), (Some(note), name));
        }
        assert_eq!(["other-7.zst", "pruned-7.zst#1", "next-5.zst"].map(Note::read), [None; 3]);
    }
}

//! Derives a timeline's restorable revisions and times from the names of its objects.

use etched_mvcc::Revision;

use crate::clock::PieceOrder;
use crate::error::Error;
use crate::listing::Object;
use crate::names::{Base, Millis, Piece, StateName, TimelineName};
use crate::notes::Note;
use crate::repository::Repository;

/// The names of all objects of a timeline, in ascending order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timeline {
    pub name: TimelineName,
    pub bases: Vec<Base>,
    pub pieces: Vec<Piece>,
    pub states: Vec<StateName>,
    /// The timeline's notes, unsorted.
    pub(crate) notes: Vec<Note>,
    /// A restore uses the users as of this time, and prefers earlier bases. `None` selects the newest users.
    pub auth_time: Option<Millis>,
}

/// A contiguous range of restorable revisions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    pub first: i64,
    pub last: i64,
    /// When the first base of the span was taken. The times of revisions before that base are unknown.
    pub since: Millis,
    /// The last time at which `last` was known to be the newest revision.
    pub until: Millis,
}

impl Timeline {
    pub(crate) async fn list(repository: &Repository, name: TimelineName) -> Result<Self, Error> {
        Ok(Self::list_with_pieces(repository, name, 0).await?.0)
    }

    /// Like `list`, but also returns the object metadata of the pieces. Omits the pieces that a restore does not need
    /// after a base at revision `after`.
    pub(crate) async fn list_with_pieces(
        repository: &Repository,
        name: TimelineName,
        after: i64,
    ) -> Result<(Self, Vec<Object>), Error> {
        let changes = format!("{name}/changes");
        let is_needed =
            move |file: &str| !file.parse().is_ok_and(|piece: Piece| piece.end.main <= after);
        // List pieces last, so that the listing includes every piece that a note refers to or that follows the last
        // base.
        let notes = Note::list(repository, name).await?;
        let bases = parse_names(&repository.objects(&format!("{name}/bases")).await?);
        let states = parse_names(&repository.objects(&format!("{name}/states")).await?);
        let mut objects = repository.objects_named(&changes, is_needed).await?;
        let mut timeline =
            Self { name, bases, pieces: parse_names(&objects), states, notes, auth_time: None };
        timeline.add_noted_bases(repository).await?;
        if timeline.missing().is_some() {
            // A listing taken during a merge may miss both the small pieces and the merged one.
            objects = repository.objects_named(&changes, is_needed).await?;
            timeline.pieces = parse_names(&objects);
        }
        Ok((timeline, objects))
    }

    /// Adds the bases that are absent from the listing, but that a note refers to and that turn out to exist.
    async fn add_noted_bases(&mut self, repository: &Repository) -> Result<(), Error> {
        for base in self.notes.iter().filter_map(|note| note.base()) {
            if let Err(at) = self.bases.binary_search(&base)
                && repository.exists(&format!("{}/bases/{base}", self.name)).await?
            {
                self.bases.insert(at, base);
            }
        }
        Ok(())
    }

    /// Lists the timeline again, and adds any objects that the first listing missed. Returns all listed objects.
    pub(crate) async fn relist(&mut self, repository: &Repository) -> Result<Vec<Object>, Error> {
        fn add<N: Ord>(names: &mut Vec<N>, name: Option<N>) {
            if let Some(name) = name
                && let Err(at) = names.binary_search(&name)
            {
                names.insert(at, name);
            }
        }
        let objects = repository.objects(&self.name.to_string()).await?;
        for object in &objects {
            match object.name.split_once('/').and_then(|(_, path)| path.split_once('/')) {
                Some(("bases", name)) => add(&mut self.bases, name.parse().ok()),
                Some(("changes", name)) => add(&mut self.pieces, name.parse().ok()),
                Some(("states", name)) => add(&mut self.states, name.parse().ok()),
                Some(("notes", name)) => {
                    let note = Note::parse(name).filter(|note| !self.notes.contains(note));
                    self.notes.extend(note);
                }
                _ => {}
            }
        }
        self.add_noted_bases(repository).await?;
        Ok(objects)
    }

    /// Whether any base, piece or state object in the `earlier` listing is missing from this one.
    pub(crate) fn has_shrunk(&self, earlier: &Self) -> bool {
        fn lacks<N: Ord>(names: &[N], earlier: &[N]) -> bool {
            earlier.iter().any(|name| names.binary_search(name).is_err())
        }
        lacks(&self.bases, &earlier.bases)
            || lacks(&self.pieces, &earlier.pieces)
            || lacks(&self.states, &earlier.states)
    }

    /// Drops the states after `time`, except for the first state. Auth changes do not increase the revision, so only
    /// the time determines which users existed.
    pub fn forget_states_after(&mut self, time: Millis) {
        let first = self.states.iter().map(|state| state.time).min().unwrap_or_default();
        self.states.retain(|state| state.time <= time.max(first));
        self.auth_time = Some(time);
    }

    /// Whether `older` is this timeline's predecessor: the cluster's last timeline with a base when this timeline
    /// started.
    pub fn follows(&self, older: TimelineName) -> bool {
        self.notes
            .iter()
            .any(|note| matches!(note, Note::Previous { timeline, .. } if *timeline == older))
    }

    /// The revisions that can be restored.
    pub fn spans(&self) -> Vec<Span> {
        let mut spans = self.spans_of_bases();
        spans.sort_by_key(|span| span.first);
        spans.dedup_by(|next, span| {
            let is_contiguous = next.first <= span.last + 1;
            if is_contiguous {
                span.last = span.last.max(next.last);
                span.since = span.since.min(next.since);
                span.until = span.until.max(next.until);
            }
            is_contiguous
        });
        spans
    }

    /// For each base, the revisions that can be restored from it.
    pub fn spans_of_bases(&self) -> Vec<Span> {
        let order = PieceOrder::new(&self.pieces);
        let span = |base: &Base| {
            let start = Revision::start_of(base.revision + 1);
            let end = self.chain(start).last().map_or(start, |piece| piece.end);
            Span {
                first: base.floor.max(1),
                last: end.main - 1,
                since: base.time,
                until: self.last_seen(&order, end).unwrap_or(base.time).max(base.time),
            }
        };
        self.bases.iter().map(span).collect()
    }

    /// Returns the last time at which the cluster was known to have no changes at or after `end`. Empty pieces count
    /// too.
    pub(crate) fn last_seen(&self, order: &PieceOrder, end: Revision) -> Option<Millis> {
        let final_pieces = self.pieces.iter().filter(|piece| piece.end == end);
        final_pieces.map(|piece| order.set_back_after(*piece).unwrap_or(piece.until)).max()
    }

    /// Returns the time ranges that occurred twice because the writer's clock was set back.
    pub fn clock_overlaps(&self) -> Vec<(Millis, Millis)> {
        let order = PieceOrder::new(&self.pieces);
        let overlap_after = |piece: Piece| Some((order.set_back_after(piece)?, piece.until));
        let mut ranges: Vec<_> = self.moments().filter_map(overlap_after).collect();
        ranges.sort_unstable();
        ranges.dedup_by(|next, range| {
            let is_contiguous = next.0 <= range.1;
            range.1 = if is_contiguous { range.1.max(next.1) } else { range.1 };
            is_contiguous
        });
        ranges
    }

    /// Returns the first and last revision of the gap after the last span, if a piece or a note shows that later
    /// changes were stored.
    pub fn missing(&self) -> Option<(i64, i64)> {
        let end = self.end()?;
        match self.pieces.iter().find(|piece| piece.start > end) {
            Some(next) => Some((end.main, next.start.main - i64::from(next.start.sub == 0))),
            None => self.last_noted().filter(|last| *last >= end.main).map(|last| (end.main, last)),
        }
    }

    /// Returns the last revision that a `Stored` note records, unless that revision was pruned.
    pub(crate) fn last_noted(&self) -> Option<i64> {
        let stored = self.notes.iter().filter(|note| note.is_stored());
        let last = stored.filter_map(|note| Some(note.revisions()?.1)).max()?;
        let is_pruned = |note: &Note| matches!(*note, Note::Pruned(pruned) if pruned >= last);
        (!self.notes.iter().any(is_pruned)).then_some(last)
    }

    /// Returns the highest revision that the cluster is known to have reached, even if it cannot be restored.
    pub(crate) fn highest_revision(&self) -> i64 {
        let stored = self.moments().map(|piece| piece.end.main - 1);
        let noted = self.notes.iter().filter_map(|note| Some(note.revisions()?.1));
        let polled = self.states.iter().map(|state| state.revision);
        stored.chain(noted).chain(polled).max().unwrap_or_default()
    }

    /// The span with the newest revision.
    ///
    /// # Errors
    /// [`Error::NoBase`], and [`Error::MissingRevisions`] if the newest revision cannot be restored.
    pub fn last_span(&self) -> Result<Span, Error> {
        match self.missing() {
            Some((first, last)) => Err(Error::MissingRevisions { first, last }),
            None => self.spans().pop().ok_or(Error::NoBase),
        }
    }

    /// Returns all pieces, plus a synthetic empty piece for each base. Together they map times to revisions.
    pub(crate) fn moments(&self) -> impl Iterator<Item = Piece> {
        let bases = self.bases.iter().map(|base| {
            let end = Revision::start_of(base.revision + 1);
            Piece { start: end, end, since: base.time, until: base.time, checksum: None }
        });
        self.pieces.iter().copied().chain(bases)
    }

    /// Returns the timeline's start and end times, or `None` if it has no base. A temporary clock error in between
    /// affects neither.
    pub(crate) fn time_range(&self) -> Option<(Millis, Millis)> {
        self.bases.first()?;
        let order = PieceOrder::new(&self.pieces);
        let ends = self.moments().filter(|moment| order.set_back_after(*moment).is_none());
        let until = ends.map(|moment| moment.until).max()?;
        let first = self.bases.iter().min_by_key(|base| (base.revision, base.time))?;
        let first_pieces =
            self.pieces.iter().filter(|piece| piece.start.main <= first.revision + 1);
        let since = first_pieces.map(|piece| piece.since).fold(first.time, Millis::min);
        let earliest = || self.moments().map(|moment| moment.since).min();
        Some((if since <= until { since } else { earliest()? }, until))
    }

    /// Returns the periods in which no watch was running, or whose pieces were removed. The backup may contain changes
    /// from such a period, but not their timestamps.
    pub fn pauses(&self) -> Vec<(Millis, Millis)> {
        let mut times: Vec<_> = self.moments().map(|piece| (piece.since, piece.until)).collect();
        times.sort_unstable();
        let mut pauses = Vec::new();
        let mut covered_until = times.first().map_or(0, |&(since, _)| since);
        for (since, until) in times {
            if since > covered_until {
                pauses.push((covered_until, since));
            }
            covered_until = covered_until.max(until);
        }
        pauses
    }

    /// Returns the position after the last restorable change, which is where a writer continues. Returns `None` if
    /// there is no base.
    pub fn end(&self) -> Option<Revision> {
        let start = Revision::start_of(self.bases.last()?.revision + 1);
        Some(self.chain(start).last().map_or(start, |piece| piece.end))
    }

    /// The newest base for restoring a revision.
    ///
    /// # Errors
    /// [`Error::NoRevision`].
    pub fn newest_base(&self, revision: i64) -> Result<Base, Error> {
        self.bases_for(revision).next().ok_or(Error::NoRevision(revision))
    }

    /// Returns the bases from which a revision can be restored, starting with those that need the fewest pieces.
    ///
    /// Bases taken after the requested time come last, because the cluster may have been recreated with the same keys
    /// but different passwords.
    pub(crate) fn bases_for(&self, revision: i64) -> impl Iterator<Item = Base> {
        let below = self.bases.iter().rev().filter(move |base| base.revision <= revision);
        let above = self.bases.iter().filter(move |base| base.revision > revision);
        let mut bases: Vec<Base> = below.chain(above).copied().collect();
        bases.sort_by_key(|base| self.auth_time.is_some_and(|time| base.time > time));
        bases.into_iter().filter(move |base| self.reaches(base, revision))
    }

    pub(crate) fn reaches(&self, base: &Base, revision: i64) -> bool {
        let chain = || self.chain(Revision::start_of(base.revision + 1));
        base.floor <= revision
            && (revision <= base.revision
                || chain().last().is_some_and(|piece| piece.end.main > revision))
    }

    /// Returns the shortest sequence of pieces that covers all changes from `start` up to the first gap.
    pub(crate) fn chain(&self, start: Revision) -> Vec<Piece> {
        let mut chain = Vec::new();
        let mut end = start;
        let mut longest: Option<Piece> = None;
        for piece in &self.pieces {
            if piece.start > end {
                let Some(next) = longest.take() else { break };
                end = next.end;
                chain.push(next);
                if piece.start > end {
                    break;
                }
            }
            if piece.end > longest.map_or(end, |longest| longest.end) {
                longest = Some(*piece);
            }
        }
        chain.extend(longest);
        chain
    }
}

/// Parses and sorts the names of one kind of object. Skips unrecognised names, such as those of unfinished files.
pub(crate) fn parse_names<N: std::str::FromStr + Ord>(objects: &[Object]) -> Vec<N> {
    let name = |object: &Object| object.name.splitn(3, '/').nth(2)?.parse().ok();
    let mut names: Vec<N> = objects.iter().filter_map(name).collect();
    names.sort_unstable();
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timeline(bases: &[(i64, i64)], pieces: &[(i64, i64)]) -> Timeline {
        let base =
            |&(floor, revision): &(i64, i64)| Base { revision, floor, time: revision, id: 0 };
        let piece = |&(start, end): &(i64, i64)| Piece {
            start: Revision::start_of(start),
            end: Revision::start_of(end),
            since: start,
            until: end,
            checksum: None,
        };
        let mut pieces: Vec<_> = pieces.iter().map(piece).collect();
        pieces.sort_unstable();
        let name = TimelineName { cluster: 1, serial: 1 };
        Timeline {
            name,
            bases: bases.iter().map(base).collect(),
            pieces,
            states: Vec::new(),
            notes: Vec::new(),
            auth_time: None,
        }
    }

    fn spans(timeline: &Timeline) -> Vec<(i64, i64)> {
        timeline.spans().iter().map(|span| (span.first, span.last)).collect()
    }

    #[test]
    fn chain_uses_as_few_change_files_as_possible() {
        let overlapping =
            timeline(&[(1, 4)], &[(5, 8), (8, 10), (5, 6), (6, 9), (9, 20), (10, 11), (7, 7)]);
        let chain: Vec<_> = overlapping
            .chain(Revision::start_of(5))
            .iter()
            .map(|p| (p.start.main, p.end.main))
            .collect();
        assert_eq!(chain, [(5, 8), (8, 10), (9, 20)]);
        assert_eq!(spans(&overlapping), [(1, 19)]);
        assert_eq!(overlapping.end(), Some(Revision::start_of(20)));
    }

    #[test]
    fn missing_change_file_leaves_a_gap_until_the_next_snapshot() {
        let gap = timeline(&[(1, 4), (30, 40)], &[(5, 8), (9, 41), (41, 43)]);
        assert_eq!(spans(&gap), [(1, 7), (30, 42)]);
        for (revision, base) in
            [(3, Some(4)), (7, Some(4)), (8, None), (29, None), (35, Some(40)), (42, Some(40))]
        {
            let found = gap.newest_base(revision).ok().map(|base| base.revision);
            assert_eq!(found, base, "revision {revision}");
        }
        assert!(gap.newest_base(43).is_err());
        assert_eq!(gap.pauses(), [(4, 5), (8, 9)]);
    }

    #[test]
    fn empty_change_files_extend_the_restorable_time_span() {
        let mut idle = timeline(&[(1, 4)], &[(5, 8), (8, 8), (8, 8)]);
        idle.pieces[2].until = 70;
        assert_eq!(idle.spans()[0].until, 70);
        let mut only_idle = timeline(&[(1, 4)], &[(5, 5)]);
        only_idle.pieces[0].until = 70;
        assert_eq!((only_idle.spans()[0].last, only_idle.spans()[0].until), (4, 70));
    }

    #[test]
    fn partial_revision_is_not_restorable() {
        let mut half = timeline(&[(1, 4)], &[(5, 8)]);
        half.pieces[0].end = Revision { main: 8, sub: 3 };
        assert_eq!(spans(&half), [(1, 7)]);
        assert!(half.newest_base(8).is_err());
        assert_eq!(half.end(), Some(Revision { main: 8, sub: 3 }));
    }
}

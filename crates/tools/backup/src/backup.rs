//! Opens a backup and maps timestamps to revisions.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use etched_keys::KeyRange;
use etched_mvcc::Revision;

use crate::changes::{self, ChangeReader};
use crate::clock::PieceOrder;
use crate::error::Error;
use crate::format::{BaseContent, PieceContent, State};
use crate::names::{Millis, Piece, TimelineName};
use crate::notes::Note;
use crate::repository::Repository;
use crate::snapshot::{base_name, part_names};
use crate::timeline::Timeline;

/// Maximum time that a running backup takes to detect a change to users or roles.
const AUTH_DELAY_MAX: Millis = 35_000;

/// The contents of a backup's repository, as listed when it was opened.
#[derive(Debug, Clone)]
pub struct Backup {
    repository: Repository,
    /// Sorted by name, so a cluster's last timeline contains its newest revisions.
    pub timelines: Vec<Timeline>,
    /// Pairs of an existing timeline and its successor, for each timeline whose successor is missing.
    orphans: Vec<(TimelineName, TimelineName)>,
    /// Timelines that are missing or have lost all bases without being pruned, each with its end time.
    pub lost: BTreeMap<TimelineName, Millis>,
    /// The highest revision of any timeline, including those that are not selected.
    pub highest_revision: i64,
    /// The compact revisions of the bases of all timelines. A restore with a bump starts at its compact revision.
    pub compact_revisions: BTreeSet<i64>,
    /// The timeline name that was passed to [`Self::select_timeline`], if any.
    selected_timeline: Option<String>,
}

/// The revision that was current in a cluster at a given time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PointInTime {
    pub timeline: TimelineName,
    pub revision: i64,
    /// The backup was not running between these two times, so the cluster may have had a higher revision.
    pub pause: Option<(Millis, Millis)>,
    /// A time range that occurred twice because the writer's clock was set back.
    pub clock_overlap: Option<(Millis, Millis)>,
}

impl Backup {
    /// Lists a repository.
    ///
    /// # Errors
    /// [`Error::Empty`], [`Error::Foreign`], [`Error::Storage`].
    pub async fn open(repository: Repository) -> Result<Self, Error> {
        let (directories, objects) = repository.directories().await?;
        let mut names: Vec<TimelineName> =
            directories.iter().filter_map(|name| name.parse().ok()).collect();
        names.sort_unstable();
        if names.is_empty() {
            let name = repository.name().to_owned();
            // Ignore `lost+found`, which some file systems create at the root of a volume.
            let has_other_files =
                objects || directories.iter().any(|directory| directory != "lost+found");
            return Err(if has_other_files { Error::Foreign(name) } else { Error::Empty(name) });
        }
        let mut timelines = Vec::new();
        let mut orphans = Vec::new();
        for &name in &names {
            let timeline = Timeline::list(&repository, name).await?;
            for &note in &timeline.notes {
                // `prune` removes a timeline only if the same cluster has a later timeline.
                if let Note::Next { time, timeline: next } = note
                    && !names.iter().any(|other| other.cluster == next.cluster && *other >= next)
                    && timeline.time_range().is_some_and(|(_, until)| until <= time)
                {
                    orphans.push((name, next));
                }
            }
            timelines.push(timeline);
        }
        let mut lost = BTreeMap::new();
        for note in timelines.iter().flat_map(|timeline| &timeline.notes) {
            if let Note::Previous { time, timeline: name } = *note
                && timelines.iter().all(|other| other.name != name || other.bases.is_empty())
            {
                let until = lost.entry(name).or_insert(time);
                *until = time.max(*until);
            }
        }
        let highest_revision =
            timelines.iter().map(Timeline::highest_revision).max().unwrap_or_default();
        let bases = timelines.iter().flat_map(|timeline| &timeline.bases);
        let compact_revisions = bases.map(|base| base.floor).collect();
        Ok(Self {
            repository,
            timelines,
            orphans,
            lost,
            highest_revision,
            compact_revisions,
            selected_timeline: None,
        })
    }

    /// Lists the repository again.
    ///
    /// # Errors
    /// See [`Self::open`] and [`Self::select_timeline`].
    pub async fn reopen(&self) -> Result<Self, Error> {
        let backup = Self::open(self.repository.clone()).await?;
        match &self.selected_timeline {
            Some(name) => backup.select_timeline(name),
            None => Ok(backup),
        }
    }

    /// Whether an object from the `earlier` listing has since been removed.
    pub(crate) fn has_shrunk(&self, earlier: &Self) -> bool {
        earlier.timelines.iter().any(|previous| {
            self.timelines
                .iter()
                .find(|now| now.name == previous.name)
                .is_none_or(|now| now.has_shrunk(previous))
        })
    }

    /// Returns the end time and the name of each timeline that has at least one base snapshot.
    fn timeline_ends(&self) -> impl Iterator<Item = (Millis, TimelineName)> {
        self.timelines.iter().filter_map(|timeline| Some((timeline.time_range()?.1, timeline.name)))
    }

    /// Returns the timeline with a base that ends last. Unlike [`Self::newest`], it accepts overlapping timelines.
    pub fn last_written(&self) -> Option<&Timeline> {
        let (_, name) = self.timeline_ends().max()?;
        self.timelines.iter().find(|timeline| timeline.name == name)
    }

    /// Stores marker objects (notes) that link a new timeline to the earlier timelines, so that a reader can detect the
    /// loss of any of these timelines.
    pub(crate) async fn record_timeline_start(
        &self,
        name: TimelineName,
        time: Millis,
    ) -> Result<(), Error> {
        // Link only to the last timeline of each cluster, which a concurrent `prune` cannot be removing.
        let last: BTreeMap<_, _> = self.timeline_ends().map(|end| (end.1.cluster, end)).collect();
        for (time, timeline) in last.into_values() {
            Note::Previous { time, timeline }.store(&self.repository, name).await?;
        }
        // Store this note last, so that it never refers to a timeline without objects.
        if let Some((until, old)) = self.timeline_ends().max() {
            Note::Next { time: until.max(time), timeline: name }
                .store(&self.repository, old)
                .await?;
        }
        Ok(())
    }

    /// If the successor of the newest existing timeline is missing, records this loss in timeline `name`. Later writes
    /// would otherwise hide the loss.
    pub(crate) async fn record_missing_timelines(
        &self,
        name: TimelineName,
        time: Millis,
    ) -> Result<(), Error> {
        // Consider only the newest timeline. Missing successors of older timelines were recorded earlier, and the
        // operator may have accepted their loss since then.
        let newest = self.timeline_ends().max().map(|(_, name)| name);
        for &(_, timeline) in self.orphans.iter().filter(|(older, _)| Some(*older) == newest) {
            Note::Previous { time, timeline }.store(&self.repository, name).await?;
        }
        Ok(())
    }

    /// Returns the name for a cluster's new timeline. The name of a lost timeline is never reused.
    pub(crate) fn next_name(&self, cluster: u64) -> TimelineName {
        let missing = self.orphans.iter().map(|(_, next)| next).chain(self.lost.keys());
        let names = self.timelines.iter().map(|timeline| &timeline.name).chain(missing);
        let last = names.filter(|name| name.cluster == cluster).map(|name| name.serial).max();
        TimelineName { cluster, serial: last.unwrap_or(0).saturating_add(1) }
    }

    /// Returns the paths of the `Previous` notes that refer to timeline `name`. While such a note exists, the absence
    /// of the timeline is reported as a loss.
    pub fn notes_about(&self, name: TimelineName) -> Vec<String> {
        let refers_to_timeline =
            |note: &&Note| matches!(note, Note::Previous { timeline, .. } if *timeline == name);
        let mut paths = Vec::new();
        for later in &self.timelines {
            paths.extend(
                later.notes.iter().filter(refers_to_timeline).map(|note| note.path(later.name)),
            );
        }
        paths
    }

    /// # Errors
    /// [`Error::NewestIsMissing`] if the backup continued in a timeline that is missing.
    pub fn check_successor(&self, timeline: &Timeline) -> Result<(), Error> {
        match self.orphans.iter().find(|(older, _)| *older == timeline.name) {
            Some(&(older, newest)) => Err(Error::NewestIsMissing { newest, older }),
            None => Ok(()),
        }
    }

    pub fn repository(&self) -> &Repository {
        &self.repository
    }

    /// Restricts the backup to the timeline with this name.
    ///
    /// # Errors
    /// [`Error::NoTimeline`].
    pub fn select_timeline(mut self, name: &str) -> Result<Self, Error> {
        self.timelines.retain(|timeline| timeline.name.to_string() == name);
        self.orphans.clear();
        self.lost.clear();
        self.selected_timeline = Some(name.to_owned());
        if self.timelines.is_empty() {
            return Err(Error::NoTimeline(name.to_owned()));
        }
        Ok(self)
    }

    /// Returns the most recently written timeline that `predicate` accepts, or `None` if no accepted timeline has a
    /// base. Timeline names cannot be used to find the most recent timeline, because a restored cluster may have a
    /// lower ID.
    ///
    /// # Errors
    /// [`Error::TwoTimelines`] if another accepted timeline was written at the same time.
    pub fn newest(
        &self,
        predicate: impl Fn(&Timeline) -> bool,
    ) -> Result<Option<&Timeline>, Error> {
        let matching = self.timelines.iter().filter(|timeline| predicate(timeline));
        let mut found: Vec<_> =
            matching.filter_map(|timeline| Some((timeline.time_range()?, timeline))).collect();
        found.sort_by_key(|((_, until), _)| *until);
        let Some(((since, _), newest)) = found.pop() else { return Ok(None) };
        // Within one cluster, the timeline with the higher serial number started later, regardless of timestamps.
        let is_later = |other: &Timeline| {
            other.name.cluster == newest.name.cluster && other.name > newest.name
        };
        match found.iter().rfind(|((_, until), other)| *until > since || is_later(other)) {
            Some((_, other)) => Err(Error::TwoTimelines(other.name, newest.name)),
            None => Ok(Some(newest)),
        }
    }

    /// Returns the timeline that holds the cluster's current data, among those that `predicate` accepts.
    ///
    /// # Errors
    /// [`Error::NoBase`], [`Error::TwoTimelines`], [`Error::NewestIsMissing`], [`Error::NewestHasNoBase`] and
    /// [`Error::Abandoned`]. It never falls back to older data, or passes over lost data, silently.
    pub fn current_timeline(
        &self,
        predicate: impl Fn(&Timeline) -> bool,
    ) -> Result<&Timeline, Error> {
        let newest = self.newest(&predicate)?.ok_or(Error::NoBase)?;
        self.check_successor(newest)?;
        let until = newest.time_range().map(|(_, until)| until);
        let is_later = |other: &&Timeline| match other.name.cluster == newest.name.cluster {
            true => other.name > newest.name,
            false => {
                let states = other.states.iter().map(|state| state.time);
                other.pieces.iter().map(|piece| piece.until).chain(states).max() > until
            }
        };
        let mut without_base =
            self.timelines.iter().filter(|other| other.bases.is_empty() && predicate(other));
        match without_base.rfind(is_later) {
            Some(other) => Err(Error::NewestHasNoBase { newest: other.name, older: newest.name }),
            None => self.check_abandoned(newest).map(|()| newest),
        }
    }

    /// Returns the revision at `time`, in the timeline that was being written then.
    ///
    /// # Errors
    /// [`Error::BeforeBegin`], [`Error::AfterEnd`], [`Error::TwoTimelines`], or an error from reading a piece.
    pub async fn revision_at(&self, time: Millis) -> Result<PointInTime, Error> {
        match self.find(time).await {
            // A running backup may have merged this piece with others after the repository was listed.
            Err(Error::Missing { .. }) => {
                let mut timelines = Vec::new();
                for timeline in &self.timelines {
                    timelines.push(Timeline::list(&self.repository, timeline.name).await?);
                }
                Self { timelines, ..self.clone() }.find(time).await
            }
            found => found,
        }
    }

    fn timeline_at(&self, time: Millis) -> Result<&Timeline, Error> {
        let covers = |timeline: &Timeline| {
            timeline.time_range().is_some_and(|(since, until)| (since..=until).contains(&time))
        };
        self.newest(covers)?.ok_or_else(|| {
            let times = || self.timelines.iter().filter_map(Timeline::time_range);
            let end = times().map(|(_, until)| until).filter(|until| *until < time).max();
            match (end, times().map(|(since, _)| since).min()) {
                (Some(end), _) => Error::AfterEnd { end },
                (None, Some(begin)) => Error::BeforeBegin { begin },
                (None, None) => Error::NoBase,
            }
        })
    }

    async fn find(&self, time: Millis) -> Result<PointInTime, Error> {
        let timeline = self.timeline_at(time)?;
        let covering_pieces =
            timeline.moments().filter(|piece| piece.since <= time && time <= piece.until);
        // Prefer a piece to a base, because a base covers only one instant. All pieces written while a watch is
        // catching up have the same timestamp, and only the first of them reflects the cluster's state at that time.
        let order = PieceOrder::new(&timeline.pieces);
        let clock_overlap =
            timeline.clock_overlaps().into_iter().find(|(from, to)| (*from..=*to).contains(&time));
        // Prefer the piece whose timestamps conflict with the fewest other pieces, because a clock is usually wrong
        // only for a short time.
        let best = covering_pieces.max_by_key(|piece| {
            let contradictions = Reverse(order.contradictions(*piece));
            (piece.since < piece.until, contradictions, piece.since, Reverse(piece.start))
        });
        if let Some(piece) = best {
            let revision = self.revision_within(timeline.name, piece, time).await?;
            return Ok(PointInTime {
                timeline: timeline.name,
                revision,
                pause: None,
                clock_overlap,
            });
        }
        let before = timeline.moments().filter(|piece| piece.until < time);
        let before = before.max_by_key(|piece| (piece.until, Reverse(piece.start)));
        let after = timeline.moments().map(|piece| piece.since).filter(|since| *since > time).min();
        let (before, after) =
            before.zip(after).expect("the timeline has restore points before and after this time");
        let revision = self.revision_within(timeline.name, before, before.until).await?;
        Ok(PointInTime {
            timeline: timeline.name,
            revision,
            pause: Some((before.until, after)),
            clock_overlap,
        })
    }

    async fn revision_within(
        &self,
        timeline: TimelineName,
        piece: Piece,
        time: Millis,
    ) -> Result<i64, Error> {
        if piece.start == piece.end {
            return Ok(piece.end.main - 1);
        }
        let changes = changes::read(&self.repository, timeline, piece).await?.changes;
        let later = changes.iter().find(|change| change.time > time);
        Ok(later.map_or(piece.end, |change| change.revision).main - 1)
    }

    /// Returns a reader for the changes to `keys` in `revisions`. Pieces must cover all of these revisions.
    ///
    /// # Errors
    /// [`Error::NoRevision`].
    pub fn changes(
        &self,
        timeline: &Timeline,
        revisions: std::ops::RangeInclusive<i64>,
        keys: KeyRange,
    ) -> Result<ChangeReader, Error> {
        let pieces = match revisions.is_empty() {
            true => Vec::new(),
            false => timeline.chain(Revision::start_of(*revisions.start())),
        };
        let end = pieces.last().map_or(*revisions.start(), |piece| piece.end.main);
        if end <= *revisions.end() {
            return Err(Error::NoRevision(end));
        }
        Ok(ChangeReader::new(self.repository.clone(), timeline.name, pieces, revisions, keys))
    }

    /// Fails if a timeline's newest base is encrypted and the configured keys cannot decrypt it.
    ///
    /// # Errors
    /// [`Error::NoIdentity`], [`Error::WrongIdentity`], [`Error::Storage`].
    pub async fn check_identity(&self, timeline: &Timeline) -> Result<(), Error> {
        let Some(&base) = timeline.bases.last() else { return Ok(()) };
        let read = async {
            let content: BaseContent =
                self.repository.read(&base_name(timeline.name, base)).await?;
            let part = part_names(timeline.name, base, &content).last();
            match part.filter(|_| !content.checksums.is_empty()) {
                Some(part) => self.repository.get(&part).await.map(drop),
                None => Ok(()),
            }
        };
        read.await.or_else(|error: Error| if error.is_damage() { Ok(()) } else { Err(error) })
    }

    /// Looks for a change to users or roles that the backup detected shortly after `time`, and that may therefore have
    /// been made before `time`. Returns the time of detection.
    ///
    /// # Errors
    /// Returns an error if reading an object fails for a reason other than corruption.
    pub async fn late_auth_change(
        &self,
        timeline: &Timeline,
        time: Millis,
    ) -> Result<Option<Millis>, Error> {
        let before = timeline.states.iter().rfind(|state| state.time <= time);
        let after = timeline
            .states
            .iter()
            .find(|state| (time + 1..time + AUTH_DELAY_MAX).contains(&state.time));
        let Some((before, after)) = before.zip(after) else { return Ok(None) };
        let mut users = Vec::new();
        for name in [before, after] {
            match self.repository.read::<State>(&format!("{}/states/{name}", timeline.name)).await {
                Err(error) if error.is_damage() => return Ok(None),
                state => users.push(state?.auth),
            }
        }
        Ok((users[0] != users[1]).then_some(after.time))
    }

    /// Returns the contents of the timeline's last piece, or empty contents if it has no pieces.
    /// If the piece is encrypted, only the fingerprint is returned.
    pub(crate) async fn last_piece(&self, timeline: &Timeline) -> Result<PieceContent, Error> {
        let last = timeline.pieces.iter().max_by_key(|piece| (piece.end, piece.until));
        let Some(piece) = last else { return Ok(PieceContent::default()) };
        let name = format!("{}/changes/{piece}", timeline.name);
        let content = match piece.checksum {
            None => self.repository.read(&name).await,
            Some(_) => self
                .repository
                .fingerprint(&name)
                .await
                .map(|fingerprint| PieceContent { fingerprint, ..PieceContent::default() }),
        };
        match content {
            // Another writer has just merged the piece, which shows that it is still backing up the cluster.
            Err(Error::Missing { .. }) => Ok(PieceContent::default()),
            content => content,
        }
    }

    /// Returns the last record of unversioned state (members, alarms, users and roles) at or before `revision`, if any.
    ///
    /// # Errors
    /// Returns an error if the object cannot be read.
    pub async fn state(&self, timeline: &Timeline, revision: i64) -> Result<Option<State>, Error> {
        let states = timeline.states.iter().filter(|state| state.revision <= revision);
        let Some(last) = states.max() else { return Ok(None) };
        self.repository.read(&format!("{}/states/{last}", timeline.name)).await.map(Some)
    }
}

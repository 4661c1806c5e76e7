//! What is written for the present timeline.

use std::time::Duration;

use etched_mvcc::Revision;
use tokio::time::Instant;

use super::RunError;
use super::bases::Bases;
use super::cluster::{Answer, ClusterError, Now, Session};
use super::leases::Leases;
use super::small::SmallPieces;
use crate::backup::Backup;
use crate::error::Error;
use crate::format::{LastChange, PieceContent, State};
use crate::names::{TimelineName, now};
use crate::place::Place;
use crate::timeline::Timeline;
use crate::writer::Writer;

/// Time between two pieces without changes. They say that nothing has changed.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// Time between two looks at what a watch does not report.
const STATE_INTERVAL: Duration = Duration::from_secs(30);

/// A timeline that grows.
pub(super) struct Writing {
    pub(super) timeline: TimelineName,
    pub(super) writer: Writer,
    /// The last stored state.
    pub(super) state: State,
    pub(super) bases: Bases,
    pub(super) small: SmallPieces,
    /// Whether the cluster has compacted the next changes.
    pub(super) has_gap: bool,
    /// It falls only if the cluster is restored from a snapshot.
    raft_term: u64,
    leases: Leases,
    /// When the last piece was stored; None if the next one must not wait.
    saved: Option<Instant>,
    state_asked: Option<Instant>,
}

impl Writing {
    /// Continues the last timeline of the cluster, or begins one.
    ///
    /// # Errors
    /// [`Error::Foreign`], and those of the storage.
    pub(super) async fn open(
        place: &Place,
        session: &Session,
        now: &Now,
        tell: &mut dyn FnMut(&str),
    ) -> Result<Self, RunError> {
        let backup = match Backup::open(place.clone()).await {
            Err(Error::Empty(_)) => None,
            backup => Some(backup?),
        };
        let mut name = TimelineName { cluster: now.cluster_id, serial: 1 };
        let mut timelines = backup.iter().flat_map(|backup| &backup.timelines);
        if let (Some(backup), Some(timeline)) =
            (&backup, timelines.rfind(|timeline| timeline.name.cluster == name.cluster))
        {
            let state = unless_damaged(backup.state(timeline, i64::MAX).await, tell)?;
            let state = state.flatten().unwrap_or_default();
            // Pieces without a base count too: a later base must not adopt those of another history.
            let end = timeline.moments().map(|moment| moment.end).max().unwrap_or_default();
            let last = unless_damaged(last_piece(place, timeline).await, tell)?;
            // Another writer may have stored later revisions than that of `now`.
            let later = session.now().await?;
            let change = last.as_ref().and_then(|last| last.last_change.as_ref());
            if is_continued(end, state.raft_term, change, session, &later).await? {
                let mut writing = Self::continued(place, timeline, state, now);
                let bases = unless_damaged(Bases::of(place, timeline).await, tell)?;
                writing.bases = bases.unwrap_or_default();
                writing.continue_after(last);
                return Ok(writing);
            }
            name.serial = timeline.name.serial + 1;
            tell("the cluster was restored from a snapshot or replaced; a new timeline begins");
        } else if backup.is_some() {
            tell("this place has the backup of another cluster; a new timeline begins beside it");
        }
        let start = Revision::start_of(now.revision + 1);
        Ok(Self::new(place, name, start, State::default(), now))
    }

    fn continued(place: &Place, timeline: &Timeline, state: State, now: &Now) -> Self {
        // Without a base, the changes until now are of no use.
        let start = timeline.end().unwrap_or(Revision::start_of(now.revision + 1));
        let mut writing = Self::new(place, timeline.name, start, state, now);
        if let Some(span) = timeline.spans().last() {
            writing.writer = Writer::new(place.clone(), timeline.name, start, span.until);
        }
        writing.small = SmallPieces::of(timeline);
        writing
    }

    /// Takes over what the last piece says. None is a damaged one.
    fn continue_after(&mut self, last: Option<PieceContent>) {
        if last.is_none() {
            self.note_damaged_piece();
        }
        let last = last.unwrap_or_default();
        self.writer.stored_time = last.batches.last().map_or(0, |batch| batch.time);
        self.writer.last_change = last.last_change;
    }

    /// Later revisions cannot be restored across a damaged piece, so they need a new base.
    pub(super) fn note_damaged_piece(&mut self) {
        self.bases.note_gap(self.writer.end().main - 1);
    }

    fn new(place: &Place, timeline: TimelineName, start: Revision, state: State, at: &Now) -> Self {
        Self {
            timeline,
            writer: Writer::new(place.clone(), timeline, start, at.time),
            state,
            bases: Bases::default(),
            small: SmallPieces::default(),
            has_gap: false,
            raft_term: at.raft_term,
            leases: Leases::default(),
            saved: None,
            state_asked: None,
        }
    }

    /// Whether a cluster in this state can have the collected changes.
    pub(super) async fn is_followed_by(
        &self,
        session: &Session,
        now: &Now,
    ) -> Result<bool, ClusterError> {
        let after_base = Revision::start_of(self.bases.revision().unwrap_or_default() + 1);
        let (end, change) = (self.writer.end().max(after_base), self.writer.last_change.as_ref());
        Ok(now.cluster_id == self.timeline.cluster
            && is_continued(end, self.raft_term, change, session, now).await?)
    }

    /// Continues after changes that the cluster has compacted.
    pub(super) fn end_gap(&mut self, place: &Place, at: &Now) {
        if std::mem::take(&mut self.has_gap) {
            let start = Revision::start_of(at.revision + 1);
            self.writer = Writer::new(place.clone(), self.timeline, start, at.time);
            self.bases.note_gap(at.revision);
        }
    }

    /// Returns the revision from which the next watch must report.
    pub(super) async fn begin_watch(&mut self, session: &Session, at: &Now) -> Result<i64, Error> {
        self.save_now(session).await?;
        // Whether there was a pause is known when the revision of the cluster has arrived.
        let first = self.writer.begin_watch(self.writer.until()).await?;
        self.writer.expect(at.revision, at.time);
        Ok(first)
    }

    /// Collects the events of an answer of the watch.
    pub(super) fn add(&mut self, answer: Answer) -> Result<(), Error> {
        let Answer { events, earlier, is_complete, revision } = answer;
        if earlier.is_some() && earlier != self.writer.last_change {
            (self.writer.last_change, self.saved) = (earlier, None);
        }
        if !events.is_empty() {
            return self.writer.add(events, is_complete, now());
        }
        // Later revisions without events were compacted. Then the next event shows the gap.
        if revision < self.writer.end().main {
            self.writer.seen(now());
        }
        Ok(())
    }

    /// Stores the collected changes with the TTLs of their leases.
    pub(super) async fn save(&mut self, session: &Session) -> Result<(), Error> {
        let is_idle = !self.writer.has_changes() && self.leases.owed.is_empty();
        if is_idle && self.saved.is_some_and(|saved| saved.elapsed() < IDLE_INTERVAL) {
            return Ok(());
        }
        self.save_now(session).await
    }

    /// The same, also if there are no changes.
    pub(super) async fn save_now(&mut self, session: &Session) -> Result<(), Error> {
        self.leases.add(&mut self.writer, session).await;
        self.store().await
    }

    /// Stores the collected changes. Later pieces get the TTLs that are not known yet.
    pub(super) async fn store(&mut self) -> Result<(), Error> {
        self.leases.owed.extend(self.writer.unknown_leases());
        let (has_changes, before) = (self.writer.has_changes(), self.writer.stored_bytes());
        if let Some(piece) = self.writer.save().await? {
            self.small.add(piece);
            self.saved = Some(Instant::now());
        }
        if has_changes {
            self.bases.changed += self.writer.stored_bytes() - before;
        }
        Ok(())
    }

    /// Whether to ask now for what a watch does not report.
    pub(super) fn begin_state(&mut self) -> bool {
        let is_due = self.state_asked.is_none_or(|asked| asked.elapsed() >= STATE_INTERVAL);
        if is_due {
            self.state_asked = Some(Instant::now());
        }
        is_due
    }

    /// Stores a state if it differs from the last one.
    pub(super) async fn add_state(&mut self, state: State) -> Result<(), Error> {
        self.raft_term = self.raft_term.max(state.raft_term);
        self.bases.auth = state.auth;
        // A member may be behind its leader, or the backup behind the member, although the watch is never silent.
        if state.revision >= self.writer.end().main {
            self.writer.expect(state.revision, state.time);
        }
        let State { revision, time, .. } = self.state;
        if (State { revision, time, ..state.clone() }) != self.state {
            self.writer.save_state(&state).await?;
            self.state = state;
        }
        Ok(())
    }
}

/// The contents of the last piece; empty if there is none.
async fn last_piece(place: &Place, timeline: &Timeline) -> Result<PieceContent, Error> {
    let last = timeline.pieces.iter().max_by_key(|piece| (piece.end, piece.until));
    let Some(piece) = last else { return Ok(PieceContent::default()) };
    match place.read(&format!("{}/changes/{piece}", timeline.name)).await {
        // Another writer has just merged the piece, so it follows the cluster.
        Err(Error::Missing { .. }) => Ok(PieceContent::default()),
        content => content,
    }
}

/// Reports damage, and returns None for it. A damaged object must not end all later backups.
fn unless_damaged<T>(
    read: Result<T, Error>,
    tell: &mut dyn FnMut(&str),
) -> Result<Option<T>, Error> {
    match read {
        Err(error) if error.is_damage() => {
            tell(&format!("{error}; the backup continues without it"));
            Ok(None)
        }
        read => read.map(Some),
    }
}

/// Whether the cluster continues the changes before `end`. A cluster that was restored from a snapshot or made anew may
/// have its old id, and may have reached its old term and revision with other changes.
async fn is_continued(
    end: Revision,
    raft_term: u64,
    last_change: Option<&LastChange>,
    session: &Session,
    now: &Now,
) -> Result<bool, ClusterError> {
    if now.raft_term < raft_term || end > Revision::start_of(now.revision + 1) {
        return Ok(false);
    }
    // Each revision needs an entry of the log, unless a restore has raised the revision.
    let new_revisions = (now.revision + 1).abs_diff(end.main);
    if end.main > 0 && new_revisions > session.raft_index().await? {
        return Ok(false);
    }
    match last_change {
        Some(change) => Ok(!session.contradicts(change).await?),
        None => Ok(true),
    }
}

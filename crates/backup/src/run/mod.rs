//! Keeps a backup of a running cluster up to date.
//!
//! ```text
//! watch ───────────────events──> Writing ──a piece each second──> Place
//! snapshot ────────────base────────────────────────────────────────^
//! members, alarms, users ──state when it has changed───────────────'
//! ```
//! The loop here owns the watch. Bases, states and merges of small pieces are tasks beside it, so that they never delay a
//! change. A lost connection is replaced, and the next watch begins after the last collected change. While the place
//! cannot store anything, the writer fills up, and then the watch is no longer read.
//!
//! If the cluster has compacted changes before they were read, there is a gap: a new base follows, and the gap is reported.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use crate::backup::Backup;
use crate::error::Error;
use crate::format::State;
use crate::merge::merge;
use crate::names::{Piece, now};
use crate::place::Place;
use crate::prune::{Keep, Pruned, prune};

mod bases;
pub(crate) mod cluster;
mod figures;
mod leases;
mod small;
mod writing;

use bases::{StoredBase, store_base};
use cluster::{Access, Cluster, ClusterError, Now, Session};
use figures::Figures;
use writing::Writing;

/// Time between two pieces while there are changes.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// Pauses before the next connection. Each is twice as long as the one before.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// A member whose watch is silent must answer a read after each so many intervals.
const SILENT_INTERVALS: u32 = 10;
/// A watch that is silent for this many intervals is left. etcd needs minutes to split a revision with very many changes
/// into fragments, and would begin anew for the next watch.
const SILENT_INTERVALS_MAX: u32 = 1800;
/// Time between two removals of old data.
const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);
/// Time for the last piece after a signal.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// What is backed up, and where.
#[derive(Debug, Clone)]
pub struct Settings {
    pub access: Access,
    /// A folder, or a URL of an object store.
    pub place: String,
    /// Address for `/metrics`.
    pub metrics: Option<String>,
    /// What stays when old data is removed; None removes nothing.
    pub keep: Option<Keep>,
}

/// The reason why a backup has ended.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Backup(#[from] Error),
    #[error("cannot listen on {0}: {1}")]
    Listen(String, io::Error),
    #[error("cannot begin: {0}")]
    Begin(io::Error),
}

/// Backs up a cluster until SIGINT or SIGTERM. Calls `tell` with one line for each event.
///
/// # Errors
/// [`RunError`], if another attempt would not help.
pub fn run(settings: &Settings, tell: &mut dyn FnMut(&str)) -> Result<(), RunError> {
    // A backup has all secrets of the cluster.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(RunError::Begin)?.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt()).map_err(RunError::Begin)?;
        let mut terminate = signal(SignalKind::terminate()).map_err(RunError::Begin)?;
        let figures = Arc::new(Figures::default());
        if let Some(address) = &settings.metrics {
            let address = address.trim_start_matches("http://").trim_end_matches('/');
            let listening = figures::serve(address, Arc::clone(&figures)).await;
            listening.map_err(|error| RunError::Listen(address.to_owned(), error))?;
        }
        let mut running = Running {
            cluster: Arc::new(Cluster::new(&settings.access)?),
            place: Place::open(&settings.place, true)?,
            figures,
            tell,
            writing: None,
            session: None,
            tasks: JoinSet::new(),
            keep: settings.keep,
            pruned: None,
            lost: String::new(),
            is_failing: false,
        };
        // Each step can be dropped: changes are either in the writer or will come with the next watch.
        let ended = tokio::select! {
            ended = running.run() => ended,
            _ = interrupt.recv() => Ok(()),
            _ = terminate.recv() => Ok(()),
        };
        if let (Some(writing), Some(session)) = (&mut running.writing, &running.session) {
            let _ = timeout(END_TIMEOUT, writing.save_now(session)).await;
        }
        ended
    })
}

/// Runs a future that reads a backup.
///
/// # Errors
/// The system gives no thread.
pub fn block_on<T>(future: impl Future<Output = T>) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(runtime.block_on(future))
}

struct Running<'t> {
    cluster: Arc<Cluster>,
    place: Place,
    figures: Arc<Figures>,
    tell: &'t mut dyn FnMut(&str),
    /// None until the cluster has answered once.
    writing: Option<Writing>,
    /// The last connection.
    session: Option<Session>,
    tasks: JoinSet<Done>,
    keep: Option<Keep>,
    /// When the last removal of old data began.
    pruned: Option<Instant>,
    /// Why the cluster does not answer; empty while it does.
    lost: String,
    /// Whether the place did not store the last piece.
    is_failing: bool,
}

/// The result of a task.
enum Done {
    Base(Result<StoredBase, RunError>),
    State(Result<State, ClusterError>),
    Merged(usize, Result<Vec<Piece>, Error>),
    Pruned(Result<Pruned, Error>),
}

impl Running<'_> {
    async fn run(&mut self) -> Result<(), RunError> {
        let mut pause = PAUSE_MIN;
        loop {
            let began = Instant::now();
            let Err(error) = self.follow().await;
            match error {
                RunError::Cluster(ClusterError::Lost(reason)) if reason == self.lost => {}
                RunError::Cluster(ClusterError::Lost(reason)) => {
                    (self.tell)(&format!("the cluster does not answer, trying again: {reason}"));
                    self.lost = reason;
                }
                RunError::Cluster(ClusterError::Compacted(oldest)) => self.note_gap(oldest),
                RunError::Backup(Error::Gap { got, .. }) => self.note_gap(got),
                RunError::Backup(error @ Error::Storage { .. }) if self.writing.is_some() => {
                    self.note_failure(&error);
                }
                error => return Err(error),
            }
            let was_long = began.elapsed() > PAUSE_MAX;
            pause = if was_long { PAUSE_MIN } else { (pause * 2).min(PAUSE_MAX) };
            sleep(pause).await;
        }
    }

    /// Stores what one connection reports, until an error.
    async fn follow(&mut self) -> Result<Infallible, RunError> {
        let (session, began) = self.cluster.connect().await?;
        self.begin(&session, &began).await?;
        let mut writing = self.writing.as_mut().expect("it has begun");
        self.session = Some(session.clone());
        let first = writing.begin_watch(&session, &began).await?;
        let streaming = self.cluster.for_stream(&session).await?;
        let mut watch = streaming.watch(first).await?;
        if !std::mem::take(&mut self.lost).is_empty() {
            (self.tell)("the cluster answers again");
        }
        let mut tick = interval(SAVE_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut silent = 0;
        loop {
            tokio::select! {
                answer = watch.next(), if !writing.writer.is_full() => {
                    silent = 0;
                    let answer = answer?;
                    if writing.writer.is_late(now()) {
                        writing.writer.expect(session.revision().await?, now());
                    }
                    writing.add(answer)?;
                    if writing.writer.is_full() {
                        self.save(&session).await;
                    }
                }
                due = tick.tick() => {
                    self.save(&session).await;
                    if due.elapsed() > SAVE_INTERVAL / 2 {
                        // However slow the place is, the watch is read between two pieces.
                        tick.reset_after(SAVE_INTERVAL / 2);
                    }
                    self.start_tasks(&session);
                    watch.ask_for_progress();
                    silent += 1;
                    if silent % SILENT_INTERVALS == 0 {
                        session.revision().await?;
                    }
                }
                Some(done) = self.tasks.join_next() => self.finish(done).await?,
            }
            writing = self.writing.as_mut().expect("it has begun");
            self.figures.note(writing);
            if writing.writer.is_full() {
                // Nobody reads the watch now.
                silent = 0;
            } else if silent > SILENT_INTERVALS_MAX {
                return Err(ClusterError::Lost("the watch is silent".to_owned()).into());
            }
        }
    }

    /// Chooses where the changes of this cluster go.
    async fn begin(&mut self, session: &Session, now: &Now) -> Result<(), RunError> {
        if let Some(writing) = &mut self.writing {
            writing.store().await?;
            if writing.is_followed_by(session, now).await? {
                writing.end_gap(&self.place, now);
                return Ok(());
            }
        }
        self.tasks = JoinSet::new();
        let writing = Writing::open(&self.place, session, now, self.tell).await?;
        let end = writing.writer.end().main - 1;
        let (cluster, timeline) = (now.cluster_id, writing.timeline);
        (self.tell)(&format!(
            "backing up cluster {cluster:x} after revision {end}, in timeline {timeline}"
        ));
        self.writing = Some(writing);
        Ok(())
    }

    /// Notes that the cluster has no changes before `oldest`.
    fn note_gap(&mut self, oldest: i64) {
        let Some(writing) = &mut self.writing else { return };
        let (first, last) = (writing.writer.end().main, oldest - 1);
        writing.has_gap = true;
        self.figures.gaps.add(1);
        if first > last {
            return (self.tell)(
                "the cluster has compacted the last revision of the backup. A new base follows",
            );
        }
        (self.tell)(&format!(
            "revisions {first} to {last} are missing: the cluster compacted them before they were backed up. \
             A new base follows"
        ));
    }

    /// Stores the collected changes. They stay in the writer if that fails.
    async fn save(&mut self, session: &Session) {
        let Some(writing) = &mut self.writing else { return };
        match writing.save(session).await {
            Ok(()) if self.is_failing => {
                self.is_failing = false;
                (self.tell)("the backup can be stored again");
            }
            Ok(()) => {}
            Err(error) => self.note_failure(&error),
        }
    }

    /// Says that the place does not store anything, once until it does again.
    fn note_failure(&mut self, error: &Error) {
        self.figures.errors.add(1);
        if !std::mem::replace(&mut self.is_failing, true) {
            (self.tell)(&format!("{error}; trying again"));
        }
    }

    fn note_pruned(&mut self, pruned: Result<Pruned, Error>) {
        match pruned {
            Ok(Pruned { objects: 0, .. }) | Err(Error::Empty(_)) => {}
            Ok(Pruned { objects, bytes, .. }) => {
                (self.tell)(&format!("removed {objects} old objects with {bytes} bytes"));
            }
            Err(error) => {
                self.figures.errors.add(1);
                (self.tell)(&format!("cannot remove old data, trying again later: {error}"));
            }
        }
    }

    fn start_tasks(&mut self, session: &Session) {
        let Some(writing) = &mut self.writing else { return };
        let (place, timeline) = (self.place.clone(), writing.timeline);
        if writing.begin_state() {
            let (session, last) = (session.clone(), writing.state.clone());
            self.tasks.spawn(async move { Done::State(session.state(&last).await) });
        }
        if writing.bases.begin(now()) {
            let (cluster, place) = (Arc::clone(&self.cluster), place.clone());
            let change = writing.writer.last_change.clone();
            self.tasks.spawn(async move {
                Done::Base(store_base(&cluster, place, timeline, change).await)
            });
        }
        if let Some((level, pieces)) = writing.small.take() {
            let place = place.clone();
            self.tasks
                .spawn(async move { Done::Merged(level, merge(&place, timeline, &pieces).await) });
        }
        let is_due = self.pruned.is_none_or(|began| began.elapsed() >= PRUNE_INTERVAL);
        if let Some(keep) = self.keep.filter(|_| is_due) {
            self.pruned = Some(Instant::now());
            self.tasks.spawn(async move {
                let pruned = async { prune(&Backup::open(place).await?, keep).await };
                Done::Pruned(pruned.await)
            });
        }
    }

    async fn finish(&mut self, done: Result<Done, JoinError>) -> Result<(), RunError> {
        let Some(writing) = &mut self.writing else { return Ok(()) };
        match done.map_err(|error| RunError::Begin(error.into()))? {
            Done::State(Ok(state)) => writing.add_state(state).await?,
            // For example, a user was removed between two requests.
            Done::State(Err(ClusterError::Refused(reason))) => {
                return Err(ClusterError::Lost(reason).into());
            }
            // The next connection begins with a new login, which a change of users makes necessary.
            Done::State(Err(error)) => return Err(error.into()),
            Done::Merged(level, Err(error @ Error::Damaged { .. })) => {
                self.figures.errors.add(1);
                writing.small.end(level, Vec::new());
                writing.note_damaged_piece();
                (self.tell)(&format!("{error}. A new base follows"));
            }
            Done::Merged(level, merged) => writing.small.end(level, merged.unwrap_or_default()),
            Done::Pruned(pruned) => self.note_pruned(pruned),
            Done::Base(Ok(stored)) => {
                let (revision, bytes) = (stored.base.revision, stored.bytes);
                self.figures.bases.add(1);
                writing.bases.end(Some(stored));
                (self.tell)(&format!("stored a base at revision {revision}, {bytes} bytes"));
            }
            Done::Base(Err(RunError::Cluster(
                error @ (ClusterError::NotRoot(_) | ClusterError::Refused(_)),
            ))) => return Err(error.into()),
            Done::Base(Err(error)) => {
                self.figures.errors.add(1);
                writing.bases.end(None);
                (self.tell)(&format!("cannot store a base, trying again: {error}"));
            }
        }
        Ok(())
    }
}

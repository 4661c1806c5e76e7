//! Background tasks of a running backup: bases, merges, checks and pruning. They must not delay the storing of changes.
//!
//! Each failure is logged and counted, and the task is retried later.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use super::RunError;
use super::active_timeline::ActiveTimeline;
use super::bases::{StoredBase, store_base};
use super::metrics::Metrics;
use crate::backup::Backup;
use crate::check::{CheckDepth, WriterPosition, check, check_state};
use crate::clock::STEP_MIN;
use crate::error::Error;
use crate::follow::{Cluster, ClusterError};
use crate::format::State;
use crate::merge::merge;
use crate::names::{Millis, Piece, TimelineName, now};
use crate::prune::{Pruned, Retention, prune};
use crate::repository::Repository;
use crate::snapshot::parts_directory;
use crate::timeline::Timeline;

/// Interval between checks that the repository contains all objects needed for a restore.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between pruning runs.
const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);
/// How long pruning is suspended after a clock step. A clock that is far ahead makes all data look expired.
const PRUNE_PAUSE: Duration = Duration::from_secs(24 * 3600);

pub(super) struct Tasks {
    cluster: Arc<Cluster>,
    repository: Repository,
    metrics: Arc<Metrics>,
    keep: Option<Retention>,
    running: JoinSet<TaskResult>,
    /// When the next check is due, or `None` while a check is running.
    next_check: Option<Instant>,
    next_prune: Instant,
}

/// The result of a task.
pub(super) enum TaskResult {
    Base(Result<StoredBase, (RunError, Option<Error>)>),
    Merged(usize, Result<Vec<Piece>, Error>),
    /// The outer result reports the check of bases and pieces. The inner result reports whether the timeline has an
    /// intact state object.
    Checked(Result<Result<bool, Error>, Error>),
    Pruned(Result<Pruned, Error>),
}

impl Tasks {
    pub(super) fn new(
        cluster: Arc<Cluster>,
        repository: Repository,
        metrics: Arc<Metrics>,
        keep: Option<Retention>,
    ) -> Self {
        let now = Instant::now();
        Self {
            cluster,
            repository,
            metrics,
            keep,
            running: JoinSet::new(),
            next_check: Some(now),
            next_prune: now,
        }
    }

    /// Cancels all running tasks.
    pub(super) fn abort(&mut self) {
        self.running = JoinSet::new();
        self.next_check = Some(Instant::now());
    }

    /// Waits for a task to finish. Returns `None` if no task is running. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<Result<TaskResult, RunError>> {
        Some(self.running.join_next().await?.map_err(|error| RunError::Runtime(error.into())))
    }

    /// Starts the tasks that are due.
    pub(super) fn start(&mut self, active: &mut ActiveTimeline) {
        let timeline = active.timeline;
        let instant = Instant::now();
        if self.next_check.is_some_and(|next| next <= instant) {
            self.next_check = Some(instant + CHECK_INTERVAL);
            if let Some(written) = active.written() {
                // Do not download a base that is about to be replaced.
                let depth = if active.bases.is_pending() {
                    CheckDepth::Names
                } else {
                    CheckDepth::Contents
                };
                let repository = self.repository.clone();
                let state = active.state.time;
                let metrics = Arc::clone(&self.metrics);
                self.next_check = None;
                self.running.spawn(async move {
                    // The operator may have accepted a loss. If the listing fails, the check below reports why.
                    if metrics.has_abandoned()
                        && let Ok(backup) = Backup::open(repository.clone()).await
                    {
                        metrics.set_abandoned(backup.abandoned().len());
                    }
                    TaskResult::Checked(
                        check_written(&repository, timeline, depth, written, state).await,
                    )
                });
            }
        }
        if active.bases.try_start(now()) {
            let cluster = Arc::clone(&self.cluster);
            let repository = self.repository.clone();
            let change = active.writer.last_change.clone();
            let fingerprint = active.writer.fingerprint.clone();
            self.running.spawn(async move {
                TaskResult::Base(
                    store_base(&cluster, repository, timeline, change, fingerprint).await,
                )
            });
        }
        if let Some((level, pieces)) = active.small.start_merge() {
            let repository = self.repository.clone();
            self.running.spawn(async move {
                TaskResult::Merged(level, merge(&repository, timeline, &pieces).await)
            });
        }
        if let Some(keep) = self.keep.filter(|_| self.next_prune <= instant) {
            self.next_prune = instant + PRUNE_INTERVAL;
            let repository = self.repository.clone();
            let pruned = async move { prune(&Backup::open(repository).await?, keep, false).await };
            self.running.spawn(async move { TaskResult::Pruned(pruned.await) });
        }
    }

    /// Replaces objects with timestamps from before a clock step, which would otherwise look newer than later objects.
    pub(super) fn on_clock_step(&mut self, active: &mut ActiveTimeline) {
        self.next_prune = Instant::now() + PRUNE_PAUSE;
        active.state = State::default();
        active.bases.request(false);
        let repository = self.repository.clone();
        let timeline = active.timeline;
        let revision = active.writer.end().main - 1;
        let removed = async move { remove_future(&repository, timeline, revision).await };
        self.running
            .spawn(async move { TaskResult::Pruned(removed.await.map(|()| Pruned::default())) });
    }

    /// # Errors
    /// Fails if the cluster does not permit this user to take a snapshot.
    pub(super) fn finish(
        &mut self,
        result: TaskResult,
        active: &mut ActiveTimeline,
        log: &mut dyn FnMut(&str),
    ) -> Result<(), RunError> {
        match result {
            TaskResult::Base(stored) => return self.finish_base(stored, active, log),
            TaskResult::Merged(level, Ok(merged)) => active.small.finish_merge(level, merged),
            TaskResult::Merged(level, Err(error)) => {
                active.small.finish_merge(level, Vec::new());
                self.on_failure("merge pieces", &error, active, log);
            }
            TaskResult::Checked(checked) => {
                self.next_check = Some(Instant::now() + CHECK_INTERVAL);
                match checked {
                    Ok(Ok(true)) => {}
                    Ok(Ok(false)) => active.state = State::default(),
                    Ok(Err(error)) => {
                        self.metrics.errors.add(1);
                        active.state = State::default();
                        log(&format!("{error}. Storing the users and roles again"));
                    }
                    Err(error) => self.on_failure("check the backup", &error, active, log),
                }
            }
            TaskResult::Pruned(Ok(Pruned { objects, bytes, .. })) if !objects.is_empty() => {
                log(&format!("removed {} old objects totalling {bytes} bytes", objects.len()));
            }
            TaskResult::Pruned(Ok(_) | Err(Error::Empty(_))) => {}
            TaskResult::Pruned(Err(error)) => {
                self.metrics.errors.add(1);
                log(&format!("cannot remove old data, trying again later: {error}"));
            }
        }
        Ok(())
    }

    fn on_failure(
        &self,
        work: &str,
        error: &Error,
        active: &mut ActiveTimeline,
        log: &mut dyn FnMut(&str),
    ) {
        self.metrics.errors.add(1);
        let loss = match error {
            Error::NoBase => "the last base is missing from the backup".to_owned(),
            Error::MissingRevisions { first, last } => {
                format!("revisions {first} to {last} are missing from the backup")
            }
            error if error.is_damage() => error.to_string(),
            error => return log(&format!("cannot {work}, trying again later: {error}")),
        };
        self.metrics.losses.add(1);
        active.bases.record_gap();
        active.state = State::default();
        log(&format!("{loss}. Taking a new base"));
    }

    fn finish_base(
        &self,
        stored: Result<StoredBase, (RunError, Option<Error>)>,
        active: &mut ActiveTimeline,
        log: &mut dyn FnMut(&str),
    ) -> Result<(), RunError> {
        let (error, leftover) = match stored {
            Ok(stored) => {
                let revision = stored.base.revision;
                let bytes = stored.bytes;
                // From now on, checks read only the parts of this base, so the parts of other bases are evicted from
                // the cache.
                let parts_dir = parts_directory(active.timeline, stored.base.id);
                self.repository.evict_verified(|name| {
                    !name.contains("/changes/") && !name.starts_with(&parts_dir)
                });
                self.metrics.bases.add(1);
                active.bases.finish(Some(stored));
                log(&format!("stored a base at revision {revision}, {bytes} bytes"));
                return Ok(());
            }
            Err(failed) => failed,
        };
        if let RunError::Cluster(error) = &error
            && let error @ (ClusterError::NotRoot(_) | ClusterError::Refused(_)) =
                self.cluster.map_auth_error(error.clone())
        {
            return Err(error.into());
        }
        self.metrics.errors.add(1);
        self.cluster.client.fail_over();
        active.bases.finish(None);
        log(&format!("cannot store a base, trying again: {error}"));
        if let Some(error) = leftover {
            self.metrics.errors.add(1);
            log(&format!("cannot remove the parts of this base: {error}"));
        }
        Ok(())
    }
}

/// Checks a timeline, and writes a note of the stored revisions. `state` is the timestamp of the last stored state
/// object, or 0. See [`TaskResult::Checked`] for the return value.
async fn check_written(
    repository: &Repository,
    name: TimelineName,
    depth: CheckDepth,
    written: WriterPosition,
    state: Millis,
) -> Result<Result<bool, Error>, Error> {
    let (timeline, _) = check(repository, name, depth, Some(written)).await?;
    let is_obsolete = |name: &str| {
        let piece = name.split_once("/changes/").and_then(|(_, piece)| piece.parse::<Piece>().ok());
        piece.is_some_and(|piece| piece.end.main <= written.base || piece.start == piece.end)
    };
    repository.evict_verified(is_obsolete);
    if state != 0 && timeline.states.iter().all(|stored| stored.time != state) {
        return Ok(Err(Error::Missing { name: format!("the last object of {name}/states") }));
    }
    let has_state = check_state(repository, &timeline, i64::MAX).await;
    // Store the note only if the state object is intact. Otherwise a failure to store the note would hide that a new
    // state object is needed.
    if let (Some(note), Ok(true)) = (written.note, &has_state) {
        note.renew(repository, timeline.name, &timeline.notes).await?;
    }
    Ok(has_state)
}

/// Deletes the backup objects at `revision` that have timestamps in the future: state objects, and pieces without
/// changes.
async fn remove_future(
    repository: &Repository,
    name: TimelineName,
    revision: i64,
) -> Result<(), Error> {
    let timeline = Timeline::list(repository, name).await?;
    let future = now() + STEP_MIN;
    for piece in &timeline.pieces {
        if piece.start == piece.end && piece.end.main == revision + 1 && piece.until > future {
            repository.delete(&format!("{name}/changes/{piece}")).await?;
        }
    }
    for state in &timeline.states {
        if state.revision == revision && state.time > future {
            repository.delete(&format!("{name}/states/{state}")).await?;
        }
    }
    Ok(())
}

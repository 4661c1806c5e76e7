//! Keeps a backup of a running cluster up to date.
//!
//! ```text
//! watch ───────────────events──> ActiveTimeline ──one piece a second───> Repository
//! snapshot ────────────base────────────────────────────────────────────────^
//! members, alarms, users ──state object, on a change───────────────────────'
//! ```
//! The main loop owns the watch. Separate tasks write bases and states and merge small pieces, so that this work never
//! delays a change. After a lost connection, the loop reconnects and resumes the watch after the last collected change.
//! While the repository is unwritable, the writer's buffer fills up, and the loop then stops reading the watch.
//!
//! If the cluster compacts changes before they are read, the backup reports a gap and writes a new base.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use etched_client::ClientConfig;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use crate::backup::Backup;
use crate::clock::ClockStepDetector;
use crate::encryption::Encryption;
use crate::error::Error;
use crate::follow::{
    Backoff, Cluster, ClusterError, Observation, Position, Session, Watch, WatchBatch,
};
use crate::format::State;
use crate::names::now;
use crate::prune::Retention;
use crate::repository::Repository;

mod active_timeline;
mod bases;
mod metrics;
mod open;
mod origin;
mod small_pieces;
mod tasks;

use active_timeline::ActiveTimeline;
use bases::store_base;
use metrics::Metrics;
use open::{Continuity, Reporter, TimelineEnd};
use tasks::{TaskResult, Tasks};

/// The interval for polling the cluster's revision, and the minimum interval between two pieces.
const TICK: Duration = Duration::from_secs(1);
/// A watch is abandoned after this many ticks without a response. The limit is high because etcd takes minutes to
/// fragment a very large revision, and would start over for the next watch.
const SILENT_TICKS_MAX: u32 = 1800;
/// The interval for polling members, alarms, users and roles.
const STATE_INTERVAL: Duration = Duration::from_secs(30);
/// After this long without contact, the cluster may have been replaced.
const DISCONNECTED_MAX: Duration = Duration::from_secs(15);
/// Number of TLS failures at startup after which the command exits. A single failure is not enough, because a load
/// balancer without a backend causes the same error.
const TLS_FAILURES_MAX: u32 = 4;
/// Timeout for storing the last piece after a signal. The same timeout applies separately to storing the final note and
/// to storing the auth state.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an idle thread for file I/O stays. Tokio uses these threads in turn, so with its default of ten seconds,
/// one piece a second keeps every thread of a past burst alive. Each holds about 5 MiB in the allocator.
const THREAD_KEEP_ALIVE: Duration = Duration::from_millis(100);

/// The source and destination of a backup.
#[derive(Debug, Clone)]
pub struct Settings {
    pub access: ClientConfig,
    /// A directory, or a URL of an object store.
    pub repository: String,
    pub encryption: Encryption,
    /// The interval between two pieces while the cluster has changes. It is at least one second.
    pub interval: Duration,
    /// Address for `/metrics`.
    pub metrics: Option<String>,
    /// The retention policy. `None` disables pruning.
    pub retention: Option<Retention>,
}

/// An error that stops a running backup.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Backup(#[from] Error),
    #[error("the last changes could not be stored: {0}")]
    Unsaved(String),
    #[error("cannot listen on {0}: {1}")]
    Listen(String, io::Error),
    #[error("cannot set up the async runtime or its signal handlers: {0}")]
    Runtime(io::Error),
}

/// Backs up a cluster until SIGINT or SIGTERM. SIGUSR1 requests a new base snapshot. Calls `log` with one line for each
/// event.
///
/// # Errors
/// [`RunError`], if another attempt would not help.
pub fn run(settings: &Settings, log: &mut dyn FnMut(&str)) -> Result<(), RunError> {
    // A backup contains all of the cluster's secrets.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    let result = block_on(async {
        let mut interrupt = signal(SignalKind::interrupt()).map_err(RunError::Runtime)?;
        let mut terminate = signal(SignalKind::terminate()).map_err(RunError::Runtime)?;
        let mut running = BackupRunner::new(settings, log)?;
        if let Some(address) = &settings.metrics {
            let address = address.trim_start_matches("http://").trim_end_matches('/');
            let listening = metrics::serve(address, Arc::clone(&running.metrics)).await;
            listening.map_err(|error| RunError::Listen(address.to_owned(), error))?;
        }
        // Every step is cancel safe: changes are either in the writer or will be delivered by the next watch.
        let outcome = tokio::select! {
            outcome = running.run() => outcome,
            _ = interrupt.recv() => Ok(()),
            _ = terminate.recv() => Ok(()),
        };
        outcome.and(running.shutdown().await)?;
        running.store_end_note().await;
        running.store_final_auth().await;
        Ok(())
    });
    result.map_err(RunError::Runtime)?
}

/// Runs a future that reads or writes a backup.
///
/// # Errors
/// The runtime cannot be started.
pub fn block_on<T>(future: impl Future<Output = T>) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .thread_keep_alive(THREAD_KEEP_ALIVE)
        .build()?;
    Ok(runtime.block_on(future))
}

struct BackupRunner<'t> {
    cluster: Arc<Cluster>,
    repository: Repository,
    metrics: Arc<Metrics>,
    log: &'t mut dyn FnMut(&str),
    interval: Duration,
    base_signal: Signal,
    clock: ClockStepDetector,
    /// The timeline that is being written, or `None` until the cluster first responds.
    active: Option<ActiveTimeline>,
    /// The last connection.
    session: Option<Session>,
    tasks: Tasks,
    /// When the cluster last responded, or `None` after a connection failure.
    last_contact: Option<Instant>,
    /// Whether the last connection was closed only because its token had become invalid.
    was_logged_out: bool,
    /// The current error from the cluster, or empty while it responds.
    cluster_error: String,
    /// The error from storing the last piece, or empty if that piece was stored.
    storage_error: String,
}

/// A connection and its watch. Dropping it cancels its in-flight requests.
struct WatchSession {
    session: Session,
    watch: Watch,
    positions: JoinSet<Result<Position, ClusterError>>,
    states: JoinSet<Result<State, ClusterError>>,
    state_requested_at: Option<Instant>,
    /// Number of ticks since the last watch response.
    idle_ticks: u32,
}

enum Event {
    Response(WatchBatch),
    Tick(Instant),
    Position(Position),
    State(State),
    Done(TaskResult),
    BaseSignal,
}

impl<'t> BackupRunner<'t> {
    fn new(settings: &Settings, log: &'t mut dyn FnMut(&str)) -> Result<Self, RunError> {
        let cluster = Arc::new(Cluster::new(&settings.access)?);
        let repository = Repository::open(&settings.repository, true)?
            .with_encryption(settings.encryption.clone());
        let metrics = Arc::new(Metrics::default());
        Ok(Self {
            tasks: Tasks::new(
                Arc::clone(&cluster),
                repository.clone(),
                Arc::clone(&metrics),
                settings.retention,
            ),
            cluster,
            repository,
            metrics,
            log,
            // Leave some slack, because pieces are stored on ticks, which are not exact.
            interval: settings.interval.saturating_sub(TICK * 3 / 4),
            base_signal: signal(SignalKind::user_defined1()).map_err(RunError::Runtime)?,
            clock: ClockStepDetector::new(),
            active: None,
            session: None,
            last_contact: None,
            was_logged_out: false,
            cluster_error: String::new(),
            storage_error: String::new(),
        })
    }

    async fn run(&mut self) -> Result<(), RunError> {
        let mut backoff = Backoff::new();
        let mut tls_failures = 0;
        loop {
            let result = self.follow().await;
            self.was_logged_out =
                matches!(result, Err(RunError::Cluster(ClusterError::Unauthenticated(_))));
            let Err(error) = result else { continue };
            if let (RunError::Cluster(error), Some(active)) = (&error, &mut self.active) {
                active.record_error(error);
            }
            match error {
                RunError::Cluster(error) => match self.cluster.map_auth_error(error) {
                    ClusterError::Tls(reason) if self.active.is_none() => {
                        tls_failures += 1;
                        if tls_failures == TLS_FAILURES_MAX {
                            return Err(ClusterError::Tls(reason).into());
                        }
                    }
                    ClusterError::Unavailable(reason)
                    | ClusterError::Unauthenticated(reason)
                    | ClusterError::Tls(reason) => {
                        self.on_connection_lost(reason);
                    }
                    ClusterError::Compacted(oldest) => self.on_gap(oldest),
                    error => return Err(error.into()),
                },
                RunError::Backup(Error::Gap { actual, .. }) => self.on_gap(actual),
                RunError::Backup(error @ Error::Storage { .. }) if self.active.is_some() => {
                    self.on_storage_error(&error);
                }
                error => return Err(error),
            }
            self.store_collected().await;
            self.store_end_note().await;
            backoff.wait().await;
        }
    }

    /// Stores the buffered changes after a connection ends. If the cluster is lost, they may be its final changes.
    async fn store_collected(&mut self) {
        let active = self.active.as_mut().filter(|active| active.writer.has_changes());
        let Some(active) = active else { return };
        match active.store().await {
            Ok(()) => self.metrics.update(active),
            Err(error) => self.on_storage_error(&error),
        }
    }

    /// Writes a `Stored` note, which records the range of stored revisions. A failure only increments the error metric,
    /// because restores do not need the note.
    async fn store_end_note(&mut self) {
        let Some(active) = &mut self.active else { return };
        if !matches!(
            timeout(SHUTDOWN_TIMEOUT, active.store_end_note(&self.repository)).await,
            Ok(Ok(()))
        ) {
            self.metrics.errors.add(1);
        }
    }

    /// Stores the last piece.
    async fn shutdown(&mut self) -> Result<(), RunError> {
        let (Some(active), Some(session)) = (&mut self.active, &self.session) else {
            return Ok(());
        };
        let reason = match timeout(SHUTDOWN_TIMEOUT, active.save_now(session)).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("{} does not answer", self.repository.name()),
        };
        if active.writer.has_changes() {
            return Err(RunError::Unsaved(reason));
        }
        (self.log)(&reason);
        Ok(())
    }

    /// Stores a change of users or roles that was made shortly before the exit.
    async fn store_final_auth(&mut self) {
        let (Some(active), Some(session), Some(_)) =
            (&mut self.active, &self.session, self.last_contact)
        else {
            return;
        };
        self.tasks.abort();
        let stored = async {
            active.add_state(session.state(&active.state).await?).await?;
            if active.bases.has_stale_auth() {
                let change = active.writer.last_change.clone();
                let fingerprint = active.writer.fingerprint.clone();
                let base = store_base(
                    &self.cluster,
                    self.repository.clone(),
                    active.timeline,
                    change,
                    fingerprint,
                );
                base.await.map_err(|(error, _)| error)?;
            }
            Ok::<_, RunError>(())
        };
        let reason = match timeout(SHUTDOWN_TIMEOUT, stored).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the operation timed out".to_owned(),
        };
        (self.log)(&format!("the last changes to users and roles may not be stored: {reason}"));
    }

    /// Connects and backs up the cluster's changes until an error occurs or the system clock steps.
    async fn follow(&mut self) -> Result<(), RunError> {
        let mut watch_session = self.connect().await?;
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_full = self.active().writer.is_full();
            let event = tokio::select! {
                response = watch_session.watch.next(), if !is_full => Event::Response(response?),
                due = tick.tick() => Event::Tick(due),
                Some(position) = watch_session.positions.join_next() => Event::Position(flatten_join_result(position)?),
                Some(state) = watch_session.states.join_next() => Event::State(flatten_join_result(state)?),
                Some(result) = self.tasks.next() => Event::Done(result?),
                _ = self.base_signal.recv() => Event::BaseSignal,
            };
            // After a clock step, discard the response and reconnect, because it may carry a timestamp from before the
            // step.
            if !matches!(event, Event::Done(_) | Event::BaseSignal) && self.check_clock_step() {
                return Ok(());
            }
            let due = if let Event::Tick(due) = &event { Some(*due) } else { None };
            self.handle(event, &mut watch_session).await?;
            if due.is_some_and(|due| due.elapsed() > TICK / 2) {
                // Delay the next tick, so that the watch is read between two pieces even if the repository is slow.
                tick.reset_after(TICK / 2);
            }
            let active = self.active.as_ref().expect("a timeline is open");
            self.metrics.update(active);
            if active.writer.is_full() {
                // The watch is not being read at the moment.
                watch_session.idle_ticks = 0;
            } else if watch_session.idle_ticks > SILENT_TICKS_MAX {
                return Err(ClusterError::Unavailable(
                    "the watch has stopped responding".to_owned(),
                )
                .into());
            } else if active.is_lagging() {
                return Err(ClusterError::Unavailable(
                    "the member that serves the watch is lagging".to_owned(),
                )
                .into());
            }
        }
    }

    fn active(&mut self) -> &mut ActiveTimeline {
        self.active.as_mut().expect("a timeline is open")
    }

    async fn handle(
        &mut self,
        event: Event,
        watch_session: &mut WatchSession,
    ) -> Result<(), RunError> {
        let active = self.active.as_mut().expect("a timeline is open");
        match event {
            Event::Response(response) => {
                watch_session.idle_ticks = 0;
                if active.writer.is_late(now()) {
                    active.writer.await_revision(watch_session.session.revision().await?, now());
                }
                active.add(response)?;
                if active.writer.is_full() {
                    self.save(&watch_session.session).await;
                }
            }
            Event::Tick(_) => {
                watch_session.idle_ticks += 1;
                watch_session.send_due_requests(active);
                self.tasks.start(active);
                self.save(&watch_session.session).await;
            }
            Event::Position(position) => {
                self.last_contact = Some(Instant::now());
                active.add_position(position);
                // The watched member may lag, so a progress notification can be trusted only once the cluster's
                // revision is known.
                watch_session.watch.request_progress();
            }
            Event::State(state) => active.add_state(state).await?,
            Event::Done(result) => self.tasks.finish(result, active, self.log)?,
            Event::BaseSignal => active.bases.request(true),
        }
        Ok(())
    }

    async fn connect(&mut self) -> Result<WatchSession, RunError> {
        let last_contact = self.last_contact.take();
        self.check_clock_step();
        let (session, initial) = self.cluster.connect().await?;
        let was_disconnected =
            last_contact.is_none_or(|last_contact| last_contact.elapsed() > DISCONNECTED_MAX);
        self.select_timeline(&session, &initial, was_disconnected).await?;
        self.session = Some(session.clone());
        self.last_contact = Some(Instant::now());
        let active = self.active.as_mut().expect("a timeline is open");
        if std::mem::take(&mut active.has_clock_step) {
            active.writer.set_clock(initial.time);
            self.tasks.on_clock_step(active);
        }
        match origin::record_restore(&self.repository, active.timeline, &session, &initial).await {
            Err(RunError::Backup(_)) => self.metrics.errors.add(1),
            recorded => recorded?,
        }
        active.load_key_hashes(&session).await?;
        // Missing key hashes indicate a gap. Record it now, because a base may be stored before the watch reports the
        // gap. A failure is only counted, so that a full disk cannot prevent `prune` from starting.
        if active.key_hashes.is_none()
            && active.store_skipped_note(&self.repository, &initial).await.is_err()
        {
            self.metrics.errors.add(1);
        }
        let first = active.begin_watch(&session, &initial).await?;
        let watch = self.cluster.watch(&session, first).await?;
        if !std::mem::take(&mut self.cluster_error).is_empty() {
            (self.log)("the cluster is responding again");
        }
        let (positions, states) = Default::default();
        Ok(WatchSession {
            session,
            watch,
            positions,
            states,
            state_requested_at: None,
            idle_ticks: 0,
        })
    }

    /// Keeps the active timeline if the cluster's history still matches it. Otherwise opens or starts another timeline.
    async fn select_timeline(
        &mut self,
        session: &Session,
        now: &Observation,
        was_disconnected: bool,
    ) -> Result<(), RunError> {
        let mut report = Reporter { log: self.log, damages: 0, abandoned: 0 };
        if let Some(active) = &mut self.active {
            if was_disconnected {
                // Request a new base, because a fingerprint does not cover passwords or old values.
                active.bases.request(false);
            }
            active.store().await?;
            // Keep the key hashes if only the token has expired. That can happen every few minutes, and does not
            // justify reading all keys again.
            let key_hashes =
                active.key_hashes.take().filter(|_| self.was_logged_out && !was_disconnected);
            let end = TimelineEnd {
                revision: active.end(),
                raft_term: active.raft_term,
                last_change: active.writer.last_change.as_ref(),
                fingerprint: active.writer.fingerprint.as_ref().filter(|_| key_hashes.is_none()),
                stored: was_disconnected.then_some((&self.repository, active.timeline)),
            };
            if now.cluster_id == active.timeline.cluster
                && let Continuity::Continues(sample) = end.compare(session, now).await?
            {
                active.key_hashes = sample.or(key_hashes);
                active.resume_after_gap(&self.repository, now).await?;
                // After a failure to list the backup, the next periodic check updates the metric.
                if self.metrics.has_abandoned()
                    && (was_disconnected || !self.was_logged_out)
                    && let Ok(backup) = Backup::open(self.repository.clone()).await
                {
                    report.review_abandoned(&backup, active.timeline, session, now).await?;
                    self.metrics.set_abandoned(report.abandoned);
                }
                return Ok(());
            }
            active.bases.finish(None);
        }
        self.tasks.abort();
        let active = open::open(&self.repository, session, now, &mut report).await?;
        self.metrics.losses.add(report.damages);
        self.metrics.set_abandoned(report.abandoned);
        let end = active.writer.end().main - 1;
        let cluster = now.cluster_id;
        let timeline = active.timeline;
        (self.log)(&format!(
            "backing up cluster {cluster:x} after revision {end}, in timeline {timeline}"
        ));
        self.active = Some(active);
        Ok(())
    }

    /// Logs each distinct connection error once. The next connection attempt starts with another endpoint.
    fn on_connection_lost(&mut self, reason: String) {
        if self.last_contact.is_some() {
            self.cluster.client.fail_over();
        }
        if reason != self.cluster_error {
            (self.log)(&format!("the cluster is not responding, retrying: {reason}"));
            self.cluster_error = reason;
        }
    }

    /// Returns whether the system clock has stepped since the last call, and logs the step if so.
    fn check_clock_step(&mut self) -> bool {
        let Some(step) = self.clock.detect_step() else { return false };
        let seconds = (step.abs() + 500) / 1000;
        let direction = if step > 0 { "forward" } else { "back" };
        (self.log)(&format!(
            "the clock was set {direction} by {seconds} s; the times before or after this are wrong"
        ));
        self.metrics.clock_steps.add(1);
        if let Some(active) = &mut self.active {
            active.has_clock_step = true;
        }
        true
    }

    /// Records and logs a gap: the cluster has compacted the revisions before `oldest`.
    fn on_gap(&mut self, oldest: i64) {
        let Some(active) = &mut self.active else { return };
        let first = active.writer.end().main;
        let last = oldest - 1;
        active.has_gap = true;
        self.metrics.gaps.add(1);
        if first > last {
            return (self.log)(
                "the cluster has compacted the last revision of the backup. Taking a new base",
            );
        }
        (self.log)(&format!(
            "revisions {first} to {last} are missing: the cluster compacted them before they were backed up. \
             Taking a new base"
        ));
    }

    /// Stores the buffered changes if a piece is due. On failure, they stay in the writer.
    async fn save(&mut self, session: &Session) {
        let interval = self.interval;
        match self.active().save(session, interval).await {
            Ok(true) if !self.storage_error.is_empty() => {
                self.storage_error.clear();
                (self.log)("the backup location is writable again");
            }
            Ok(_) => {}
            Err(error) => self.on_storage_error(&error),
        }
    }

    /// Counts a failure to store a piece, and logs each distinct error once.
    fn on_storage_error(&mut self, error: &Error) {
        self.metrics.errors.add(1);
        let reason = error.to_string();
        if reason != self.storage_error {
            (self.log)(&format!("{reason}; trying again"));
            self.storage_error = reason;
        }
    }
}

impl WatchSession {
    /// Sends the requests that are due.
    fn send_due_requests(&mut self, active: &ActiveTimeline) {
        if self.positions.is_empty() {
            let session = self.session.clone();
            let floor = active.writer.floor();
            let end = active.end();
            self.positions.spawn(async move {
                let position = session.position(floor).await?;
                // Check for a lower revision, because a proxy may keep its connections open while the cluster behind it
                // is replaced.
                if position.revision + 1 < end.main {
                    return Err(ClusterError::Unavailable(
                        "the cluster has reverted to an earlier revision".to_owned(),
                    ));
                }
                Ok(position)
            });
        }
        let is_due = self.state_requested_at.is_none_or(|time| time.elapsed() >= STATE_INTERVAL);
        if self.states.is_empty() && (is_due || active.has_new_auth()) {
            self.state_requested_at = Some(Instant::now());
            let session = self.session.clone();
            let last = active.state.clone();
            self.states.spawn(async move { session.state(&last).await });
        }
    }
}

/// Unwraps the result of a task spawned by [`WatchSession::send_due_requests`].
fn flatten_join_result<T>(
    join_result: Result<Result<T, ClusterError>, tokio::task::JoinError>,
) -> Result<T, RunError> {
    match join_result.map_err(|error| RunError::Runtime(error.into()))? {
        // Treat a refusal as transient. For example, a user may have been removed between two requests.
        Err(ClusterError::Refused(reason)) => Err(ClusterError::Unavailable(reason).into()),
        response => Ok(response?),
    }
}

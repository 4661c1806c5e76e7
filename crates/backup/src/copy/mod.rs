//! Copies a live etcd over its client API into a data directory for a new cluster.
//!
//! ```text
//! source ──Snapshot──> file ──every bucket──> store ──┐            (all uncompacted revisions)
//!        ──Watch, from the next revision──> records ──> store (each change at its own revision)
//!        ──LeaseLeases, Alarm, HashKV──> remaining state; compare hashes ──> members, WAL, rename to `member`
//! ```
//! The source stays writable during the copy. The copy reconnects after a lost connection, and resumes from its partial
//! database after being killed. A watch does not report every change, so the copy restarts from a new snapshot if users
//! or roles change, if authentication is enabled, or if the source compacts revisions before they are copied.
//!
//! Invariants:
//! - After every step, the database contains only complete revisions, without gaps.
//! - The directory is renamed into place only if the hash of its keys matches the source's.
//! - No key outlives its lease: the copy has every lease that a key is attached to at the last revision.
//! - Apart from those leases, the copy has no lease that had expired or been revoked at the source by that revision.

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use etched_client::ClientConfig;
pub use etched_datadir::etcd_release::Release;
pub use etched_datadir::export::{export_for, restore_for};
pub use etched_datadir::in_place;
use etched_datadir::restore::Restore;
use etched_system::catch_interrupt;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{sleep, timeout};

use crate::plan::{AttemptError, Copied, CopyError, CopyPlan, RESTARTS_MAX};

pub mod plan;
mod source;
mod target;

use source::{AuthState, ClusterStatus, Session, Source, Watch};
use target::Target;

/// The bounds of the exponential backoff after a lost connection.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// Interval between status requests while following the source.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which the interrupt flag is polled.
const TICK: Duration = Duration::from_millis(100);
/// Interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of lease requests in flight.
const LEASE_REQUESTS_MAX: usize = 64;

/// Copies a cluster. Calls `report` with one line for each step.
///
/// With `follow`, the first interrupt finishes the copy, and a second interrupt terminates the process. If a copy was
/// terminated early, repeating the call resumes it.
///
/// # Errors
/// [`CopyError`].
pub fn copy(plan: &CopyPlan, report: &mut (dyn FnMut(&str) + Send)) -> Result<Copied, CopyError> {
    let CopyPlan { endpoints, tls, skip_verify, user, follow, target } = plan.clone();
    let access = ClientConfig { endpoints, tls, skip_verify, user, ..ClientConfig::default() };
    copy_from(&access, &target, follow, report)
}

/// Like [`copy`], but takes a full client configuration.
///
/// # Errors
/// [`CopyError`].
pub fn copy_from(
    access: &ClientConfig,
    target: &Restore,
    follow: bool,
    report: &mut (dyn FnMut(&str) + Send),
) -> Result<Copied, CopyError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let source = Source::new(access)?;
    let target = Target::open(target)?;
    let copier = Copier {
        follow,
        source,
        target,
        report,
        interrupted: None,
        has_connected: false,
        restarts: 0,
    };
    runtime.map_err(CopyError::Begin)?.block_on(copier.run())
}

struct Copier<'t> {
    follow: bool,
    source: Source,
    target: Target,
    report: &'t mut (dyn FnMut(&str) + Send),
    /// Flag set by SIGINT. `None` until the copy has caught up with the source and the handler is installed.
    interrupted: Option<Arc<AtomicBool>>,
    /// Whether the source has ever responded.
    has_connected: bool,
    /// Restarts since the copy last caught up with the source.
    restarts: u32,
}

/// A lease ID and its granted TTL in seconds. The TTL is `None` if the lease has expired.
type LeaseResponse = Result<(i64, Option<i64>), AttemptError>;

/// The source's hash and alarms, which are needed to verify and finish the copy.
struct SourceCheck {
    hash: etched_mvcc::KvHash,
    alarms: BTreeSet<Bytes>,
}

/// The parts of a copy that can change without a new revision.
struct UnversionedState {
    auth: AuthState,
    leases: BTreeSet<i64>,
    alarms: BTreeSet<Bytes>,
}

impl UnversionedState {
    /// Returns the source's current revision, and whether its unversioned state has changed.
    async fn compare(&self, source: &mut Source) -> Result<(i64, bool), AttemptError> {
        let (session, now) = source.open().await?;
        // Check auth first: if the source has enabled authentication since, it may reject the other requests.
        let changed = now.auth.is_some_and(|auth| auth != self.auth)
            || session.alarms().await? != self.alarms
            || session.leases().await?.iter().any(|lease| !self.leases.contains(lease));
        Ok((now.revision, changed))
    }
}

impl Copier<'_> {
    async fn run(mut self) -> Result<Copied, CopyError> {
        let mut backoff = BACKOFF_MIN;
        let comparison = loop {
            let before = self.target.revision();
            match self.attempt().await {
                Ok(comparison) => break comparison,
                Err(AttemptError::Failed(error)) => return Err(error),
                Err(AttemptError::Unavailable(reason)) if !self.has_connected => {
                    return Err(CopyError::Unreachable(reason));
                }
                Err(AttemptError::Unauthenticated(reason)) if !self.source.has_user() => {
                    return Err(CopyError::Refused(format!("{reason}; add --user")));
                }
                Err(AttemptError::Unavailable(reason) | AttemptError::Unauthenticated(reason)) => {
                    (self.report)(&format!(
                        "lost the connection to the source, retrying: {reason}"
                    ));
                }
                Err(AttemptError::Restart(reason)) => {
                    self.restarts += 1;
                    if self.restarts == RESTARTS_MAX {
                        return Err(CopyError::InVain(reason));
                    }
                    (self.report)(&format!("{reason}: starting again with a new snapshot"));
                    self.target.abandon();
                }
            }
            let has_advanced = self.target.revision() != before;
            backoff = if has_advanced { BACKOFF_MIN } else { (backoff * 2).min(BACKOFF_MAX) };
            sleep(backoff).await;
        };
        let revision = self.target.revision().unwrap_or_default();
        (self.report)(&format!("comparing the copy with the source, at revision {revision}"));
        let SourceCheck { hash, alarms } = comparison;
        let copied = UnversionedState {
            auth: self.target.auth()?,
            leases: self.target.listed_leases(),
            alarms,
        };
        self.target.finish(&copied.alarms, &hash)?;
        let now = copied.compare(&mut self.source).await.ok();
        let (source_revision, users_changed) = now.unzip();
        let users_changed = users_changed.unwrap_or_default();
        Ok(Copied { revision, hash, source_revision, users_changed })
    }

    /// Resumes from the last copied revision, and copies changes until the copy has caught up with the source.
    async fn attempt(&mut self) -> Result<SourceCheck, AttemptError> {
        let (mut session, now) = self.source.open().await?;
        self.check_cluster(&now)?;
        self.has_connected = true;
        match self.target.revision() {
            None => session = self.import_snapshot(session, now.cluster_id).await?,
            Some(revision) => {
                (self.report)(&format!("continuing the copy after revision {revision}"))
            }
        }
        let mut watch = session.watch(self.target.revision().unwrap_or_default() + 1).await?;
        self.catch_up(&session, &mut watch).await?;
        self.restarts = 0;
        if self.follow {
            self.follow(&session, &mut watch).await?;
        }
        self.final_sync(&session, &mut watch).await
    }

    fn check_cluster(&self, now: &ClusterStatus) -> Result<(), CopyError> {
        let source_cluster = now.cluster_id;
        let dir = self.target.directory();
        match self.target.cluster()? {
            Some(found) if found != source_cluster => {
                Err(CopyError::OtherCluster { dir, found, source_is: source_cluster })
            }
            _ => Ok(()),
        }
    }

    /// Imports a snapshot. Returns a new session, because the import may take minutes.
    async fn import_snapshot(
        &mut self,
        session: Session,
        cluster_id: u64,
    ) -> Result<Session, AttemptError> {
        (self.report)("fetching a snapshot");
        let (mut file, registered) = self.target.begin()?;
        let report = &mut self.report;
        let mut last_report = Instant::now();
        let mut progress = |received: u64, remaining: u64| {
            if last_report.elapsed() >= REPORT_INTERVAL {
                last_report = Instant::now();
                report(&format!("{} of {} MB", received >> 20, (received + remaining) >> 20));
            }
        };
        session.snapshot(&mut file, &mut progress).await?;
        drop(session);
        (self.report)("importing the snapshot");
        self.target.import_snapshot(file, cluster_id)?;
        // From here on, the next run resumes the copy, so a signal must leave it in place.
        drop(registered);
        if self.target.may_have_had_v2_keys()? {
            (self.report)("if the source runs with --enable-v2, its v2 API keys are not copied");
        }
        let revision = self.target.revision().unwrap_or_default();
        (self.report)(&format!("the snapshot has everything up to revision {revision}"));
        let (session, now) = self.source.open().await?;
        self.check_cluster(&now)?;
        Ok(session)
    }

    /// Restarts the copy if users or roles have changed, since a watch does not report such changes.
    fn check_auth(&self, now: AuthState) -> Result<(), AttemptError> {
        let copied = self.target.auth()?;
        let message = match now.revision == copied.revision {
            _ if now == copied => return Ok(()),
            true => "authentication was enabled",
            false => "users or roles have changed",
        };
        Err(AttemptError::Restart(message.to_owned()))
    }

    /// Copies all changes up to the source's current revision, and returns that revision.
    async fn catch_up(
        &mut self,
        session: &Session,
        watch: &mut Watch,
    ) -> Result<i64, AttemptError> {
        let now = session.status().await?;
        now.auth.map_or(Ok(()), |auth| self.check_auth(auth))?;
        let mut last_report = Instant::now();
        while self.target.revision() < Some(now.revision) {
            self.target.append(watch.next().await?)?;
            if last_report.elapsed() >= REPORT_INTERVAL {
                last_report = Instant::now();
                let revision = self.target.revision().unwrap_or_default();
                (self.report)(&format!("copied up to revision {revision} of {}", now.revision));
            }
        }
        Ok(now.revision)
    }

    /// Copies new changes until an interrupt.
    async fn follow(&mut self, session: &Session, watch: &mut Watch) -> Result<(), AttemptError> {
        let interrupted = match &self.interrupted {
            Some(interrupted) => Arc::clone(interrupted),
            None => {
                (self.report)("copying new writes; press Ctrl-C to finish the copy");
                Arc::clone(self.interrupted.insert(catch_interrupt().map_err(CopyError::Begin)?))
            }
        };
        let mut reported_revision = 0;
        while !interrupted.load(Ordering::Relaxed) {
            let revision = self.catch_up(session, watch).await?;
            if revision != reported_revision {
                reported_revision = revision;
                (self.report)(&format!(
                    "the copy has caught up with the source at revision {revision}"
                ));
            }
            let checked_at = Instant::now();
            while checked_at.elapsed() < STATUS_INTERVAL && !interrupted.load(Ordering::Relaxed) {
                let events = timeout(TICK, watch.next()).await;
                self.target.append(events.unwrap_or_else(|_| Ok(Vec::new()))?)?;
            }
        }
        Ok(())
    }

    /// Fetches the source's leases. The result reflects everything that was committed before the last status request,
    /// because the connected member has applied at least that much.
    async fn fetch_leases(&mut self, session: &Session) -> Result<(), AttemptError> {
        self.target.retain_leases(&session.leases().await?);
        let mut in_flight = JoinSet::new();
        // Send the requests concurrently, because writers may be waiting for the copy to finish.
        for id in self.target.leases_without_ttl() {
            if in_flight.len() == LEASE_REQUESTS_MAX {
                self.record_lease(in_flight.join_next().await)?;
            }
            let session = session.clone();
            in_flight.spawn(async move { session.granted_ttl(id).await.map(|ttl| (id, ttl)) });
        }
        while !in_flight.is_empty() {
            self.record_lease(in_flight.join_next().await)?;
        }
        Ok(())
    }

    fn record_lease(
        &mut self,
        joined: Option<Result<LeaseResponse, JoinError>>,
    ) -> Result<(), AttemptError> {
        let Some(joined) = joined else { return Ok(()) };
        if let (id, Some(ttl)) =
            joined.map_err(|error| AttemptError::Unavailable(error.to_string()))??
        {
            self.target.add_lease(id, ttl);
        }
        Ok(())
    }

    /// Fetches the state that a watch does not report, and then copies the final changes.
    async fn final_sync(
        &mut self,
        session: &Session,
        watch: &mut Watch,
    ) -> Result<SourceCheck, AttemptError> {
        if session.status().await?.auth.is_none() {
            (self.report)(
                "fetching a second snapshot, because etcd 3.4 has no other way to compare the users",
            );
            let mut file = self.target.temp_file()?;
            session.snapshot(&mut file, &mut |_, _| ()).await?;
            self.check_auth(target::auth_of_snapshot(&file)?)?;
        }
        let hash = session.hash().await?;
        let alarms = session.alarms().await?;
        self.target.forget_leases();
        // Fetching every TTL is slow, so do it before copying the last changes.
        self.fetch_leases(session).await?;
        self.catch_up(session, watch).await?;
        // Fetch the leases again, because only a list that is newer than the last change shows which leases remain.
        // This second call fetches only the TTLs that are still missing.
        self.fetch_leases(session).await?;
        Ok(SourceCheck { hash, alarms })
    }
}

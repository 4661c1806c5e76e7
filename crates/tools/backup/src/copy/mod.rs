//! Copies a live etcd over its client API into a data directory or a snapshot file for a new cluster.
//!
//! ```text
//! source ──Snapshot──> file ──every bucket──> store ──┐            (all uncompacted revisions)
//!        ──Watch, from the next revision──> records ──> store (each change at its own revision)
//!        ──LeaseLeases, Alarm, HashKV──> remaining state; compare hashes ──> members, WAL, rename to `member`
//! ```
//! The source stays writable during the copy. The copy reconnects after a lost connection, and a copy into a data
//! directory resumes after being killed. A watch does not report every change, so the copy restarts from a new snapshot
//! if users or roles change, if authentication is enabled, or if the source compacts revisions before they are copied.
//!
//! Invariants:
//! - After every step, the database contains only complete revisions, without gaps.
//! - The directory is renamed into place only if the hash of its keys matches the source's.
//! - No key outlives its lease: the copy has every lease that a key is attached to at the last revision.
//! - Apart from those leases, the copy has no lease that had expired or been revoked at the source by that revision.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use etched_client::ClientConfig;
use etched_datadir::import::ImportError;
use etched_datadir::restore::Restore;
use etched_mvcc::KvHash;
use etched_proto::mvccpb::Event;
use etched_system::catch_interrupt;
use futures_util::StreamExt as _;
use tokio::time::timeout;

use crate::directory::SnapshotFile;
use crate::follow::{Backoff, Cluster, ClusterError, Watch};
use crate::format::Auth;
use crate::run::block_on;
use crate::snapshot_info::SnapshotInfo;

mod error;
mod source;
mod target;

pub use error::CopyError;
use error::{AttemptError, RESTARTS_MAX};
use source::{Source, UnversionedState};
use target::Target;

/// Interval between status requests while following the source.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which the interrupt flag is polled.
const TICK: Duration = Duration::from_millis(100);
/// Interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// What a copy creates.
#[derive(Debug)]
pub enum Destination {
    /// A data directory. `snapshot`, `skip_hash_check` and `bump_revision` are ignored.
    Directory(Restore),
    /// A new file in the format of `etcdctl snapshot save`.
    SnapshotFile(PathBuf),
}

impl Destination {
    pub fn path(&self) -> &Path {
        match self {
            Self::Directory(plan) => &plan.data_dir,
            Self::SnapshotFile(path) => path,
        }
    }
}

/// The result of a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Copied {
    /// Revision of the last change.
    pub revision: i64,
    /// The hash of the keys, which is the same in the source and in the copy.
    pub hash: KvHash,
    /// The source's revision after the copy completed, or `None` if the source did not respond.
    pub source_revision: Option<i64>,
    /// Whether the source's unversioned state had changed by then: users, roles, whether authentication is enabled,
    /// alarms, or new leases.
    pub users_changed: bool,
}

/// Copies a cluster. Calls `report` with one line for each step.
///
/// With `follow`, the first interrupt finishes the copy, and a second interrupt terminates the process.
///
/// # Errors
/// [`CopyError`].
pub fn copy(
    access: &ClientConfig,
    destination: &Destination,
    follow: bool,
    report: &mut dyn FnMut(&str),
) -> Result<Copied, CopyError> {
    let cluster = Cluster::new(access).map_err(CopyError::TlsFiles)?;
    let (target, file) = match destination {
        Destination::Directory(plan) => (Target::open(plan)?, None),
        Destination::SnapshotFile(path) => {
            let file = SnapshotFile::prepare(path)?;
            (Target::open(&file.plan)?, Some(file))
        }
    };
    let copier = Copier {
        follow,
        cluster,
        target,
        report,
        interrupted: None,
        has_connected: false,
        restarts: 0,
    };
    block_on(copier.run(file.as_ref())).map_err(CopyError::Begin)?
}

struct Copier<'t> {
    follow: bool,
    cluster: Cluster,
    target: Target,
    report: &'t mut dyn FnMut(&str),
    /// Flag set by SIGINT. `None` until the copy has caught up with the source and the handler is installed.
    interrupted: Option<Arc<AtomicBool>>,
    /// Whether the source has ever responded.
    has_connected: bool,
    /// Restarts since the copy last caught up with the source.
    restarts: u32,
}

/// The source's hash and alarms, which are needed to verify and finish the copy.
struct SourceCheck {
    hash: KvHash,
    alarms: BTreeSet<Bytes>,
}

/// A watch on the source.
struct Changes {
    watch: Watch,
    /// Events of a revision that is not complete yet.
    buffered: Vec<Event>,
}

impl Changes {
    /// Returns the next events, always as complete revisions. The result may be empty. Cancel safe.
    async fn next(&mut self) -> Result<Vec<Event>, ClusterError> {
        let batch = self.watch.next().await?;
        Ok(take_complete_revisions(&mut self.buffered, batch.events, !batch.is_complete))
    }
}

impl Copier<'_> {
    async fn run(mut self, file: Option<&SnapshotFile<'_>>) -> Result<Copied, CopyError> {
        let mut backoff = Backoff::new();
        let SourceCheck { hash, alarms } = loop {
            match self.attempt().await {
                Ok(check) => break check,
                Err(AttemptError::Failed(error)) => return Err(error),
                Err(AttemptError::Cluster(error)) => self.on_cluster_error(error)?,
                Err(AttemptError::Restart(reason)) => self.restart(reason)?,
            }
            self.cluster.client.fail_over();
            backoff.wait().await;
        };
        let revision = self.target.revision().unwrap_or_default();
        (self.report)(&format!("comparing the copy with the source, at revision {revision}"));
        let copied = UnversionedState {
            auth: self.target.auth()?,
            leases: self.target.listed_leases(),
            alarms,
        };
        self.target.finish(&copied.alarms, &hash)?;
        if let Some(file) = file {
            (self.report)("writing the snapshot file");
            file.write()?;
        }
        let now = copied.compare(&self.cluster).await.ok();
        let (source_revision, users_changed) = now.unzip();
        let users_changed = users_changed.unwrap_or_default();
        Ok(Copied { revision, hash, source_revision, users_changed })
    }

    /// Fails unless a new connection or a new login may help.
    fn on_cluster_error(&mut self, error: ClusterError) -> Result<(), CopyError> {
        match self.cluster.map_auth_error(error) {
            ClusterError::NotRoot(reason) => Err(CopyError::NotRoot(reason)),
            ClusterError::Refused(reason) => Err(CopyError::Refused(reason)),
            ClusterError::Unavailable(reason) | ClusterError::Tls(reason)
                if !self.has_connected =>
            {
                Err(CopyError::Unreachable(reason))
            }
            error => {
                (self.report)(&format!("lost the connection to the source, retrying: {error}"));
                Ok(())
            }
        }
    }

    fn restart(&mut self, reason: String) -> Result<(), CopyError> {
        self.restarts += 1;
        if self.restarts == RESTARTS_MAX {
            return Err(CopyError::InVain(reason));
        }
        (self.report)(&format!("{reason}: starting again with a new snapshot"));
        self.target.abandon();
        Ok(())
    }

    /// Resumes from the last copied revision, and copies changes until the copy has caught up with the source.
    async fn attempt(&mut self) -> Result<SourceCheck, AttemptError> {
        let mut source = self.connect().await?;
        match self.target.revision() {
            None => {
                self.import_snapshot(source).await?;
                // The import may take minutes, in which a token can expire.
                source = self.connect().await?;
            }
            Some(revision) => {
                (self.report)(&format!("continuing the copy after revision {revision}"))
            }
        }
        let first = self.target.revision().unwrap_or_default() + 1;
        let watch = self.cluster.watch(&source.session, first).await?;
        let mut changes = Changes { watch, buffered: Vec::new() };
        self.catch_up(&source, &mut changes).await?;
        self.restarts = 0;
        if self.follow {
            self.follow(&source, &mut changes).await?;
        }
        self.final_sync(&source, &mut changes).await
    }

    /// Connects to the source, and fails if the copy so far is of another cluster.
    async fn connect(&mut self) -> Result<Source, AttemptError> {
        let source = Source::connect(&self.cluster).await?;
        let source_is = source.cluster_id;
        if let Some(found) = self.target.cluster()?.filter(|found| *found != source_is) {
            let dir = self.target.directory();
            return Err(CopyError::OtherCluster { dir, found, source_is }.into());
        }
        self.has_connected = true;
        Ok(source)
    }

    /// Downloads a snapshot into `file`.
    async fn fetch_snapshot(
        &mut self,
        source: &Source,
        file: &mut File,
    ) -> Result<(), AttemptError> {
        let mut parts = source.session.snapshot().await?;
        let mut received = 0;
        let mut last_report = Instant::now();
        while let Some(part) = parts.message().await? {
            file.write_all(&part.blob).map_err(|error| CopyError::Snapshot(error.to_string()))?;
            received += part.blob.len() as u64;
            if last_report.elapsed() >= REPORT_INTERVAL {
                last_report = Instant::now();
                let total = received + part.remaining_bytes;
                (self.report)(&format!("{} of {} MB", received >> 20, total >> 20));
            }
        }
        Ok(())
    }

    async fn import_snapshot(&mut self, source: Source) -> Result<(), AttemptError> {
        (self.report)("fetching a snapshot");
        let (mut file, registered) = self.target.begin()?;
        self.fetch_snapshot(&source, &mut file).await?;
        (self.report)("importing the snapshot");
        self.target.import_snapshot(file, source.cluster_id)?;
        // From here on, the next run resumes the copy, so a signal must leave it in place.
        drop(registered);
        if self.target.may_have_had_v2_keys()? {
            (self.report)("if the source runs with --enable-v2, its v2 API keys are not copied");
        }
        let revision = self.target.revision().unwrap_or_default();
        (self.report)(&format!("the snapshot has everything up to revision {revision}"));
        Ok(())
    }

    /// Restarts the copy if users or roles have changed, since a watch does not report such changes.
    fn check_auth(&self, now: Auth) -> Result<(), AttemptError> {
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
        source: &Source,
        changes: &mut Changes,
    ) -> Result<i64, AttemptError> {
        let now = source.status().await?;
        now.auth.map_or(Ok(()), |auth| self.check_auth(auth))?;
        let mut last_report = Instant::now();
        while self.target.revision() < Some(now.revision) {
            self.target.append(changes.next().await?)?;
            if last_report.elapsed() >= REPORT_INTERVAL {
                last_report = Instant::now();
                let revision = self.target.revision().unwrap_or_default();
                (self.report)(&format!("copied up to revision {revision} of {}", now.revision));
            }
        }
        Ok(now.revision)
    }

    /// Copies new changes until an interrupt.
    async fn follow(&mut self, source: &Source, changes: &mut Changes) -> Result<(), AttemptError> {
        let interrupted = match &self.interrupted {
            Some(interrupted) => Arc::clone(interrupted),
            None => {
                (self.report)("copying new writes; press Ctrl-C to finish the copy");
                Arc::clone(self.interrupted.insert(catch_interrupt().map_err(CopyError::Begin)?))
            }
        };
        let mut reported_revision = 0;
        while !interrupted.load(Ordering::Relaxed) {
            let revision = self.catch_up(source, changes).await?;
            if revision != reported_revision {
                reported_revision = revision;
                (self.report)(&format!(
                    "the copy has caught up with the source at revision {revision}"
                ));
            }
            let checked_at = Instant::now();
            while checked_at.elapsed() < STATUS_INTERVAL && !interrupted.load(Ordering::Relaxed) {
                let events = timeout(TICK, changes.next()).await;
                self.target.append(events.unwrap_or_else(|_| Ok(Vec::new()))?)?;
            }
        }
        Ok(())
    }

    /// Fetches the source's leases. The result reflects everything that was committed before the last status request,
    /// because the connected member has applied at least that much.
    async fn fetch_leases(&mut self, source: &Source) -> Result<(), AttemptError> {
        self.target.retain_leases(&source.leases().await?);
        let mut ttls = source.session.granted_ttls(self.target.leases_without_ttl());
        while let Some((id, ttl)) = ttls.next().await {
            let ttl = ttl?;
            // A lease that has expired is still listed until it is revoked.
            if ttl > 0 {
                self.target.add_lease(id, ttl);
            }
        }
        Ok(())
    }

    /// Fetches the state that a watch does not report, and then copies the final changes.
    async fn final_sync(
        &mut self,
        source: &Source,
        changes: &mut Changes,
    ) -> Result<SourceCheck, AttemptError> {
        if source.status().await?.auth.is_none() {
            (self.report)(
                "fetching a second snapshot, because etcd 3.4 has no other way to compare the users",
            );
            let mut file = self.target.temp_file()?;
            self.fetch_snapshot(source, &mut file).await?;
            let info = SnapshotInfo::read(&file, 0).map_err(ImportError::from);
            self.check_auth(info.map_err(CopyError::from)?.auth)?;
        }
        // With an explicit revision, etcd could return a hash cached at a compaction, which covers keys that no longer
        // exist.
        let hash = source.session.hash(0).await?;
        let alarms = source.alarms().await?;
        self.target.forget_leases();
        // Fetching every TTL is slow, so do it before copying the last changes.
        self.fetch_leases(source).await?;
        self.catch_up(source, changes).await?;
        // Fetch the leases again, because only a list that is newer than the last change shows which leases remain.
        // This second call fetches only the TTLs that are still missing.
        self.fetch_leases(source).await?;
        Ok(SourceCheck { hash, alarms })
    }
}

/// Adds `events` to `buffered`, and returns the events of all complete revisions.
fn take_complete_revisions(
    buffered: &mut Vec<Event>,
    events: Vec<Event>,
    is_fragment: bool,
) -> Vec<Event> {
    let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
    buffered.extend(events);
    let incomplete = buffered.last().map(revision).filter(|_| is_fragment);
    let complete_count = incomplete.map_or(buffered.len(), |incomplete| {
        buffered.partition_point(|event| revision(event) < incomplete)
    });
    buffered.drain(..complete_count).collect()
}

#[cfg(test)]
mod tests {
    use etched_proto::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn fragmented_revision_is_buffered_until_complete() {
        let events_at = |revisions: &[i64]| -> Vec<Event> {
            let event = |&mod_revision: &i64| Event {
                kv: Some(KeyValue { mod_revision, ..KeyValue::default() }),
                ..Event::default()
            };
            revisions.iter().map(event).collect()
        };
        let mut buffered = Vec::new();
        assert_eq!(
            take_complete_revisions(&mut buffered, events_at(&[2, 3, 3]), true),
            events_at(&[2])
        );
        assert_eq!(take_complete_revisions(&mut buffered, events_at(&[3]), true), events_at(&[]));
        assert_eq!(
            take_complete_revisions(&mut buffered, events_at(&[3, 4]), false),
            events_at(&[3, 3, 3, 3, 4])
        );
        assert_eq!(take_complete_revisions(&mut buffered, events_at(&[]), false), events_at(&[]));
    }
}

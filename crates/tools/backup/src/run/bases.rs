//! Decides when a new base (a full snapshot) is due, and stores it.
//!
//! Taking a base makes a member read its entire database. A base is therefore taken only if it speeds up restores, if
//! users or roles have changed (passwords are available only in snapshots), or if the current data may not be
//! restorable from the last base. Pauses between bases limit them to a small fraction of the running time.

use std::time::Duration;

use tokio::time::Instant;

use super::RunError;
use crate::error::Error;
use crate::follow::{Cluster, ClusterError, Observation, Session};
use crate::format::{Auth, BaseContent, Fingerprint, LastChange};
use crate::names::{Base, Millis, TimelineName};
use crate::repository::Repository;
use crate::snapshot::BaseWriter;

/// Minimum total size of changes that triggers a new base. Fewer changes replay quickly, so they do not justify a new
/// base even if the last base is smaller than they are.
const CHANGED_BYTES_MIN: u64 = 16 << 20;
/// Age at which a base is replaced, so that `prune` can remove older changes.
const AGE_MAX: Millis = Duration::from_secs(24 * 3600).as_millis() as Millis;
/// The pause after storing a base is this multiple of the time that it took, and at least [`PAUSE_MIN`].
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MIN: Duration = Duration::from_secs(10);
/// The bounds of the exponential backoff after a failure.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(600);

/// A base that was stored.
#[derive(Debug)]
pub(super) struct StoredBase {
    pub(super) base: Base,
    /// The size of the base in the repository, in bytes.
    pub(super) bytes: u64,
    auth: Option<Auth>,
}

/// Schedules the bases of a timeline.
#[derive(Debug, Default)]
pub(super) struct BaseScheduler {
    last: Option<StoredBase>,
    /// The current trigger counts. `handled` holds the counts from when the last base was started.
    triggers: Triggers,
    handled: Triggers,
    /// Bytes of the changes that were stored since the last base.
    pub(super) changed_bytes: u64,
    /// The cluster's current auth state.
    pub(super) auth: Option<Auth>,
    /// The running task's start time, with the changed bytes and the trigger counts at that time.
    running: Option<(Instant, u64, Triggers)>,
    not_before: Option<Instant>,
    failures: u32,
}

/// Counts the events that require a new base. A base that was started before an event does not satisfy it.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Triggers {
    /// Number of gaps. Changes after a gap cannot be restored from an earlier base.
    gaps: u64,
    /// Number of requests for a new base, after which the previous base may still be usable.
    requests: u64,
}

impl BaseScheduler {
    /// Creates the scheduler for a resumed timeline. A new base is due, because nothing proves that the cluster's
    /// passwords and history match the last base.
    pub(super) fn resume(base: Base, content: &BaseContent) -> Self {
        let last = Some(StoredBase { base, bytes: 0, auth: content.auth });
        Self { last, triggers: Triggers { gaps: 0, requests: 1 }, ..Self::default() }
    }

    /// Returns the revision of the last base, or `None` if there is no base or a gap follows it. In those cases, new
    /// changes cannot be restored.
    pub(super) fn revision(&self) -> Option<i64> {
        self.last
            .as_ref()
            .map(|last| last.base.revision)
            .filter(|_| self.triggers.gaps == self.handled.gaps)
    }

    /// Whether a base is being stored, or is due because of a gap or a request.
    pub(super) fn is_pending(&self) -> bool {
        self.triggers != self.handled || self.running.is_some()
    }

    /// Whether users or roles have changed since the last base.
    pub(super) fn has_stale_auth(&self) -> bool {
        self.auth.is_some() && self.last.as_ref().is_some_and(|last| last.auth != self.auth)
    }

    /// Records that later changes cannot be restored from the last base.
    pub(super) fn record_gap(&mut self) {
        self.triggers.gaps += 1;
        self.not_before = None;
    }

    /// Requests a new base, either after the usual pause or, with `immediately`, immediately.
    pub(super) fn request(&mut self, immediately: bool) {
        self.triggers.requests += 1;
        self.not_before = self.not_before.filter(|_| !immediately);
    }

    /// Lets the next base start as soon as it is due.
    pub(super) fn skip_pause(&mut self) {
        self.not_before = None;
    }

    /// Returns whether a base is due, and if so marks it as running.
    pub(super) fn try_start(&mut self, now: Millis) -> bool {
        let can_start =
            self.running.is_none() && self.not_before.is_none_or(|time| time <= Instant::now());
        let is_due = can_start
            && self.last.as_ref().is_none_or(|last| {
                self.triggers != self.handled
                    || self.changed_bytes > last.bytes.max(CHANGED_BYTES_MIN)
                    || (self.changed_bytes > 0 && now - last.base.time > AGE_MAX)
                    || self.has_stale_auth()
            });
        if is_due {
            self.running = Some((Instant::now(), self.changed_bytes, self.triggers));
        }
        is_due
    }

    /// Records the result of the base that [`try_start`](Self::try_start) started. `None` means that it failed.
    pub(super) fn finish(&mut self, stored: Option<StoredBase>) {
        let Some((started_at, changed, reasons)) = self.running.take() else { return };
        let pause = match stored {
            Some(stored) => {
                self.last = Some(stored);
                self.handled = reasons;
                self.changed_bytes -= changed;
                self.failures = 0;
                let pause = PAUSE_MIN.max(started_at.elapsed() * PAUSE_FACTOR);
                // Skip the pause if a gap occurred while this base was being stored.
                self.revision().map_or(Duration::ZERO, |_| pause)
            }
            None => {
                self.failures += 1;
                BACKOFF_MAX.min(BACKOFF_MIN * 2u32.pow(self.failures.min(11) - 1))
            }
        };
        self.not_before = Some(Instant::now() + pause);
    }
}

/// Stores a cluster snapshot as a base of this timeline. Uses a separate connection, so that a slow repository does not
/// delay the watch. The revision and the snapshot come from the same member. `last_change` and `fingerprint` describe
/// the timeline.
///
/// # Errors
/// Returns the cause, together with any error from removing the parts.
#[allow(clippy::result_large_err, reason = "returned once per base")]
pub(super) async fn store_base(
    cluster: &Cluster,
    repository: Repository,
    timeline: TimelineName,
    last_change: Option<LastChange>,
    fingerprint: Option<Fingerprint>,
) -> Result<StoredBase, (RunError, Option<Error>)> {
    let connect = async {
        let (session, initial) = cluster.connect().await?;
        let is_other_history = match &last_change {
            Some(change) => session.contradicts(change).await?,
            None => false,
        };
        if is_other_history || initial.cluster_id != timeline.cluster {
            return Err(ClusterError::Unavailable(
                "the response came from a different cluster".to_owned(),
            )
            .into());
        }
        Ok((session, initial, BaseWriter::new(repository, timeline).map_err(Error::from)?))
    };
    let (session, initial, mut writer) = connect.await.map_err(|error| (error, None))?;
    writer.set_fingerprint(fingerprint);
    match write_snapshot(&mut writer, &session, &initial).await {
        Ok(stored) => Ok(stored),
        // Discard the parts, or each failed attempt would use more space on a disk that is already full.
        Err(error) => Err((error, writer.discard().await.err())),
    }
}

async fn write_snapshot(
    writer: &mut BaseWriter,
    session: &Session,
    initial: &Observation,
) -> Result<StoredBase, RunError> {
    let mut parts = session.snapshot().await?;
    while let Some(part) = parts.message().await.map_err(ClusterError::from)? {
        writer.write(&part.blob).await?;
    }
    let base = writer.finish(initial.revision, initial.time).await?;
    Ok(StoredBase { base, bytes: writer.stored_bytes(), auth: writer.auth() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(revision: i64) -> Option<StoredBase> {
        let base = Base { revision, floor: 1, time: 0, id: 0 };
        Some(StoredBase { base, bytes: 1, auth: None })
    }

    #[test]
    fn gap_during_base_snapshot_schedules_another_snapshot() {
        let mut bases = BaseScheduler::default();
        assert!(bases.try_start(0));
        bases.record_gap();
        assert!(!bases.try_start(0), "only one base is written at a time");
        bases.finish(stored(10));
        assert_eq!(bases.revision(), None);
        assert!(bases.try_start(0));
        bases.finish(stored(50));
        assert_eq!(bases.revision(), Some(50));
        assert!(!bases.try_start(0));
        // A gap requires a new base even if nothing has changed since.
        bases.record_gap();
        assert!(bases.revision().is_none() && bases.try_start(0));
    }
}

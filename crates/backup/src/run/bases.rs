//! Decides when a new base is due, and stores it.
//!
//! A member reads its whole database for a base. So there is a base only if it makes restores faster, or if users or
//! roles have changed, whose passwords are only in a snapshot. Bases take at most a small part of the time.

use std::time::Duration;

use tokio::time::Instant;

use super::RunError;
use super::cluster::{Cluster, ClusterError, Now, Session};
use crate::error::Error;
use crate::format::{Auth, BaseContent, LastChange};
use crate::names::{Base, Millis, TimelineName};
use crate::place::Place;
use crate::snapshot::BaseWriter;
use crate::timeline::Timeline;

/// Changes of this size are read fast enough, however small the last base is.
const CHANGED_BYTES_MIN: u64 = 16 << 20;
/// After this time there is a new base, so that `prune` can remove older changes.
const AGE_MAX: Millis = Duration::from_secs(24 * 3600).as_millis() as Millis;
/// The pause after a base is this many times as long as the base took, and at least [`PAUSE_MIN`].
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MIN: Duration = Duration::from_secs(10);
/// The first pause after a failure, and the longest one. Each is twice as long as the one before.
const RETRY_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// A base that was stored.
#[derive(Debug)]
pub(super) struct StoredBase {
    pub(super) base: Base,
    /// Bytes in the place.
    pub(super) bytes: u64,
    auth: Option<Auth>,
}

/// The bases of a timeline.
#[derive(Debug, Default)]
pub(super) struct Bases {
    last: Option<StoredBase>,
    /// The changes up to this revision have a gap. So an earlier base is of no use for later changes.
    gap: i64,
    /// Bytes of the changes that were stored since the last base.
    pub(super) changed: u64,
    /// The present state of users and roles.
    pub(super) auth: Option<Auth>,
    /// When the running task began, and how many bytes had changed by then.
    running: Option<(Instant, u64)>,
    not_before: Option<Instant>,
    failures: u32,
}

impl Bases {
    /// Those of a timeline that is continued.
    pub(super) async fn of(place: &Place, timeline: &Timeline) -> Result<Self, Error> {
        let Some(&base) = timeline.bases.last() else { return Ok(Self::default()) };
        let name = timeline.name;
        let content: BaseContent = place.read(&format!("{name}/bases/{base}")).await?;
        let (mut bytes, mut changed) = (0, 0);
        for object in place.objects(&format!("{name}/snapshots/{:08x}", base.id)).await? {
            bytes += object.bytes;
        }
        for object in place.objects(&format!("{name}/changes")).await? {
            let piece = object.name.rsplit('/').next().and_then(|name| name.parse().ok());
            let is_later = |piece: crate::names::Piece| piece.end.main > base.revision + 1;
            changed += if piece.is_some_and(is_later) { object.bytes } else { 0 };
        }
        let last = Some(StoredBase { base, bytes, auth: content.auth });
        Ok(Self { last, changed, ..Self::default() })
    }

    /// The revision of the last base, if there is no gap after it. Changes without such a base cannot be restored.
    pub(super) fn revision(&self) -> Option<i64> {
        self.last.as_ref().map(|last| last.base.revision).filter(|revision| *revision >= self.gap)
    }

    /// Notes that the changes continue after this revision, with a gap before them.
    pub(super) fn note_gap(&mut self, revision: i64) {
        (self.gap, self.not_before) = (revision, None);
    }

    /// Whether to store a base now.
    pub(super) fn begin(&mut self, now: Millis) -> bool {
        let may_begin =
            self.running.is_none() && self.not_before.is_none_or(|time| time <= Instant::now());
        let is_due = may_begin
            && self.last.as_ref().is_none_or(|last| {
                last.base.revision < self.gap
                    || self.changed > last.bytes.max(CHANGED_BYTES_MIN)
                    || (self.changed > 0 && now - last.base.time > AGE_MAX)
                    || (self.auth.is_some() && self.auth != last.auth)
            });
        if is_due {
            self.running = Some((Instant::now(), self.changed));
        }
        is_due
    }

    /// Ends what [`begin`](Self::begin) began. None is a failure.
    pub(super) fn end(&mut self, stored: Option<StoredBase>) {
        let Some((began, changed)) = self.running.take() else { return };
        let pause = match stored {
            Some(stored) => {
                self.last = Some(stored);
                self.changed -= changed;
                self.failures = 0;
                let pause = PAUSE_MIN.max(began.elapsed() * PAUSE_FACTOR);
                // There was a gap while this base was stored.
                self.revision().map_or(Duration::ZERO, |_| pause)
            }
            None => {
                self.failures += 1;
                PAUSE_MAX.min(RETRY_MIN * 2u32.pow(self.failures.min(11) - 1))
            }
        };
        self.not_before = Some(Instant::now() + pause);
    }
}

/// Stores a snapshot of the cluster as a base of this timeline. It has connections of its own, so that a slow place does
/// not delay the watch. `last_change` is that of the timeline.
pub(super) async fn store_base(
    cluster: &Cluster,
    place: Place,
    timeline: TimelineName,
    last_change: Option<LastChange>,
) -> Result<StoredBase, RunError> {
    let (session, began) = cluster.connect().await?;
    let is_other = match &last_change {
        Some(change) => session.contradicts(change).await?,
        None => false,
    };
    if is_other || began.cluster_id != timeline.cluster {
        return Err(ClusterError::Lost("another cluster has answered".to_owned()).into());
    }
    let mut writer = BaseWriter::new(place, timeline).map_err(Error::from)?;
    let streaming = cluster.for_stream(&session).await?;
    let stored = fill(&mut writer, &session, &streaming, &began).await;
    if stored.is_err() {
        // Otherwise a full disk would become fuller with each attempt.
        let _ = writer.discard().await;
    }
    stored
}

async fn fill(
    writer: &mut BaseWriter,
    session: &Session,
    streaming: &Session,
    began: &Now,
) -> Result<StoredBase, RunError> {
    let mut parts = streaming.snapshot().await?;
    let mut floor = None;
    while let Some(part) = parts.message().await.map_err(ClusterError::from)? {
        // The first part shows that the snapshot has begun, so a later compaction is not in it.
        if floor.is_none() {
            floor = Some(session.oldest_revision(began.revision).await?);
        }
        writer.write(&part.blob).await?;
    }
    let floor = floor.ok_or(Error::Snapshot)?;
    let base = writer.finish(began.revision, floor, began.time, began.auth).await?;
    Ok(StoredBase { base, bytes: writer.stored_bytes(), auth: Some(began.auth) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(revision: i64) -> Option<StoredBase> {
        let base = Base { revision, floor: 1, time: 0, id: 0 };
        Some(StoredBase { base, bytes: 1, auth: None })
    }

    #[test]
    fn a_base_that_began_before_a_gap_is_followed_by_another_one() {
        let mut bases = Bases::default();
        assert!(bases.begin(0));
        bases.note_gap(50);
        assert!(!bases.begin(0), "one at a time");
        bases.end(stored(10));
        assert_eq!(bases.revision(), None);
        assert!(bases.begin(0));
        bases.end(stored(50));
        assert_eq!(bases.revision(), Some(50));
        assert!(!bases.begin(0));
    }
}

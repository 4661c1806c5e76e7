//! Decides whether a cluster continues an existing timeline or starts a new one.
//!
//! A restored or recreated cluster may have its old ID, and may reach its old term and revision through different
//! changes. It continues a timeline only if nothing in the backup contradicts its state.

use etched_mvcc::Revision;

use super::RunError;
use super::active_timeline::ActiveTimeline;
use super::bases::BaseScheduler;
use super::origin::{inherit_restores, judge_earlier, release_returned};
use super::small_pieces::SmallPieces;
use etched_keys::KeyRange;

use crate::backup::Backup;
use crate::clock::STEP_MIN;
use crate::error::Error;
use crate::fingerprint::KeyHashes;
use crate::follow::{ClusterError, Observation, Session};
use crate::format::{BaseContent, Fingerprint, LastChange};
use crate::names::TimelineName;
use crate::repository::Repository;
use crate::snapshot::base_name;
use crate::timeline::Timeline;
use crate::view::View;
use crate::writer::Writer;

/// The state at the end of a timeline, for comparison with a live cluster.
pub(super) struct TimelineEnd<'e> {
    /// The position after the last change.
    pub(super) revision: Revision,
    pub(super) raft_term: u64,
    pub(super) last_change: Option<&'e LastChange>,
    pub(super) fingerprint: Option<&'e Fingerprint>,
    /// Where the timeline is stored. Set only if the backup was away long enough for the cluster to be replaced,
    /// because the comparison may download a base.
    pub(super) stored: Option<(&'e Repository, TimelineName)>,
}

pub(super) enum Continuity {
    /// The cluster continues the timeline. Contains the key hashes, if the comparison has read them.
    Continues(Option<KeyHashes>),
    Differs,
}

impl TimelineEnd<'_> {
    pub(super) async fn compare(
        &self,
        session: &Session,
        now: &Observation,
    ) -> Result<Continuity, ClusterError> {
        if now.raft_term < self.raft_term || self.revision > Revision::start_of(now.revision + 1) {
            return Ok(Continuity::Differs);
        }
        // Each revision requires at least one raft log entry. More new revisions than entries mean that a restore has
        // bumped the revision.
        let new_revisions = (now.revision + 1).abs_diff(self.revision.main);
        if self.revision.main > 0 && new_revisions > session.revision_and_raft_index().await?.1 {
            return Ok(Continuity::Differs);
        }
        if let Some(change) = self.last_change
            && session.contradicts(change).await?
        {
            return Ok(Continuity::Differs);
        }
        let Some(fingerprint) = self.fingerprint else { return Ok(Continuity::Continues(None)) };
        Ok(match session.key_hashes(fingerprint.revision).await? {
            Some(sample) if !sample.matches(fingerprint) => Continuity::Differs,
            None if self.lacks_an_old_key(session).await? => Continuity::Differs,
            sample => Continuity::Continues(sample),
        })
    }

    /// Whether the cluster has a key that predates the timeline's end, but is not in the timeline. This tells a
    /// recreated cluster from a gap once the fingerprint's revision is compacted. An unreadable timeline proves
    /// nothing.
    async fn lacks_an_old_key(&self, session: &Session) -> Result<bool, ClusterError> {
        let Some((repository, name)) = self.stored else { return Ok(false) };
        let revision = self.revision.main - 1;
        let Some(kv) = session.unchanged_key(revision).await? else { return Ok(false) };
        let stored = async {
            let backup = Backup::open(repository.clone()).await?;
            let timeline = Timeline::list(repository, name).await?;
            let keys = KeyRange::single(&kv.key);
            let view = View::at(&backup, &timeline, revision, keys, &std::env::temp_dir()).await?;
            view.rows().next().transpose()
        };
        Ok(stored.await.is_ok_and(|stored| stored.as_ref() != Some(&kv)))
    }
}

/// Reports problems, and counts the damaged objects.
pub(super) struct Reporter<'r> {
    pub(super) log: &'r mut dyn FnMut(&str),
    pub(super) damages: i64,
    /// The number of abandoned timelines.
    pub(super) abandoned: usize,
}

impl Reporter<'_> {
    fn report_abandoned(&mut self, names: &[TimelineName]) {
        self.abandoned = names.len();
        for name in names {
            (self.log)(&format!(
                "the cluster lost the data of timeline {name}; \"etchedutl backup status\" shows what to do"
            ));
        }
    }

    /// Reports the timelines that stay abandoned while the cluster continues the timeline `active`. A storage error
    /// leaves them abandoned, and must not stop the backup.
    pub(super) async fn review_abandoned(
        &mut self,
        backup: &Backup,
        active: TimelineName,
        session: &Session,
        now: &Observation,
    ) -> Result<(), RunError> {
        match release_returned(backup, active, session, now).await {
            Err(RunError::Backup(error)) => {
                self.abandoned = backup.abandoned().len();
                (self.log)(&format!("cannot update the abandoned timelines: {error}"));
            }
            names => self.report_abandoned(&names?),
        }
        Ok(())
    }

    fn warn_on_note_error(&mut self, result: Result<(), Error>) {
        if let Err(error) = result {
            (self.log)(&format!(
                "{error}; if a whole timeline is deleted, later checks may not detect it"
            ));
        }
    }

    /// Reports corruption and maps it to `None`. A corrupt object must not block all later backups.
    fn skip_damaged<T>(&mut self, read: Result<T, Error>) -> Result<Option<T>, Error> {
        match read {
            Err(error) if error.is_damage() => {
                self.damages += 1;
                (self.log)(&format!("{error}; the backup continues without it"));
                Ok(None)
            }
            read => read.map(Some),
        }
    }
}

/// Continues the cluster's last timeline, or starts a new one.
///
/// # Errors
/// [`Error::Foreign`], [`Error::NoRecipient`], or a storage error.
pub(super) async fn open(
    repository: &Repository,
    session: &Session,
    now: &Observation,
    report: &mut Reporter<'_>,
) -> Result<ActiveTimeline, RunError> {
    let mut name = TimelineName { cluster: now.cluster_id, serial: 1 };
    match Backup::open(repository.clone()).await {
        Err(Error::Empty(_)) => {}
        backup => {
            let backup = backup?;
            let last =
                backup.timelines.iter().rfind(|timeline| timeline.name.cluster == name.cluster);
            check_encryption(&backup, report).await?;
            if let Some(timeline) = last {
                if let Some(active) = try_resume(&backup, timeline, session, now, report).await? {
                    report.warn_on_note_error(
                        backup.record_missing_timelines(timeline.name, now.time).await,
                    );
                    report.review_abandoned(&backup, timeline.name, session, now).await?;
                    return Ok(active);
                }
                (report.log)(
                    "the cluster was restored from a snapshot or replaced; starting a new timeline",
                );
            } else {
                (report.log)(
                    "this location contains the backup of another cluster; starting a new timeline for this one",
                );
            }
            report.report_abandoned(&judge_earlier(&backup, session, now).await?);
            name = backup.next_name(name.cluster);
            inherit_restores(&backup, name).await?;
            report.warn_on_note_error(backup.record_missing_timelines(name, now.time).await);
            report.warn_on_note_error(backup.record_timeline_start(name, now.time).await);
        }
    }
    let writer =
        Writer::new(repository.clone(), name, Revision::start_of(now.revision + 1), now.time);
    Ok(ActiveTimeline::new(name, writer, now))
}

/// Prevents a forgotten flag from storing plaintext secrets next to their encrypted copies.
async fn check_encryption(backup: &Backup, report: &mut Reporter<'_>) -> Result<(), Error> {
    let repository = backup.repository();
    let mut checksums = Vec::new();
    for timeline in &backup.timelines {
        checksums.extend(timeline.pieces.iter().map(|piece| piece.checksum));
        checksums.extend(timeline.states.iter().map(|state| state.checksum));
        if let Some(&base) = timeline.bases.last() {
            let content = repository.read::<BaseContent>(&base_name(timeline.name, base)).await;
            checksums.extend(content.ok().map(|content| content.checksums.first().copied()));
        }
    }
    match repository.encryption().encrypts() {
        false if checksums.iter().any(Option::is_some) => {
            return Err(Error::NoRecipient(repository.name().to_owned()));
        }
        true if checksums.contains(&None) => {
            (report.log)(
                "this location also contains unencrypted objects; they remain until they are pruned",
            );
        }
        _ => {}
    }
    Ok(())
}

async fn try_resume(
    backup: &Backup,
    timeline: &Timeline,
    session: &Session,
    now: &Observation,
    report: &mut Reporter<'_>,
) -> Result<Option<ActiveTimeline>, RunError> {
    let repository = backup.repository();
    let state = match backup.state(timeline, i64::MAX).await {
        Err(Error::NoIdentity) => None,
        state => report.skip_damaged(state)?.flatten(),
    };
    let piece = report.skip_damaged(backup.last_piece(timeline).await)?;
    let mut base = None;
    if let Some(&last) = timeline.bases.last() {
        let content = repository.read::<BaseContent>(&base_name(timeline.name, last)).await;
        base = report.skip_damaged(content)?.map(|content| (last, content));
    }
    let piece_fingerprint = piece.as_ref().and_then(|piece| piece.fingerprint.as_ref());
    let base_fingerprint = base.as_ref().and_then(|(_, content)| content.fingerprint.as_ref());
    let fingerprint = piece_fingerprint
        .into_iter()
        .chain(base_fingerprint)
        .max_by_key(|fingerprint| fingerprint.revision);
    let terms =
        [state.as_ref().map(|state| state.raft_term), fingerprint.map(|last| last.raft_term)];
    let noted_end = timeline.last_noted().map(|last| Revision::start_of(last + 1));
    let end = TimelineEnd {
        // Include pieces that have no base, so that a later base cannot be combined with pieces from a different
        // history.
        revision: timeline
            .moments()
            .map(|moment| moment.end)
            .chain(noted_end)
            .max()
            .unwrap_or_default(),
        raft_term: terms.into_iter().flatten().max().unwrap_or(0),
        last_change: piece.as_ref().and_then(|piece| piece.last_change.as_ref()),
        fingerprint,
        stored: Some((repository, timeline.name)),
    };
    // Another writer may have stored revisions later than `now`.
    let Continuity::Continues(sample) = end.compare(session, &session.observe().await?).await?
    else {
        return Ok(None);
    };
    // Without a base, earlier changes cannot be restored, so start at the current revision.
    let start = timeline.end().unwrap_or(Revision::start_of(now.revision + 1));
    let until = timeline.spans().last().map_or(now.time, |span| span.until);
    let has_stepped = until > now.time + STEP_MIN;
    let mut writer = Writer::new(repository.clone(), timeline.name, start, until);
    // Start the next `Stored` note after the last base, because an earlier writer may have been killed before it wrote
    // a note for its last pieces.
    writer.first = timeline.bases.last().map_or(start.main, |base| base.revision + 1);
    let last_batch = piece.as_ref().and_then(|piece| piece.batches.last());
    writer.stored_time = last_batch.map_or(0, |batch| batch.time.min(until));
    let mut active = ActiveTimeline::new(timeline.name, writer, now);
    active.bases =
        base.map(|(base, content)| BaseScheduler::resume(base, &content)).unwrap_or_default();
    match piece {
        Some(piece) => active.writer.last_change = piece.last_change,
        // Later revisions cannot be restored across a damaged piece.
        None => active.bases.record_gap(),
    }
    if !repository.encryption().encrypts() {
        active.small = SmallPieces::from_timeline(timeline);
    }
    if has_stepped {
        let ahead = (until - now.time) / 1000;
        (report.log)(&format!("the backup ends {ahead} s in the future: check the system clock"));
    }
    active.state = state.unwrap_or_default();
    active.key_hashes = sample;
    active.has_clock_step = has_stepped;
    Ok(Some(active))
}

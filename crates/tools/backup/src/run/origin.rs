//! Finds out where a cluster's data came from, and so which timelines it has abandoned.
//!
//! Revisions and cluster IDs cannot tell a restore from a loss: a restore can lower the revision, an empty server can
//! overtake it, and both can keep the ID or change it. Two other facts decide:
//! - A restore tool starts a new raft log under existing data. A server on an empty or outdated volume has a log that
//!   accounts for all its revisions.
//! - A cluster whose keys match a timeline's last fingerprint holds that timeline's data.
//!
//! Neither needs the secret key. If both are inconclusive, the timeline is abandoned, which keeps its data.

use super::RunError;
use crate::backup::Backup;
use crate::error::Error;
use crate::follow::{ClusterError, Observation, Session};
use crate::format::{BaseContent, Fingerprint};
use crate::names::TimelineName;
use crate::notes::Note;
use crate::repository::Repository;
use crate::snapshot::base_name;
use crate::timeline::Timeline;

/// A new raft log starts with at least this many entries that change no key: a member is added, a leader is elected,
/// and the member publishes its URLs.
const START_ENTRIES: u64 = 3;
/// Every restore by etchedutl raises the term above this. That reveals a restore of too few revisions to be counted.
const RESTORED_TERM_MIN: u64 = 1000;

/// Abandons or releases each earlier timeline. Must succeed before a new timeline gets its first object, because
/// the next writer would continue that timeline without asking again. Returns the abandoned timelines.
pub(super) async fn judge_earlier(
    backup: &Backup,
    session: &Session,
    now: &Observation,
) -> Result<Vec<TimelineName>, RunError> {
    let mut candidates = abandoned(backup);
    if let Some(last) = backup.last_written() {
        candidates.retain(|timeline| timeline.name != last.name);
        candidates.push(last);
    }
    let log_start = log_start(session, now).await?;
    let mut lost = Vec::new();
    // A restore deliberately discards what came after its source. Whatever the source had lost is still lost.
    let mut is_discarded = is_restored(now, log_start)
        && !known_restores(backup, now.cluster_id)
            .any(|note| may_be_same_restore(note, now, log_start));
    for timeline in candidates.iter().rev() {
        let fingerprint = last_fingerprint(backup, timeline).await?;
        let is_held = holds(session, now, fingerprint.as_ref()).await?;
        let has_keys = fingerprint.map_or(timeline.highest_revision() > 1, |last| last.keys > 0);
        if has_keys && !is_held && !is_discarded {
            lost.push(timeline.name);
        }
        is_discarded =
            is_discarded && !is_held && !may_be_source(timeline, session, log_start).await?;
    }
    for timeline in backup.timelines.iter().filter(|timeline| !timeline.bases.is_empty()) {
        let notes = &timeline.notes;
        if lost.contains(&timeline.name) {
            Note::Abandoned.store(backup.repository(), timeline.name).await?;
        } else if notes.contains(&Note::Abandoned) || !notes.contains(&Note::Released) {
            backup.release(timeline.name).await?;
        }
    }
    Ok(lost)
}

/// Releases the abandoned timelines whose data is back in a cluster that continues the timeline `active`. Any cluster
/// can continue an empty timeline, including one whose original volume has returned. Returns the remaining ones.
pub(super) async fn release_returned(
    backup: &Backup,
    active: TimelineName,
    session: &Session,
    now: &Observation,
) -> Result<Vec<TimelineName>, RunError> {
    let mut lost = Vec::new();
    for timeline in abandoned(backup) {
        if timeline.name == active
            || holds(session, now, last_fingerprint(backup, timeline).await?.as_ref()).await?
        {
            backup.release(timeline.name).await?;
        } else {
            backup.keep_abandoned(timeline).await?;
            lost.push(timeline.name);
        }
    }
    Ok(lost)
}

/// The abandoned timelines, oldest first.
fn abandoned(backup: &Backup) -> Vec<&Timeline> {
    let find = |name| backup.timelines.iter().find(|timeline| timeline.name == name);
    backup.abandoned().into_iter().filter_map(|old| find(old.name)).collect()
}

/// Notes that a restore created the cluster, if that is so and not yet known. A restore of the latest state continues its
/// timeline, so a timeline can have several of these notes.
pub(super) async fn record_restore(
    repository: &Repository,
    name: TimelineName,
    session: &Session,
    now: &Observation,
) -> Result<(), RunError> {
    let log_start = log_start(session, now).await?;
    let is_same = |note| may_be_same_restore(note, now, log_start);
    if is_restored(now, log_start) && !Note::list(repository, name).await?.into_iter().any(is_same)
    {
        Note::Restored { term: now.raft_term, revision: now.revision }
            .store(repository, name)
            .await?;
    }
    Ok(())
}

/// Copies the notes of earlier restores to a new timeline, so that they outlast the pruning of their own timelines.
pub(super) async fn inherit_restores(backup: &Backup, name: TimelineName) -> Result<(), Error> {
    for note in known_restores(backup, name.cluster) {
        note.store(backup.repository(), name).await?;
    }
    Ok(())
}

fn known_restores(backup: &Backup, cluster: u64) -> impl Iterator<Item = Note> {
    let last = backup.timelines.iter().rfind(|timeline| timeline.name.cluster == cluster);
    let notes = last.into_iter().flat_map(|timeline| timeline.notes.iter().copied());
    notes.filter(|note| matches!(note, Note::Restored { .. }))
}

/// Returns the lowest revision at which the cluster's raft log can have begun. Each later revision took one entry.
async fn log_start(session: &Session, now: &Observation) -> Result<i64, ClusterError> {
    let (revision, entries) = session.revision_and_raft_index().await?;
    // Use the lower revision. Behind a load balancer, the member that counted the entries may lag.
    Ok(revision.min(now.revision).saturating_sub_unsigned(entries.saturating_sub(START_ENTRIES)))
}

/// Whether a tool created the cluster from existing data.
const fn is_restored(now: &Observation, log_start: i64) -> bool {
    now.raft_term > RESTORED_TERM_MIN || log_start > 1
}

/// Whether the cluster may have the raft log of a noted restore, rather than that of a new one. A repeated restore of the
/// same data cannot be told from a volume that was copied just after the first.
const fn may_be_same_restore(note: Note, now: &Observation, log_start: i64) -> bool {
    matches!(note, Note::Restored { term, revision }
        if log_start <= revision && term.abs_diff(now.raft_term) < RESTORED_TERM_MIN / 2)
}

/// Whether the restored data may come from `timeline`. A restored key that is newer than its end proves the opposite.
async fn may_be_source(
    timeline: &Timeline,
    session: &Session,
    log_start: i64,
) -> Result<bool, ClusterError> {
    let end = timeline.highest_revision();
    Ok(end > 1 && session.unchanged_key(log_start).await?.is_none_or(|kv| kv.mod_revision <= end))
}

/// Whether the cluster had the keys of a fingerprint. After a revision bump, it has them at its compact revision.
async fn holds(
    session: &Session,
    now: &Observation,
    fingerprint: Option<&Fingerprint>,
) -> Result<bool, ClusterError> {
    let revision = match fingerprint {
        // Every cluster was empty once, so only its present state counts.
        Some(last) if last.keys == 0 => now.revision,
        Some(last) if last.revision <= now.revision => {
            last.revision.max(session.position(1).await?.floor)
        }
        _ => return Ok(false),
    };
    let keys = session.key_hashes(revision).await?;
    Ok(keys.zip(fingerprint).is_some_and(|(keys, last)| keys.matches(last)))
}

/// Returns the fingerprint of a timeline's last revision, if an intact object has it.
async fn last_fingerprint(
    backup: &Backup,
    timeline: &Timeline,
) -> Result<Option<Fingerprint>, Error> {
    let mut found = vec![backup.last_piece(timeline).await.map(|piece| piece.fingerprint)];
    if let Some(&base) = timeline.bases.last() {
        let content =
            backup.repository().read::<BaseContent>(&base_name(timeline.name, base)).await;
        found.push(content.map(|content| content.fingerprint));
    }
    let end = timeline.spans().pop().map_or(0, |span| span.last);
    for read in found {
        match read {
            Ok(Some(fingerprint)) if fingerprint.revision >= end => return Ok(Some(fingerprint)),
            Err(error) if !error.is_damage() => return Err(error),
            _ => {}
        }
    }
    Ok(None)
}

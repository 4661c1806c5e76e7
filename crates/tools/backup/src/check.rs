//! Checks that the objects needed to restore the last revision are present and intact.
//!
//! The check needs no secret key, no temporary file, and only enough memory for one object. It is used by `status`,
//! `prune` and a running backup.

use std::collections::HashMap;
use std::io;

use etched_mvcc::Revision;

use crate::backup::Backup;
use crate::changes;
use crate::clock::PieceOrder;
use crate::error::Error;
use crate::format::{BaseContent, State};
use crate::listing::Object;
use crate::names::{Base, Millis, TimelineName, now};
use crate::notes::Note;
use crate::repository::Repository;
use crate::snapshot::{base_name, fetch_snapshot, part_names, parts_directory};
use crate::timeline::Timeline;

/// Maximum number of attempts. Between listing and reading, a running backup may merge pieces or `prune` may remove a
/// base.
const ATTEMPTS: usize = 3;

/// Selects the objects that a check reads. Objects that have changed since this process stored or checked them are
/// always read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckDepth {
    /// Reads only changed objects. All other objects only need to appear in the listing.
    Names,
    /// Also reads the objects that this process has not stored or checked.
    Contents,
}

/// The result of a successful check, describing the latest restorable revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Health {
    pub timeline: TimelineName,
    pub revision: i64,
    /// The last time at which `revision` was known to be current, according to the writer's clock.
    pub until: Millis,
    /// A description of the corruption in each base that is newer than the base a restore will use.
    pub damaged_bases: Vec<String>,
    /// Whether users or roles changed after the base that a restore will use. If so, `until` is when the change was
    /// detected.
    pub has_stale_auth: bool,
    /// Whether auth changes could not be checked because the secret key is missing.
    pub has_unchecked_auth: bool,
    /// The base that a restore will use.
    base: Base,
}

/// Checks the timeline that holds the cluster's current data.
///
/// # Errors
/// Returns the error with which a restore of the latest revision would fail.
pub async fn health(backup: &Backup, depth: CheckDepth) -> Result<Health, Error> {
    let name = backup.current_timeline(|_| true)?.name;
    let (timeline, mut health) = check(backup.repository(), name, depth, None).await?;
    if depth == CheckDepth::Contents || backup.repository().encryption().has_identity() {
        check_state(backup.repository(), &timeline, health.revision).await?;
    }
    if let Some(time) = auth_changed_at(backup.repository(), &timeline, health.base).await? {
        health.until = health.until.min(time);
        health.has_stale_auth = true;
    }
    Ok(health)
}

/// Returns the time since which the cluster's users or roles have differed from those in the base. Returns `None` if
/// they do not differ, or if the state objects are unreadable.
async fn auth_changed_at(
    repository: &Repository,
    timeline: &Timeline,
    base: Base,
) -> Result<Option<Millis>, Error> {
    let stored = repository.read::<BaseContent>(&base_name(timeline.name, base)).await?.auth;
    let later = timeline
        .states
        .iter()
        .filter(|state| state.revision >= base.revision && state.time > base.time);
    let mut since = None;
    for state in later.rev().filter(|_| stored.is_some()) {
        let name = format!("{}/states/{state}", timeline.name);
        if !repository.can_read(&name) {
            break;
        }
        match repository.read::<State>(&name).await {
            Ok(read) if read.auth != stored => since = Some(state.time),
            Err(error @ Error::Storage { .. }) => return Err(error),
            _ => break,
        }
    }
    Ok(since)
}

/// Reads the state object from which a restore of `revision` selects its users. Returns whether there is such an
/// object.
pub(crate) async fn check_state(
    repository: &Repository,
    timeline: &Timeline,
    revision: i64,
) -> Result<bool, Error> {
    let Some(state) = timeline.states.iter().rfind(|state| state.revision <= revision) else {
        return Ok(false);
    };
    let name = format!("{}/states/{state}", timeline.name);
    let read = if repository.can_read(&name) {
        repository.get(&name).await
    } else {
        repository.get_raw(&name).await
    };
    read.map(|_| true)
}

/// The extent of the data that a running backup has stored.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriterPosition {
    /// The revision of the writer's last base. The check ignores older bases.
    pub(crate) base: i64,
    /// The position after the last change that the writer has stored.
    pub(crate) end: Revision,
    pub(crate) note: Option<Note>,
}

/// Lists a timeline, and checks that its last revision can be restored.
///
/// A running backup checks often, so its check lists only the pieces after its base. Its memory would otherwise grow
/// with the history. A failure is confirmed with all pieces, because a base's snapshot can end earlier than its name
/// says.
pub(crate) async fn check(
    repository: &Repository,
    name: TimelineName,
    depth: CheckDepth,
    written: Option<WriterPosition>,
) -> Result<(Timeline, Health), Error> {
    let mut attempts = 1..ATTEMPTS;
    let mut after = written.map_or(0, |written| written.base);
    loop {
        let (timeline, pieces) = Timeline::list_with_pieces(repository, name, after).await?;
        let pieces = pieces.into_iter().map(|object| (object.name.clone(), object)).collect();
        match (Check { repository, timeline: &timeline, pieces, depth })
            .last_revision(written)
            .await
        {
            Err(error) if after > 0 && !matches!(error, Error::Storage { .. }) => after = 0,
            Err(Error::Missing { .. } | Error::MissingRevisions { .. } | Error::NoBase)
                if attempts.next().is_some() => {}
            checked => return checked.map(|health| (timeline, health)),
        }
    }
}

struct Check<'c> {
    repository: &'c Repository,
    timeline: &'c Timeline,
    /// Keyed by object name.
    pieces: HashMap<String, Object>,
    depth: CheckDepth,
}

impl Check<'_> {
    async fn last_revision(&self, written: Option<WriterPosition>) -> Result<Health, Error> {
        let timeline = self.timeline;
        let revision = timeline.last_span()?.last;
        let end = timeline.end().ok_or(Error::NoBase)?;
        if let Some(written) = written.filter(|written| written.end > end) {
            return Err(Error::MissingRevisions {
                first: end.main,
                last: (written.end.main - 1).max(end.main),
            });
        }
        let lowest = written.map_or(0, |written| written.base);
        let bases: Vec<Base> =
            timeline.bases_for(revision).filter(|base| base.revision >= lowest).collect();
        let mut damages = Vec::new();
        for base in bases {
            let snapshot_revision =
                match check_base(self.repository, timeline.name, base, self.depth).await {
                    Ok(snapshot_revision)
                        if timeline
                            .reaches(&Base { revision: snapshot_revision, ..base }, revision) =>
                    {
                        snapshot_revision
                    }
                    Ok(snapshot_revision) => {
                        damages.push(stale_base_error(timeline.name, base, snapshot_revision));
                        continue;
                    }
                    Err(error) if error.is_damage() => {
                        damages.push(error);
                        continue;
                    }
                    Err(error) => return Err(error),
                };
            self.check_pieces_after(snapshot_revision).await?;
            // Ignore the base's timestamp if it is in the future. It may come from a clock that was ahead, and no other
            // object would reveal that error.
            let last_seen = timeline.last_seen(&PieceOrder::new(&timeline.pieces), end);
            let base_time = Some(base.time).filter(|time| *time <= now());
            let until = last_seen.max(base_time).unwrap_or(base.time);
            let damaged_bases = damages.iter().map(Error::to_string).collect();
            return Ok(Health {
                timeline: timeline.name,
                revision,
                until,
                damaged_bases,
                has_stale_auth: false,
                has_unchecked_auth: timeline
                    .states
                    .last()
                    .is_some_and(|state| !self.repository.can_read(&state.to_string())),
                base,
            });
        }
        Err(damages.into_iter().next().unwrap_or(Error::NoBase))
    }

    async fn check_pieces_after(&self, revision: i64) -> Result<(), Error> {
        let name = self.timeline.name;
        for piece in self.timeline.chain(Revision::start_of(revision + 1)) {
            let object = self.pieces.get(&format!("{name}/changes/{piece}"));
            let object = object.expect("the timeline was built from this listing");
            if must_read(self.repository, object, self.depth) {
                match self.repository.can_read(&object.name) {
                    true => drop(changes::read(self.repository, name, piece).await?),
                    false => drop(self.repository.get_raw(&object.name).await?),
                }
                self.repository.mark_verified(object);
            }
        }
        Ok(())
    }
}

fn must_read(repository: &Repository, object: &Object, depth: CheckDepth) -> bool {
    repository.has_changed(object).unwrap_or(depth == CheckDepth::Contents)
}

/// Returns the error for a base whose snapshot ends at revision `snapshot_revision`, earlier than its name claims.
pub(crate) fn stale_base_error(
    timeline: TimelineName,
    base: Base,
    snapshot_revision: i64,
) -> Error {
    Error::damaged(
        &base_name(timeline, base),
        format!("its snapshot ends at revision {snapshot_revision}"),
    )
}

/// Checks a base and the parts of its snapshot, and returns the revision that the snapshot reaches.
pub(crate) async fn check_base(
    repository: &Repository,
    timeline: TimelineName,
    base: Base,
    depth: CheckDepth,
) -> Result<i64, Error> {
    let content: BaseContent = repository.read(&base_name(timeline, base)).await?;
    let listed_parts = repository.objects(&parts_directory(timeline, base.id)).await?;
    let listed_parts: HashMap<&str, &Object> =
        listed_parts.iter().map(|part| (&*part.name, part)).collect();
    let mut parts = Vec::new();
    for name in part_names(timeline, base, &content) {
        match listed_parts.get(&*name) {
            Some(&part) => parts.push(part.clone()),
            None => {
                let bytes = repository.get_raw(&name).await?.len() as u64;
                parts.push(Object { name, bytes, stored: base.time, e_tag: None });
            }
        }
    }
    let is_unchecked = !content.is_checked && depth == CheckDepth::Contents;
    parts.retain(|part| is_unchecked || must_read(repository, part, depth));
    let mut snapshot_revision = base.revision;
    if parts.first().is_some_and(|part| repository.can_read(&part.name)) {
        let snapshot = fetch_snapshot(repository, timeline, base, io::sink()).await?;
        if is_unchecked {
            snapshot_revision = snapshot.inspect(repository, base.revision).await?.revision;
        }
    } else {
        for part in &parts {
            repository.get_raw(&part.name).await?;
        }
    }
    parts.iter().for_each(|part| repository.mark_verified(part));
    Ok(snapshot_revision)
}

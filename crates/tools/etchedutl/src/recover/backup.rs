//! Determines whether a backup is newer than the data directory with the most advanced raft log.
//!
//! A backup contains only committed changes. A raft log may end with uncommitted entries, which overstate its revision.
//! Comparing revisions is therefore not enough: the backup's last change must also be present in the raft log.

use std::path::PathBuf;

use etched_backup::{Backup, Error, KeyRange, Repository, Span, Timeline, block_on};
use etched_command_line::cobra::ParsedArguments;
use etched_command_line::flags;
use etched_recover::Directory;
use etched_system::shell_quote;
use jiff::Timestamp;
use serde::Serialize;

use crate::Failure;
use crate::backup::describe_abandoned;

flags! {
    pub(super) FROM = "from", String, "",
        "Location of a backup written by \"etchedutl backup run\". The report shows whether the backup is newer than the directories";
}

/// The latest revision in a backup, and how it compares with the most advanced directory.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NewestBackup {
    place: String,
    revision: i64,
    time: String,
    /// Whether the backup contains changes that the most advanced directory lacks.
    pub(super) is_newer: bool,
    /// Whether the backup has other timelines. If so, the directory may belong to a different history with different
    /// revisions.
    has_other_timelines: bool,
    #[serde(skip)]
    directory: (PathBuf, i64),
}

/// Compares the backup of `--from` with the most advanced directory, whose last entries may not have been committed.
///
/// # Errors
/// [`Failure`].
pub(super) fn compare(
    args: &ParsedArguments,
    best: &Directory,
    uncertain_entries: u64,
) -> Result<Option<NewestBackup>, Failure> {
    let location = args.text(&FROM);
    if location.is_empty() {
        return Ok(None);
    }
    let encryption = crate::backup::identities(args)?;
    let work = async {
        let backup =
            Backup::open(Repository::open(location, false)?.with_encryption(encryption)).await?;
        if let Some(newest) = backup.last_written() {
            backup.check_abandoned(newest)?;
        }
        let timelines = backup.timelines.iter();
        // Without a WAL, the cluster ID is unknown.
        let timelines =
            timelines.filter(|timeline| !best.has_log || timeline.name.cluster == best.cluster_id);
        let ends = timelines.filter_map(|timeline| Some((timeline, timeline.spans().pop()?)));
        let Some((timeline, end)) = ends.max_by_key(|(_, end)| end.until) else { return Ok(None) };
        let committed_revision = best.committed_revision(uncertain_entries);
        // Pieces after a missing piece cannot be restored, but they prove that there were later writes.
        let stored =
            timeline.pieces.iter().map(|piece| piece.end.main - 1).fold(end.last, i64::max);
        let is_newer = stored > best.revision
            || (end.last > committed_revision
                && !has_last_change(&backup, timeline, end, best).await?);
        Ok::<_, Error>(Some((Span { last: stored, ..end }, is_newer, backup.timelines.len() > 1)))
    };
    let failed = |error: &dyn std::fmt::Display| Failure::Failed(error.to_string());
    let found = block_on(work).map_err(|error| failed(&error))?;
    let found = found.map_err(|error| match error {
        Error::Abandoned { abandoned, .. } => failed(&format!(
            "{}, so the backup cannot be compared; see \"etchedutl backup status --from {}\", or leave out --from",
            describe_abandoned(&abandoned),
            shell_quote(&location)
        )),
        error => failed(&error),
    })?;
    let Some((end, is_newer, has_other_timelines)) = found else {
        let cluster = best.cluster_id;
        return Err(failed(&format!("{location} has no backup of cluster {cluster:x}")));
    };
    let time = Timestamp::from_second(end.until.div_euclid(1000)).unwrap_or_default().to_string();
    let directory = (best.path.clone(), best.revision);
    Ok(Some(NewestBackup {
        place: location.to_owned(),
        revision: end.last,
        time,
        is_newer,
        has_other_timelines,
        directory,
    }))
}

/// Whether the raft log contains the backup's last change.
async fn has_last_change(
    backup: &Backup,
    timeline: &Timeline,
    end: Span,
    best: &Directory,
) -> Result<bool, Error> {
    let mut changes = match backup.changes(timeline, end.last..=end.last, KeyRange::all()) {
        // The backup contains no changes after its last snapshot.
        Err(Error::NoRevision(_)) => return Ok(false),
        changes => changes?,
    };
    while let Some(part) = changes.next().await? {
        if let Some(change) = part.changes.into_iter().find(|change| change.revision.sub == 0) {
            let kv = change.event.kv.clone().unwrap_or_default();
            return Ok(best.has_changed(end.last, change.into_value().is_none(), &kv));
        }
    }
    Ok(false)
}

impl NewestBackup {
    pub(super) fn text(&self) -> String {
        let Self { place, revision, time, is_newer, directory: (dir, directory_revision), .. } =
            self;
        let dir = dir.display();
        let from = shell_quote(place);
        match is_newer {
            true => format!(
                "the backup is newer: {place} has revision {revision} of {time}, which is not in {dir}: restore it with \
                 \"etchedutl backup restore --from {from}\""
            ),
            false if self.has_other_timelines => format!(
                "the backup may be newer: {place} ends with revision {revision} of {time}, and {dir} has revision \
                 {directory_revision}, but the cluster was restored or replaced at some time, and {dir} may be from before \
                 that; \"etchedutl backup list --from {from}\" shows the timelines"
            ),
            false => format!(
                "the backup is not newer: {place} ends with revision {revision} of {time}, and {dir} has revision {directory_revision}"
            ),
        }
    }
}

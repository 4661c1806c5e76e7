//! `etchedutl backup verify`.

use std::fmt::Write as _;

use etched_backup::{
    Backup, Error, Gap, GapKind, Millis, Span, Timeline, Verified, VerifyError,
    uncertain_auth_ranges, verify, verify_base, verify_timeline,
};
use etched_command_line::cobra::{FlagSpec, ParsedArguments};
use etched_command_line::flags;
use serde_json::json;

use super::list::shown_pauses;
use super::moment::{abandoned_message, clock_overlap_warning};
use super::{FROM, IDENTITY, TIMELINE, format_time, format_time_ceil, is_json, with_backup};
use crate::access::{self, explicit_client_config};
use crate::usage::concat_flags;
use crate::{Failure, sanitize};

flags! {
    const OWN_FLAGS;

    FROM;
    IDENTITY;
    TIMELINE;
    REVISION = "revision", u64, "0",
        "Revision to restore; 0 selects the latest revision in the backup";
    ALL = "all", bool, "",
        "Also restore every base with the changes that follow it, and fail if any revisions, timestamps or timelines were lost";
}

pub(super) const FLAGS: [FlagSpec; 19] = concat_flags(&[&OWN_FLAGS, &access::FLAGS]);

pub(super) fn run(args: &ParsedArguments) -> Result<String, Failure> {
    let is_json = is_json(args)?;
    let access = explicit_client_config(args)?;
    let revision = Some(i64::try_from(args.get(&REVISION)).unwrap_or(i64::MAX))
        .filter(|revision| *revision > 0);
    let verified = with_backup(args, async |backup| {
        // Verify this revision first, because the cluster may compact it while the bases are being restored.
        let verified = verify(&backup, revision, access.as_ref()).await;
        if args.get(&ALL) {
            verify_all_bases(&backup, is_json).await?;
        }
        // A given revision is verified in the newest timeline too.
        if let Some(newest) = backup.last_written().filter(|_| revision.is_some()) {
            backup.check_abandoned(newest).map_err(abandoned_message)?;
        }
        verified.map_err(|error| match error {
            VerifyError::Backup(error) => abandoned_message(error),
            error => error.to_string(),
        })
    })?;
    let Verified {
        timeline,
        hash,
        is_compared,
        has_stale_auth: has_old_users,
        later_revision,
        until,
    } = verified;
    if has_old_users {
        eprintln!("warning: a change to users, roles or passwords is missing from the backup");
    }
    if let Some(later) = later_revision {
        eprintln!("warning: the backup is behind the cluster, which has reached revision {later}");
    }
    if is_json {
        let verified = json!({
            "timeline": timeline.to_string(),
            "hash": hash.hash,
            "hashRevision": hash.revision,
            "compactRevision": hash.compact_revision,
            "isCompared": is_compared,
            "hasOldUsers": has_old_users,
            "laterRevision": later_revision,
            "until": until.map(format_time),
        });
        return Ok(format!("{verified}\n"));
    }
    let comparison = match is_compared {
        true => "the cluster has the same hash",
        false => "it was not compared with a cluster, because --endpoints was not specified",
    };
    let end = until.filter(|_| !is_compared).map(format_time).map_or_else(String::new, |until| {
        format!("the backup ends at {until}; it cannot show whether the cluster changed later\n")
    });
    Ok(format!(
        "revision {} can be restored; its hash is {}\n{comparison}\n{end}",
        hash.revision, hash.hash
    ))
}

/// Prints a line for each base and each gap. Then fails if a base cannot be restored, or if revisions were lost.
async fn verify_all_bases(backup: &Backup, is_json: bool) -> Result<(), String> {
    let newest = backup.newest(|_| true).ok().flatten().or(backup.timelines.last());
    let newest = newest.ok_or_else(|| Error::NoBase.to_string())?;
    backup.check_identity(newest).await.map_err(|error| error.to_string())?;
    let mut failed = 0;
    let mut count = 0;
    let mut has_losses = false;
    for timeline in &backup.timelines {
        for base in &timeline.bases {
            let name = timeline.name.to_string();
            let at = format_time(base.time);
            let Some(verified) = verify_base(backup, timeline, *base).await.transpose() else {
                eprintln!("timeline {name}, base of {at}: it was pruned during this check");
                continue;
            };
            let verified = verified.map_err(|error| error.to_string());
            failed += usize::from(verified.is_err());
            count += 1;
            let line = match &verified {
                _ if is_json => json!({
                    "timeline": name,
                    "base": base.revision,
                    "time": at,
                    "revision": verified.as_ref().ok(),
                    "error": verified.as_ref().err(),
                })
                .to_string(),
                Ok(revision) => {
                    format!("timeline {name}, base of {at}: revision {revision} can be restored")
                }
                Err(error) => format!("timeline {name}, base of {at}: {error}"),
            };
            sanitize::print(&(line + "\n"));
        }
        if timeline.bases.is_empty() {
            eprintln!("warning: timeline {} has no base, so it cannot be restored", timeline.name);
        }
        let (timeline, gaps) =
            &verify_timeline(backup, timeline.name).await.map_err(|error| error.to_string())?;
        for &gap in gaps {
            has_losses |= gap.is_loss();
            eprintln!("{}", gap_text(timeline, gap));
        }
        // An unreadable base is reported separately, and must not abort the report.
        match uncertain_auth_ranges(backup, timeline).await {
            Ok(ranges) => report_users(timeline, &ranges),
            Err(error) => sanitize::note(&format!(
                "warning: the users of {} were not checked: {error}",
                timeline.name
            )),
        }
        if !is_json {
            sanitize::print(&extent_text(timeline));
        }
    }
    let now = backup.reopen().await.map_err(|error| error.to_string())?;
    has_losses |= report_lost_timelines(&now);
    match failed {
        0 if has_losses => Err("revisions are missing from the backup".to_owned()),
        // `prune` never removes the last base of a cluster.
        0 if now.timelines.iter().all(|timeline| timeline.bases.is_empty()) => {
            Err(Error::NoBase.to_string())
        }
        0 => Ok(()),
        _ => Err(format!("{failed} of {count} bases cannot be restored")),
    }
}

fn report_users(timeline: &Timeline, ranges: &[(Millis, Millis)]) {
    for &(since, until) in ranges {
        let name = timeline.name;
        let since = format_time(since);
        let until = format_time_ceil(until);
        eprintln!(
            "warning: timeline {name}: a change to users or roles between {since} and {until} is missing, so a \
             restore to that time may have the wrong users or roles"
        );
    }
}

/// Describes the revisions and times that the result covers.
fn extent_text(timeline: &Timeline) -> String {
    let name = timeline.name;
    let mut text = String::new();
    for Span { first, last, since, until } in timeline.spans() {
        let since = format_time(since);
        let until = format_time(until);
        let _ = writeln!(
            text,
            "timeline {name} has revisions {first} to {last}, and times from {since} to {until}"
        );
    }
    let pauses = shown_pauses(timeline).into_iter();
    if let Some((since, until)) = pauses.max_by_key(|(since, until)| until - since) {
        let since = format_time(since);
        let until = format_time_ceil(until);
        let _ = writeln!(
            text,
            "timeline {name} has no restore points between {since} and {until}, so --at restores the state before \
             that gap; \"backup list\" shows shorter pauses"
        );
    }
    for range in timeline.clock_overlaps() {
        let _ = writeln!(text, "timeline {name}: {}", clock_overlap_warning(range));
    }
    text
}

/// Reports missing timelines, and returns whether there are any. A timeline is missing if a note refers to it, or if it
/// lies between two existing timelines of the same cluster. `prune` does not cause such holes, because it removes older
/// timelines first, except for timelines without a base.
fn report_lost_timelines(backup: &Backup) -> bool {
    for (name, until) in &backup.lost {
        let until = format_time(*until);
        let notes = backup.notes_about(*name).join(" and ");
        eprintln!(
            "timeline {name} is missing, with its data until {until}; if it was removed on purpose, remove {notes} too"
        );
    }
    for cluster in backup.timelines.chunk_by(|left, right| left.name.cluster == right.name.cluster)
    {
        let first = cluster[0].name;
        if first.serial > 1 && backup.lost.is_empty() {
            eprintln!(
                "the timelines before {first} were not checked: they are pruned, missing or not selected"
            );
        }
    }
    let mut is_lost = !backup.lost.is_empty();
    for right in backup.timelines.windows(2).filter(|right| !right[0].bases.is_empty()) {
        let older = right[0].name;
        let newer = right[1].name;
        if older.cluster == newer.cluster
            && newer.serial - older.serial > 1
            && !right[1].follows(older)
        {
            eprintln!("a timeline between {older} and {newer} is missing");
            is_lost = true;
        }
    }
    is_lost
}

fn gap_text(timeline: &Timeline, Gap { first, last, kind }: Gap) -> String {
    let description = match kind {
        GapKind::Lost => "are missing, and cannot be restored",
        GapKind::Pruned => "were pruned; a loss within this range cannot be detected",
        GapKind::Skipped => "are missing: the cluster compacted them before they were backed up",
        GapKind::Unknown => "are missing: they were pruned, lost or never stored",
        GapKind::LostTimes => {
            "are missing from the pieces, which were lost: --revision finds them, but --at does not"
        }
        GapKind::WithoutTimes => {
            "are missing from the pieces: --revision finds them, but --at does not"
        }
    };
    format!("timeline {}: revisions {first} to {last} {description}", timeline.name)
}

//! `etchedutl backup verify`.

use etched_backup::{Backup, Error, Verified, verify, verify_base};
use etched_cli::cobra::{Flag, Kind, ParsedArguments};
use serde_json::json;

use super::{FROM, IDENTITY, TIMELINE, flag, is_json, show, time, with_backup};
use crate::Failure;
use crate::access::{self, named_access};
use crate::usage::joined;

const REVISION: Flag =
    flag("revision", Kind::Number, "0", "Revision to restore; 0 is the last one of the backup");
const ALL: Flag =
    flag("all", Kind::Switch, "", "First restore each base, with the changes up to the next one");
pub(super) const FLAGS: [Flag; 19] =
    joined(&[&[FROM, IDENTITY, TIMELINE, REVISION, ALL], &access::FLAGS]);

pub(super) fn run(given: &ParsedArguments, usage: String) -> Result<String, Failure> {
    let is_json = is_json(given)?;
    let access = named_access(given)?;
    let revision =
        Some(given.text(&REVISION).parse().unwrap_or(i64::MAX)).filter(|revision| *revision > 0);
    let verified = with_backup(given, usage, async |backup| {
        if given.is_on(ALL.name) {
            all_bases(&backup, is_json).await?;
        }
        verify(&backup, revision, access.as_ref()).await.map_err(|error| error.to_string())
    })?;
    let Verified { timeline, hash, is_compared } = verified;
    if is_json {
        let verified = json!({
            "timeline": timeline.to_string(),
            "hash": hash.hash,
            "hashRevision": hash.revision,
            "compactRevision": hash.compact_revision,
            "isCompared": is_compared,
        });
        return Ok(format!("{verified}\n"));
    }
    let compared = match is_compared {
        true => "the cluster has the same hash",
        false => "it was not compared with a cluster, because there is no --endpoints",
    };
    Ok(format!(
        "revision {} can be restored; its hash is {}\n{compared}\n",
        hash.revision, hash.hash
    ))
}

/// Prints a line for each base. Fails at the end if one of them cannot be restored.
async fn all_bases(backup: &Backup, is_json: bool) -> Result<(), String> {
    let newest = backup.newest(|_| true).ok().flatten().or(backup.timelines.last());
    let newest = newest.ok_or_else(|| Error::NoBase.to_string())?;
    backup.check_identity(newest).await.map_err(|error| error.to_string())?;
    let (mut failed, mut count) = (0, 0);
    for timeline in &backup.timelines {
        for base in &timeline.bases {
            let verified = verify_base(backup, timeline, *base).await;
            let verified =
                verified.map(|verified| verified.hash.revision).map_err(|error| error.to_string());
            (failed, count) = (failed + usize::from(verified.is_err()), count + 1);
            let (name, at) = (timeline.name.to_string(), time(base.time));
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
            let _ = show::print(&(line + "\n"));
        }
    }
    match failed {
        0 => Ok(()),
        _ => Err(format!("{failed} of {count} bases cannot be restored")),
    }
}
